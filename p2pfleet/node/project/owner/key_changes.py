"""Sign a project's key changes, and what the new key must sign again (``protocol/succession.md``).

These functions write nothing.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from msgspec.structs import asdict, replace

from p2pfleet.adapters.store.sqlite_store import stored_membership
from p2pfleet.core.errors import suggest, usage_error
from p2pfleet.core.model.ids import PeerId, parse_peer, peer_text
from p2pfleet.core.model.network import NetworkFile, NetworkParameters, network_id
from p2pfleet.core.rules.closed import belongs, invited
from p2pfleet.core.state.peers.succession import appointed, generation
from p2pfleet.core.wire.messages import (
    REPLACEMENTS_MAX,
    REVOKED_MAX,
    SEQUENCE_MAX,
    KeyChange,
    MemberEntry,
)
from p2pfleet.core.wire.verified import VerifiedAcceptance, VerifiedKeyChange
from p2pfleet.node.project.description import Project, sign_description
from p2pfleet.node.project.owner.hosts import fitted
from p2pfleet.node.project.owner.members import known_members
from p2pfleet.node.project.owner.records import issued_file
from p2pfleet.node.project.owner.recovery_file import Recovery
from p2pfleet.runtime.crypto.membership import listed, with_entries
from p2pfleet.runtime.crypto.requirements import with_requirement
from p2pfleet.runtime.crypto.signing import Signer, open_sealed


def with_recovery_key(known: Project, owner: Signer, key: PeerId, now_ms: int) -> Project:
    """Return a project that has no recovery key with ``key`` appointed as such."""
    change = KeyChange(known.description.network, owner.peer, "appoint", key, now_ms)
    changes = (*known.changes, _signed(owner, change))
    return Project(known.parameters, replace(known.verified, changes=changes))


def check_replaceable(known: Project) -> None:
    """Raise :class:`P2pfleetError` if the chain of key changes has no room for a replacement."""
    last = known.changes[-REPLACEMENTS_MAX:]
    if sum(one.change.kind == "replace" for one in last) == REPLACEMENTS_MAX:
        raise usage_error(
            f"The key was replaced {REPLACEMENTS_MAX} times in a row, which is the limit.",
            suggest("Use '{}', which starts the count again.", "project recover")
            if known.recovery
            else suggest("Run '{}' first, which starts the count again.", "project add-recovery"),
        )


def replaced(
    known: Project, old: Signer, new: Signer, now_ms: int, own_hosts: Sequence[str] = ()
) -> Project:
    """Return the project with ``new`` instead of ``old`` as owner, as publisher and in addresses.

    The largest sequence number shows that somebody else signed the description in force, so its
    other publishers and addresses are then dropped, and its hosts give way to ``own_hosts``.
    """
    about, foreign = known.description, known.description.sequence == SEQUENCE_MAX
    publishers = [new.peer if one == old.peer else one for one in about.publishers]
    end = f"/p2p/{peer_text(old.peer)}"
    fields = asdict(about) | {
        "sequence": now_ms,
        "required": replace(known.required, reason="") if foreign else known.required,
        "publishers": [new.peer] if foreign else publishers,
        "addresses": fitted(
            with_peer(one, new.peer) if one.endswith(end) else one
            for one in (*about.addresses, *(own_hosts if foreign else ()))
            if one.endswith(end) or one in own_hosts or not foreign
        ),
    }
    change = KeyChange(about.network, old.peer, "replace", new.peer, now_ms)
    changes = (*known.changes, _signed(old, change))
    return _described(known.parameters, changes, new, now_ms, fields)


def recovered(
    recovery: Recovery,
    seen: Sequence[Project],
    new: Signer,
    now_ms: int,
    fields: dict[str, Any],
) -> Project:
    """Return the project, handed to ``new`` by its recovery key.

    Args:
        recovery: The recovery key.
        seen: The states of the project that are known. They may be a thief's.
        new: The project's next key.
        now_ms: The wall clock, which outbids an earlier recovery that is not ``seen``.
        fields: The description.
    """
    signer, parameters = Signer(recovery.seed), recovery.network.parameters
    ours = [one for one in seen if appointed(one.changes) == appointed(recovery.changes)]
    sequence = min(max([now_ms, *(generation(one.changes) + 1 for one in ours)]), SEQUENCE_MAX)
    keys = [key for one in seen for key in (*one.retired, one.description.owner)]
    revoked = tuple(dict.fromkeys(keys))[-REVOKED_MAX:]
    change = KeyChange(
        network_id(parameters), signer.peer, "recover", new.peer, now_ms, sequence, revoked
    )
    changes = (*recovery.changes, _signed(signer, change))
    return _described(parameters, changes, new, now_ms, fields)


def _signed(signer: Signer, change: KeyChange) -> VerifiedKeyChange:
    return VerifiedKeyChange(signer.seal(change), change)


def _described(
    parameters: NetworkParameters,
    changes: tuple[VerifiedKeyChange, ...],
    new: Signer,
    now_ms: int,
    fields: dict[str, Any],
) -> Project:
    """Sign the new key's first description."""
    signed = sign_description(parameters, new, now_ms, fields)
    return Project(parameters, replace(signed, changes=changes))


def with_peer(address: str, peer: PeerId) -> str:
    """Return a bootstrap address with another peer id at its end."""
    return f"{address.rpartition('/p2p/')[0]}/p2p/{peer_text(peer)}"


def signed_again(
    network: NetworkFile, project: Project, new: Signer, members: Sequence[MemberEntry], now_ms: int
) -> NetworkFile:
    """Return the network file with its requirement and a list of ``members`` signed by ``new``."""
    keys = project.network
    after = replace(
        network, successor=keys.successor, changes=keys.changes, requirement=None, pages=()
    )
    signed = network.requirement.onnxruntime if network.requirement else ""
    if runtime := project.required.onnxruntime or signed:
        after = with_requirement(after, new, runtime, now_ms)
    if network.parameters.closed:
        kept = [one for one in members if one.peer not in project.retired]
        after = with_entries(after, new, kept, now_ms, every_page=True)
    return after


def all_members(network: NetworkFile, folder: Path) -> list[MemberEntry]:
    """Return the members of a closed network that the node of ``folder`` knows."""
    rows = [one for one in known_members(network, folder) if one["how"] != "owner"]
    return [
        MemberEntry(parse_peer(one["peer"]), one["name"], True) for one in rows if one["admitted"]
    ]


def own_members(network: NetworkFile, folder: Path) -> list[MemberEntry]:
    """Return the members that were listed or invited in ``folder``, and so not by a thief."""
    entries, issued = listed(network), {one.key for one in issued_file(folder).load()}
    accepted = [
        one
        for one in map(open_sealed, stored_membership(folder / "node.sqlite"))
        if isinstance(one, VerifiedAcceptance) and one.invitation.owner == network.owner
    ]
    own = [one for one in accepted if peer_text(one.admission.key) in issued]
    named = invited(own, entries, network.owner)
    names = {peer: one.invitation.name for peer, one in named.items()}
    names |= {peer: one.name for peer, one in entries.items()}
    return [
        MemberEntry(peer, name, True)
        for peer, name in names.items()
        if belongs(peer, entries, named, None)
    ]
