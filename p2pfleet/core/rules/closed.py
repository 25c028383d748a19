"""Membership of a closed network (``protocol/closed-networks.md``).

Members are the keys on the owner's list, plus the peers admitted by an invitation that still had
uses left. Existing members attest when they saw each admission.
"""

from collections import Counter
from collections.abc import Iterable, Mapping

from p2pfleet.core.errors import ACCEPT, Ignore, Reject, Verdict
from p2pfleet.core.model.ids import PeerId, sha256
from p2pfleet.core.model.network import CLOCK_SKEW_MS, NetworkTerms
from p2pfleet.core.model.puzzle import fits
from p2pfleet.core.wire.messages import Invitation, MemberEntry, Members
from p2pfleet.core.wire.verified import VerifiedAcceptance, VerifiedAdmission

ACCEPTANCES_MAX = 4096
INVITATION_LIFE_MS = 30 * 24 * 3600 * 1000
NO_ACCEPTANCES = bytes(32)


def page_of(key: PeerId) -> int:
    """Return a key's page in the membership list: its highest four bits."""
    return key[0] >> 4


def judge_members(members: Members, terms: NetworkTerms, known: int | None) -> Verdict:
    """Validate a membership page. ``known`` is the sequence of the version in force, if any."""
    if members.network != terms.id:
        return Reject("the list of members belongs to another network")
    if not terms.closed or members.owner != terms.signer:
        reason = "the list of members is not by the owner of a closed network"
        return _blame(members.owner, terms, reason)
    if any(page_of(entry.peer) != members.page for entry in members.entries):
        return Reject("the list of members has a key on the wrong page")
    if known is not None and members.sequence <= known:
        return Ignore("the page of members is not newer than the one that applies")
    return ACCEPT


def _blame(signer: PeerId, terms: NetworkTerms, reason: str) -> Verdict:
    """Reject, unless the sender may honestly hold another of the project's keys for the owner's."""
    excused = terms.closed and terms.successor is not None and signer != terms.successor
    return Ignore(reason) if excused else Reject(reason)


def invitation_fault(invitation: Invitation, terms: NetworkTerms) -> str:
    """Return why an invitation is invalid; empty if it is valid."""
    if invitation.network != terms.id:
        return "the invitation is to another network"
    if not terms.closed or invitation.owner != terms.signer:
        return "the invitation is not by the owner of a closed network"
    if invitation.expires_ms <= invitation.issued_ms:
        return "the invitation expires before it was issued"
    if invitation.expires_ms - invitation.issued_ms > INVITATION_LIFE_MS:
        return "the invitation lasts longer than 30 days"
    return ""


def judge_admission(shown: VerifiedAdmission, terms: NetworkTerms, wall_ms: int) -> Verdict:
    """Validate an admission by itself, without counting the invitation's uses."""
    fault = invitation_fault(shown.invitation, terms)
    if fault:
        return _blame(shown.invitation.owner, terms, fault)
    if not fits(terms, shown.admission.peer):
        return Reject("the invited peer's key does not fit the network")
    if wall_ms > shown.invitation.expires_ms:
        return Ignore("the invitation has expired")
    if wall_ms < shown.invitation.issued_ms - CLOCK_SKEW_MS:
        return Ignore("the invitation was issued in the future by this clock")
    return ACCEPT


def judge_acceptance(heard: VerifiedAcceptance, terms: NetworkTerms, wall_ms: int) -> Verdict:
    """Validate an acceptance by itself, without checking its signer or the invitation's uses."""
    fault = invitation_fault(heard.invitation, terms)
    if fault:
        return _blame(heard.invitation.owner, terms, fault)
    if not fits(terms, heard.peer):
        return Reject("the invited peer's key does not fit the network")
    at = heard.acceptance.accepted_ms
    if not heard.invitation.issued_ms - CLOCK_SKEW_MS <= at <= heard.invitation.expires_ms:
        return Reject("the invitation did not hold when it was accepted")
    if at - CLOCK_SKEW_MS > wall_ms:
        return Ignore("the invitation was accepted in the future by this clock")
    return ACCEPT


def acceptance_order(one: VerifiedAcceptance) -> tuple[int, PeerId, PeerId]:
    """Return the sort key that decides which acceptances use up an invitation."""
    return one.acceptance.accepted_ms, one.peer, one.acceptance.member


def invited(
    acceptances: Iterable[VerifiedAcceptance],
    entries: Mapping[PeerId, MemberEntry],
    owner: PeerId | None,
) -> dict[PeerId, VerifiedAcceptance]:
    """Return the peers admitted by invitation, each with the acceptance that counts.

    In order, an acceptance counts if its invitation has uses left and its signer is the owner, on
    the list, or admitted earlier. Removals are ignored here, so that the peers that a removed
    member accepted stay.
    """
    used: Counter[PeerId] = Counter()
    found: dict[PeerId, VerifiedAcceptance] = {}
    for one in sorted(acceptances, key=acceptance_order):
        witness, key = one.acceptance.member, one.admission.key
        if witness != owner and witness not in entries and witness not in found:
            continue
        if one.peer in found or used[key] >= one.invitation.uses:
            continue
        used[key] += 1
        found[one.peer] = one
    return found


def belongs(
    peer: PeerId,
    entries: Mapping[PeerId, MemberEntry],
    named: Mapping[PeerId, VerifiedAcceptance],
    owner: PeerId | None,
) -> bool:
    """Whether a peer is a member, given the owner's list and the result of :func:`invited`."""
    if peer == owner:
        return True
    listed = entries.get(peer)
    if listed is not None:
        return listed.admitted
    by = named.get(peer)
    if by is None:
        return False
    withdrawn = entries.get(by.admission.key)
    return withdrawn is None or withdrawn.admitted


def acceptances_hash(names: Iterable[bytes]) -> bytes:
    """Hash the sorted body hashes of one page's acceptances; 32 zero bytes if there are none."""
    ordered = sorted(names)
    return sha256(b"".join(ordered)) if ordered else NO_ACCEPTANCES
