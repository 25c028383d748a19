"""The members of a closed network: the owner's list, and peers admitted by invitation."""

import msgspec

from p2pfleet.core import events as ev
from p2pfleet.core.errors import ACCEPT, Accept, Ignore, Reject, Verdict
from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.model.network import MEMBER_PAGES, NetworkTerms
from p2pfleet.core.rules.closed import (
    ACCEPTANCES_MAX,
    acceptance_order,
    acceptances_hash,
    belongs,
    invited,
    judge_acceptance,
    judge_admission,
    judge_members,
    page_of,
)
from p2pfleet.core.wire.messages import (
    Acceptance,
    Invitation,
    MemberEntry,
    RosterSummary,
    Sealed,
)
from p2pfleet.core.wire.verified import VerifiedAcceptance, VerifiedAdmission, VerifiedMembers

ANSWER_EVERY_MS = 500

_STRANGER = Reject("the sender does not belong to this closed network")
_UNKNOWN = Ignore("who signed it is not known to belong to this closed network")

Named = tuple[PeerId, PeerId]
"""An invitation's key, and the peer that it admits."""
REMOVED = "the network's owner removed this node"


class Roster(msgspec.Struct):
    """The membership list. In an open network, every peer is a member.

    ``vouched`` peers are named in the node's configuration. It talks to them before it knows that
    they are members, so that a new node can fetch the list, but counts nothing that they sign.
    ``entries`` and ``named`` (the invited peers) are derived from ``pages`` and ``acceptances``.
    After a change of the owner's key, the ``carried`` entries apply until the new key has signed
    their page, and the ``retired`` keys are no members unless it lists them.
    """

    terms: NetworkTerms
    vouched: tuple[PeerId, ...] = ()
    pages: dict[int, VerifiedMembers] = {}
    acceptances: dict[Named, VerifiedAcceptance] = {}
    entries: dict[PeerId, MemberEntry] = {}
    named: dict[PeerId, VerifiedAcceptance] = {}
    answered: dict[PeerId, Millis] = {}
    carried: dict[PeerId, MemberEntry] = {}
    retired: tuple[PeerId, ...] = ()

    @property
    def closed(self) -> bool:
        return self.terms.closed

    def member(self, peer: PeerId) -> bool:
        if not self.closed:
            return True
        return belongs(peer, self.entries, self.named, self.terms.signer)

    def removed(self, peer: PeerId) -> bool:
        """Whether the owner's list removes ``peer``, or withdraws the invitation that it used."""
        return not self.member(peer) and (peer in self.entries or peer in self.named)

    def admitted_by(self, keys: frozenset[PeerId]) -> frozenset[PeerId]:
        """Return the members that have one of these keys, or used an invitation that has."""
        invitees = (peer for peer, by in self.named.items() if by.admission.key in keys)
        return frozenset(filter(self.member, keys.union(invitees)))

    def outside(self, peer: PeerId) -> str:
        """Return why ``peer`` is no member, with advice for its owner; empty for a member."""
        if self.member(peer):
            return ""
        if peer in self.entries:
            return f"{REMOVED}: ask the owner to add it again"
        if peer in self.named:
            return "the network's owner withdrew this node's invitation: ask for a new one"
        return (
            "no member has admitted this node yet: ask the network's owner to add its peer "
            "id, or for an invitation ('p2pfleet network join')"
        )

    def knows(self, peer: PeerId) -> bool:
        """Whether this node talks to ``peer``: a member, or vouched for and not removed."""
        if self.member(peer):
            return True
        return peer in self.vouched and peer not in self.entries and peer not in self.retired

    def name(self, peer: PeerId) -> str:
        """Return the name that the network's owner gave a peer or its invitation, if any."""
        entry, by = self.entries.get(peer), self.named.get(peer)
        if entry is not None and entry.name:
            return entry.name
        return "" if by is None else by.invitation.name

    # ---- updates ----------------------------------------------------------------------------

    def take_page(self, page: VerifiedMembers) -> Verdict:
        """Validate a page and, if it is accepted, apply it."""
        known = self.pages.get(page.members.page)
        sequence = None if known is None else known.members.sequence
        verdict = judge_members(page.members, self.terms, sequence)
        if isinstance(verdict, Accept):
            self.pages[page.members.page] = page
            self._index()
        return verdict

    def follow_key(self, successor: PeerId, retired: tuple[PeerId, ...]) -> None:
        """Take ``successor`` as the owner. If it is new, drop what the earlier key signed."""
        if successor != self.terms.signer:
            invitees = {p: MemberEntry(p, self.name(p), self.member(p)) for p in self.named}
            known = invitees | self.entries
            self.carried = {peer: entry for peer, entry in known.items() if peer not in retired}
            self.pages, self.acceptances = {}, {}
        self.terms, self.retired = msgspec.structs.replace(self.terms, successor=successor), retired
        self._index()

    def _index(self) -> None:
        self.carried = {p: e for p, e in self.carried.items() if page_of(p) not in self.pages}
        self.entries = self.carried | {
            entry.peer: entry
            for _, one in sorted(self.pages.items())
            for entry in one.members.entries
        }
        self._settle()

    def take_acceptance(self, heard: VerifiedAcceptance, wall_ms: int) -> Verdict:
        """Validate an acceptance and apply it, unless earlier ones used up its invitation."""
        verdict = judge_acceptance(heard, self.terms, wall_ms)
        if not isinstance(verdict, Accept):
            return verdict
        key: Named = (heard.admission.key, heard.peer)
        known = self.acceptances.get(key)
        if known is not None and acceptance_order(known) <= acceptance_order(heard):
            return Ignore("an acceptance that is known, or a later one")
        if known is None and len(self.acceptances) >= ACCEPTANCES_MAX:
            return Ignore("too many invited peers are known already")
        candidates = {**self.acceptances, key: heard}
        if invited(candidates.values(), self.entries, self.terms.signer).get(heard.peer) != heard:
            return Ignore("the invitation is used up, or no member is known to have accepted it")
        self.acceptances = candidates
        self._settle()
        return ACCEPT

    def _settle(self) -> None:
        """Recompute the invited peers, and drop the acceptances that no longer count."""
        self.named = invited(self.acceptances.values(), self.entries, self.terms.signer)
        self.acceptances = {
            key: one for key, one in self.acceptances.items() if self.named.get(key[1]) == one
        }

    # ---- admission --------------------------------------------------------------------------

    def judge_shown(self, shown: VerifiedAdmission, me: PeerId, wall_ms: int) -> Verdict:
        """Decide whether this node may accept an admission. Changes nothing."""
        verdict = judge_admission(shown, self.terms, wall_ms)
        if not isinstance(verdict, Accept):
            return verdict
        if not self.member(me):
            return Ignore("this node is no member itself and lets nobody in")
        cause = self.obstacle(shown.admission.peer, shown.invitation)
        return Ignore(f"the invitation does not admit the peer: {cause}") if cause else ACCEPT

    def obstacle(self, peer: PeerId, invitation: Invitation) -> str:
        """Return the cause for which the roster keeps a valid invitation's user out, if any."""
        for key, cause in ((peer, "removed"), (invitation.key, "withdrawn")):
            if key in self.entries and not self.entries[key].admitted:
                return cause
        if peer in self.named:
            return ""
        used = sum(one.admission.key == invitation.key for one in self.named.values())
        if used >= invitation.uses:
            return "spent"
        return "list-full" if len(self.acceptances) >= ACCEPTANCES_MAX else ""

    def removal(self, peer: PeerId) -> VerifiedMembers | None:
        """Return the page that proves that ``peer`` was :meth:`removed`."""
        if not self.removed(peer):
            return None
        key = peer if peer in self.entries else self.named[peer].admission.key
        return self.pages.get(page_of(key))

    def would_admit(self, heard: VerifiedAcceptance, wall_ms: int) -> bool:
        """Whether this acceptance would make its peer a member."""
        trial = Roster(self.terms, (), self.pages, dict(self.acceptances), self.entries, self.named)
        trial.take_acceptance(heard, wall_ms)
        return trial.member(heard.peer)

    def witness(self, shown: VerifiedAdmission, me: PeerId, wall_ms: int) -> Acceptance:
        """Return the acceptance to sign for an admission, dated after this node's own."""
        mine = self.named.get(me)
        own = -1 if mine is None else mine.acceptance.accepted_ms
        at = max(wall_ms, own + 1)
        return Acceptance(self.terms.id, me, at, shown.sealed)

    # ---- anti-entropy -----------------------------------------------------------------------

    def _accepted(self, page: int) -> list[VerifiedAcceptance]:
        found = [one for one in self.named.values() if page_of(one.peer) == page]
        return sorted(found, key=acceptance_order)

    def _accepted_hash(self, page: int) -> bytes:
        return acceptances_hash(one.sealed.hash for one in self._accepted(page))

    def summary(self) -> RosterSummary:
        news = [
            0 if page not in self.pages else min(self.pages[page].members.sequence + 1, 2**53 - 1)
            for page in range(MEMBER_PAGES)
        ]
        hashes = [self._accepted_hash(page) for page in range(MEMBER_PAGES)]
        return RosterSummary(tuple(news), tuple(hashes))

    def missing(self, peer: PeerId, theirs: RosterSummary, now: Millis) -> list[Sealed]:
        """Return what a peer with this summary lacks, in the order to apply it. Rate-limited."""
        last = self.answered.get(peer)
        if last is not None and now - last < ANSWER_EVERY_MS:
            return []
        self.answered[peer] = now
        found = [
            one.sealed
            for page, one in sorted(self.pages.items())
            if one.members.sequence >= theirs.pages[page]
        ]
        lacking = [
            one
            for page in range(MEMBER_PAGES)
            if self._accepted_hash(page) != theirs.accepted[page]
            for one in self._accepted(page)
        ]
        return found + [one.sealed for one in sorted(lacking, key=acceptance_order)]

    def forget(self, peer: PeerId) -> None:
        self.answered.pop(peer, None)


