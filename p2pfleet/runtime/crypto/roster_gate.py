"""Decide during the handshake whether a peer may connect to a closed network."""

import logging
from collections import OrderedDict
from collections.abc import Sequence
from contextlib import suppress

import trio

from p2pfleet.core.errors import Accept, Ignore, Malformed
from p2pfleet.core.events import (
    AcceptanceReceived,
    AdmissionShown,
    DescriptionReceived,
    MembersReceived,
)
from p2pfleet.core.inbound import message_event
from p2pfleet.core.model.ids import PeerId, short_peer
from p2pfleet.core.rules.closed import invitation_fault, judge_admission
from p2pfleet.core.state.node.node import Node
from p2pfleet.core.wire.codec import decode, encode
from p2pfleet.core.wire.messages import Deliver, Message, Sealed
from p2pfleet.core.wire.names import MAX_MESSAGE_BYTES
from p2pfleet.core.wire.verified import VerifiedAcceptance, VerifiedAdmission
from p2pfleet.ports.clock import Clock
from p2pfleet.runtime.crypto.signing import open_sealed

log = logging.getLogger(__name__)

# A proof is at most an acceptance, which holds an admission, which holds an invitation.
MAX_PROOF_BYTES = 4096
Shown = AdmissionShown | AcceptanceReceived | DescriptionReceived | MembersReceived
_WAITING_MAX = 64
_PROVISIONAL_MS = 30_000


class RosterGate:
    """Implements the port ``MemberGate`` with the core's roster.

    A peer with a valid proof is admitted provisionally, and the proof is queued in ``shown``. Only
    the core admits it permanently and signs an acceptance.
    """

    def __init__(self, clock: Clock, admission: VerifiedAdmission | None = None) -> None:
        """``admission`` is this node's own, if it joined with an invitation."""
        self._clock = clock
        self._admission = admission
        self._provisional: OrderedDict[PeerId, int] = OrderedDict()
        self._send, self.shown = trio.open_memory_channel[Shown](_WAITING_MAX)
        self.node: Node | None = None

    def admits(self, peer: PeerId) -> bool:
        """Whether ``peer`` may connect, as a known or provisional member."""
        if self.node is None:
            return False
        if self.node.roster.knows(peer):
            return True
        until = self._provisional.get(peer)
        return until is not None and self._clock.monotonic_ms() < until

    def proves(self, peer: PeerId, proof: bytes) -> bool:
        """Check the proof in a handshake, and admit ``peer`` if it is valid. Never raises."""
        node = self.node
        if node is None:
            return False
        shown = _opened(proof)
        roster, wall_ms = node.roster, self._clock.wall_ms()
        event: Shown
        match shown:
            case VerifiedAdmission(admission=admission) if admission.peer == peer:
                verdict = roster.judge_shown(shown, node.me, wall_ms)
                good, event = isinstance(verdict, Accept), AdmissionShown(peer, shown)
                if not isinstance(verdict, Accept):
                    log.debug("not let in: %s: %s", short_peer(peer), verdict.reason)
            case VerifiedAcceptance() if shown.peer == peer:
                good, event = roster.would_admit(shown, wall_ms), AcceptanceReceived(peer, shown)
            case _:
                return False
        return good and self._let_in(peer, event)

    def refusal(self, peer: PeerId, proof: bytes) -> tuple[str, Sequence[bytes]]:
        """Return the cause (``protocol/closed-networks.md``), and for a removal its evidence."""
        node, shown, wall_ms = self.node, _opened(proof), self._clock.wall_ms()
        if node is None:
            return "busy", ()
        roster = node.roster
        if roster.removed(peer):
            return "removed" if peer in roster.entries else "withdrawn", _evidence(node, peer)
        if shown is None or shown.admission.peer != peer:
            return "unknown", ()
        if invitation_fault(shown.invitation, roster.terms):
            return "withdrawn" if shown.invitation.owner in roster.retired else "unknown", ()
        if cause := roster.obstacle(peer, shown.invitation):
            return cause, ()
        if isinstance(shown, VerifiedAcceptance):
            return "busy" if roster.would_admit(shown, wall_ms) else "unknown", ()
        if isinstance(judge_admission(shown, roster.terms, wall_ms), Ignore):
            return "expired" if wall_ms > shown.invitation.expires_ms else "early", ()
        return "busy", ()

    def refused_by(self, peer: PeerId, evidence: Sequence[bytes]) -> None:
        """Queue a refusal's evidence for the core, which accepts only what the owner has signed."""
        for data in evidence:
            # What the queue cannot take comes again with the next refusal.
            with suppress(Malformed, trio.WouldBlock, trio.BrokenResourceError):
                event = message_event(peer, decode(data, Message, MAX_MESSAGE_BYTES), open_sealed)
                if isinstance(event, DescriptionReceived | MembersReceived):
                    self._send.send_nowait(event)

    def _let_in(self, peer: PeerId, event: Shown) -> bool:
        try:
            self._send.send_nowait(event)
        except trio.WouldBlock, trio.BrokenResourceError:
            return False  # the peer will reconnect
        self._provisional[peer] = self._clock.monotonic_ms() + _PROVISIONAL_MS
        self._provisional.move_to_end(peer)
        while len(self._provisional) > _WAITING_MAX:
            self._provisional.popitem(last=False)
        return True

    def decided(self, peer: PeerId) -> None:
        """End a provisional admission, once the core has handled the proof."""
        self._provisional.pop(peer, None)

    def proof(self) -> bytes:
        """Return this node's acceptance, or else the admission that will earn one, or nothing."""
        if self.node is None:
            return b""
        mine = self.node.roster.named.get(self.node.me)
        if mine is not None:
            return encode(mine.sealed)
        if self._admission is None or self.node.roster.member(self.node.me):
            return b""
        return encode(self._admission.sealed)


def _opened(proof: bytes) -> VerifiedAdmission | VerifiedAcceptance | None:
    try:
        shown = open_sealed(decode(proof, Sealed, MAX_PROOF_BYTES))
    except Malformed:
        return None
    return shown if isinstance(shown, VerifiedAdmission | VerifiedAcceptance) else None


def _evidence(node: Node, peer: PeerId) -> list[bytes]:
    """Return the page that removes ``peer``, after the key changes that lead to its signer."""
    page, known = node.roster.removal(peer), node.consent.description
    if page is None:
        return []
    found = [encode(Deliver(page.sealed))]
    if known is not None and node.consent.retired:
        found.insert(0, encode(known.message))
    return found


def shown_by(event: Shown) -> PeerId:
    """Return the peer whose handshake carried the proof."""
    return event.peer if isinstance(event, AdmissionShown) else event.source
