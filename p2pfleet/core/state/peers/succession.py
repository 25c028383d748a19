"""Determine a project's current owner key and description (``protocol/succession.md``).

A chain of key changes leads from the network's first owner to the key that signs now. The owner's
key can only extend a chain. The recovery key starts a new one, which outranks every extension.
"""

from msgspec.structs import replace

from p2pfleet.core.errors import ACCEPT, Ignore, Reject, Verdict
from p2pfleet.core.model.ids import NetworkId, PeerId
from p2pfleet.core.model.network import recovery_hash
from p2pfleet.core.wire.messages import REPLACEMENTS_MAX, KeyChange
from p2pfleet.core.wire.verified import KeyChain, VerifiedDescription


def owner_after(first: PeerId, chain: KeyChain) -> PeerId:
    """Return the key that signs for the project at the end of a valid chain."""
    return next((one.change.key for one in reversed(chain) if one.change.kind != "appoint"), first)


def retired(first: PeerId, chain: KeyChain) -> tuple[PeerId, ...]:
    """Return the keys that owned the project before, oldest first."""
    keys = [first]
    for change in (one.change for one in chain if one.change.kind != "appoint"):
        keys += (*change.revoked, change.key)
    return tuple(key for key in dict.fromkeys(keys) if key != keys[-1])


def appointed(chain: KeyChain) -> PeerId | None:
    """Return the recovery key that was added after the project's start, if any."""
    return next((one.change.key for one in chain if one.change.kind == "appoint"), None)


def generation(chain: KeyChain) -> int:
    """Return the sequence of a valid chain's recovery; 0 if it has none."""
    return max((one.change.sequence for one in chain), default=0)


def chain_fault(chain: KeyChain, network: NetworkId, first: PeerId, promised: str) -> str:
    """Return why a chain is invalid; empty if it is valid.

    ``promised`` is the hash of the recovery key in the network's name, or empty.
    """
    owner, seen, in_a_row = first, {first}, 0
    before: KeyChange | None = None
    for change in (one.change for one in chain):
        if change.network != network:
            return "a key change belongs to another network"
        if change.kind == "recover":
            if before is None:
                allowed = recovery_hash(change.signer) == promised
            else:
                allowed = before.kind == "appoint" and before.key == change.signer
            if not allowed:
                return "a recovery is not by the project's recovery key, or is out of place"
        elif change.signer != owner:
            return "a key change is not by the key that owned the project then"
        if change.kind == "appoint":
            if promised:
                return "the project has a recovery key already"
            promised = recovery_hash(change.key)
        else:
            owner = change.key
        in_a_row = in_a_row + 1 if change.kind == "replace" else 0
        if in_a_row > REPLACEMENTS_MAX:
            return f"the key was replaced more than {REPLACEMENTS_MAX} times in a row"
        if change.key in seen:
            return "a key change names a key for the second time"
        seen.add(change.key)
        before = change
    return ""


def supersedes(offered: KeyChain, held: KeyChain) -> bool:
    """Whether one valid chain replaces another. Of two that conflict, neither does."""
    if len(offered) > len(held) and offered[: len(held)] == held:
        return True
    return appointed(offered) == appointed(held) and generation(offered) > generation(held)


def judge_description(
    offered: VerifiedDescription,
    held: VerifiedDescription | None,
    chain: KeyChain,
    network: NetworkId,
    first: PeerId | None,
    promised: str = "",
) -> tuple[Verdict, VerifiedDescription | None]:
    """Return the verdict on a description with its key changes, and what is in force afterwards.

    Args:
        offered: What a peer or a file offers.
        held: The description in force.
        chain: The key changes in force, which a node may know before it has a description.
        network: This node's network.
        first: The owner in the network's parameters.
        promised: The hash of the recovery key in the network's name, or empty.
    """
    body = offered.description
    if body.network != network:
        return Reject("the description belongs to another network"), held
    if first is None:
        return Reject("the network has no owner who could describe it"), held
    if offered.changes and (fault := _offer_fault(offered, network, first, promised)):
        return Reject(fault), held
    advanced = supersedes(offered.changes, chain)
    chain = offered.changes if advanced else chain
    if body.owner != owner_after(first, chain):
        return not_the_owners(chain, "description"), held
    if held is None or held.description.owner != body.owner:
        return ACCEPT, replace(offered, changes=chain)
    newer = body.sequence > held.description.sequence
    if not (newer or advanced):
        return Ignore("the description is not newer than the one that applies"), held
    return ACCEPT, replace(offered if newer else held, changes=chain)


def not_the_owners(chain: KeyChain, what: str) -> Verdict:
    """Return the verdict on a body that another key than the owner's signed.

    Once there is a key change, an honest sender may be behind, or may hold a conflicting chain.
    """
    reason = f"the {what} is not by the network's owner"
    return Ignore(reason) if chain else Reject(reason)


def _offer_fault(
    offered: VerifiedDescription, network: NetworkId, first: PeerId, promised: str
) -> str:
    if fault := chain_fault(offered.changes, network, first, promised):
        return fault
    if offered.description.owner != owner_after(first, offered.changes):
        return "the description is not by the key that its key changes end in"
    return ""