def stranger(event: ev.Event, roster: Roster, me: PeerId) -> tuple[PeerId, Verdict] | None:
    """Return the verdict on an event sent or signed by a non-member; ``None`` to proceed.

    Lists differ for a while, so a member is not blamed for forwarding an unknown signer's message.
    """
    match event:
        case ev.HelloReceived(peer=source):
            # A newly invited peer may arrive before its acceptance does.
            return None if roster.knows(source) else (source, _UNKNOWN)
        case ev.FrameReceived(source=source, frame=frame):
            signer = frame.author
        case ev.ManifestReceived(source=source, manifest=manifest):
            signer = manifest.manifest.publisher
        case ev.ClosureReceived(source=source, closure=closure):
            signer = closure.closure.publisher
        case ev.SnapshotReceived(source=source, snapshot=snapshot):
            signer = snapshot.snapshot.publisher
        case ev.ReceiptReceived(source=source, receipt=receipt):
            signer = receipt.receipt.publisher
        case ev.JobsRecordReceived(source=source, record=record):
            signer = record.record.publisher
        case ev.RecordReceived(peer=source, record=record):
            signer = record.record.peer
        case ev.ProofReceived(source=source):
            signer = source  # a proof is valid whoever signed its frames
        case _:
            return None
    if source == me:
        return None
    if not roster.knows(source):
        return source, _STRANGER
    return None if roster.member(signer) else (source, _UNKNOWN)
