"""Decode and verify peers' messages into core events, or reject them with a verdict.

Waiting messages are verified as a batch, a large one in a worker thread. Each peer's order is
preserved.
"""

import logging
from collections.abc import Awaitable, Callable, Sequence

import trio

from p2pfleet.core import events as ev
from p2pfleet.core.errors import (
    ACCEPT,
    Accept,
    BadSignature,
    Forged,
    Ignore,
    Malformed,
    Reject,
    Verdict,
)
from p2pfleet.core.events import Event
from p2pfleet.core.inbound import body_event, message_event
from p2pfleet.core.model.ids import NetworkId, PeerId
from p2pfleet.core.model.network import NetworkTerms
from p2pfleet.core.model.puzzle import fits
from p2pfleet.core.rules.admission import judge_manifest
from p2pfleet.core.wire.codec import decode
from p2pfleet.core.wire.messages import Deliver, Hello, Message
from p2pfleet.core.wire.names import MAX_ANNOUNCEMENT_BYTES, MAX_MESSAGE_BYTES
from p2pfleet.core.wire.verified import VerifiedClosure, VerifiedManifest
from p2pfleet.core.wire.versions import (
    OURS,
    Versions,
    is_ahead,
    read_newer,
    told_versions,
    unknown_body,
    upgrade_sentence,
)
from p2pfleet.ports.clock import Clock
from p2pfleet.ports.network import (
    Announced,
    Connected,
    Disconnected,
    Moved,
    Network,
    NetworkEvent,
    Received,
    Refused,
    Validator,
)
from p2pfleet.ports.replies.peers import Traffic
from p2pfleet.runtime.crypto.signing import open_bytes, open_sealed
from p2pfleet.runtime.rate_limits import (
    BODIES_A_SECOND,
    BODIES_AT_ONCE,
    MessageBudget,
    PublishBudget,
)

log = logging.getLogger(__name__)

BATCH = 64
INLINE_EVENTS, INLINE_BYTES = 8, 16 * 1024
"""A smaller batch takes under a millisecond, which is less than two thread switches cost."""

Interpreted = Event | tuple[PeerId, Verdict]
_CONTROL = (
    ev.PublisherLeaving,
    ev.DelegateAnswered,
    ev.ExcludedReceived,
    ev.BannedReceived,
    ev.BlocksReceived,
    ev.HostStateReceived,
    ev.PlacesReceived,
    ev.TabsOfferReceived,
    ev.StatementsReceived,
    ev.FiguresReceived,
    ev.FollowRequested,
    ev.FramesSummaryReceived,
    ev.HaltReceived,
    ev.HelloReceived,
    ev.JobsSummaryReceived,
    ev.KeysReceived,
    ev.KeysRequested,
    ev.NameReceived,
    ev.OfferReceived,
    ev.OfferRequested,
    ev.RecordReceived,
    ev.RosterSummaryReceived,
    ev.SecretReceived,
    ev.ShardsSummaryReceived,
    ev.SpentReceived,
    ev.SyncAnswered,
    ev.SyncRequested,
    ev.VersionsDiffer,
    ev.WantedReceived,
)
_BODIES = (
    ev.AcceptanceReceived,
    ev.BanListReceived,
    ev.ClosureReceived,
    ev.DescriptionReceived,
    ev.FrameReceived,
    ev.JobsRecordReceived,
    ev.ManifestReceived,
    ev.MembersReceived,
    ev.ProofReceived,
    ev.ReceiptReceived,
    ev.RequirementReceived,
    ev.SnapshotReceived,
    ev.VisitorReceived,
)


def announcement_validator(
    terms: NetworkTerms, clock: Clock, belongs: Callable[[PeerId], bool] = lambda _: True
) -> Validator:
    """Return the check that gossip must pass before it is forwarded.

    It accepts manifests and closures of this network whose publisher solves the key puzzle,
    ``belongs`` to the closed network or the project, and is within its rate limit.
    """
    budget = PublishBudget(clock)

    def judge(publisher: PeerId, announcement: bytes, verdict: Verdict) -> Verdict:
        if not isinstance(verdict, Accept):
            return verdict
        # Ignore, not reject: the forwarder may know another member list or description.
        if not belongs(publisher):
            return Ignore("the publisher is not known to belong to this network or project")
        if not budget.allows(publisher, announcement):
            return Ignore("the publisher announces too much")
        return verdict

    def validate(peer: PeerId, data: bytes) -> Verdict:
        del peer
        if len(data) > MAX_ANNOUNCEMENT_BYTES:
            return Reject("the announcement is too long")
        try:
            verified = open_bytes(data)
        except Malformed as error:
            return _fault(f"the announcement is malformed: {error}", error)
        match verified:
            case VerifiedManifest(manifest=manifest):
                verdict = judge_manifest(manifest, terms, clock.wall_ms())
                return judge(manifest.publisher, verified.sealed.hash, verdict)
            case VerifiedClosure(closure=closure):
                if closure.network != terms.id:
                    return Reject("the closure belongs to another network")
                if not fits(terms, closure.publisher):
                    return Reject("the publisher's key does not fit the network")
                return judge(closure.publisher, verified.sealed.hash, ACCEPT)
            case _:
                return Reject("neither a manifest nor a closure")

    return validate


def _fault(reason: str, error: Malformed) -> Reject:
    return Forged(reason) if isinstance(error, BadSignature) else Reject(reason)


def interpret(
    event: NetworkEvent, network: NetworkId, spoken: dict[PeerId, Versions] | None = None
) -> Interpreted:
    """Convert a network event to a core event, or to a verdict on its sender. Never raises.

    This is the only check of a peer's version: the core hears nothing else from one that shares
    none with this node. ``spoken`` records the connected peers' versions across calls.
    """
    spoken = {} if spoken is None else spoken
    match event:
        case Connected(peer=peer):
            return ev.PeerConnected(peer, event.address)
        case Disconnected(peer=peer):
            spoken.pop(peer, None)
            return ev.PeerDisconnected(peer)
        case Refused(peer=peer):
            return ev.PeerRefused(peer, event.for_ms)
        case Moved(addresses=addresses):
            return ev.AddressesChanged(addresses)
        case Received(peer=peer, data=data) if told := told_versions(data):
            spoken[peer] = told
            if told.goodbye or not told.common:
                return ev.VersionsDiffer(peer, told.oldest, told.newest, told.goodbye)
    versions = spoken.get(event.peer, OURS)
    if not versions.common:
        return event.peer, Ignore("the peer shares no version with this node")
    if isinstance(event, Announced):
        return _announced(event.peer, event.data)
    return _received(event.peer, event.data, network, versions.newer)


def _announced(peer: PeerId, data: bytes) -> Interpreted:
    try:
        return _attributed(peer, body_event(peer, open_bytes(data), gossiped=True))
    except Malformed as error:
        return peer, _fault(f"malformed announcement: {error}", error)


def _received(peer: PeerId, data: bytes, network: NetworkId, newer: bool) -> Interpreted:
    try:
        message = read_newer(data) if newer else decode(data, Message, MAX_MESSAGE_BYTES)
        if message is None:
            return peer, Ignore("a message type from a newer version")
        if newer and isinstance(message, Deliver) and unknown_body(message.sealed.body):
            return peer, Ignore("a signed body type from a newer version")
        if isinstance(message, Hello) and message.network != network:
            return peer, Ignore("the peer is on another network")
        return _attributed(peer, message_event(peer, message, open_sealed))
    except Malformed as error:
        return peer, _fault(f"malformed message: {error}", error)


def _attributed(peer: PeerId, outcome: Event | Ignore | Reject) -> Interpreted:
    return (peer, outcome) if isinstance(outcome, (Ignore, Reject)) else outcome


async def receive(
    network: Network,
    id_: NetworkId,
    submit: Callable[[Event], Awaitable[None]],
    clock: Clock,
    traffic: Traffic | None = None,
) -> None:
    """Pass the network's events to the core, until cancelled.

    The core replies to messages, so each peer has a rate limit. Excess control messages are
    dropped, since summaries are repeated. Excess signed bodies may not be, so they are delivered.
    Both are reported against the peer, which makes the network read from it more slowly.
    """
    events = network.events
    spoken: dict[PeerId, Versions] = {}
    behind = False
    control, bodies = MessageBudget(clock), MessageBudget(clock, BODIES_A_SECOND, BODIES_AT_ONCE)
    while True:
        batch = [await events.receive()]
        while len(batch) < BATCH:
            try:
                batch.append(events.receive_nowait())
            except trio.WouldBlock:
                break
        sizes = [len(event.data) for event in batch if isinstance(event, Received | Announced)]
        if traffic is not None:
            for size in sizes:
                traffic.count_received(size)
        if len(batch) <= INLINE_EVENTS and sum(sizes) <= INLINE_BYTES:
            results = _interpret_all(batch, id_, spoken)
        else:
            results = await trio.to_thread.run_sync(_interpret_all, batch, id_, spoken)
        for result in results:
            if isinstance(result, ev.VersionsDiffer) and is_ahead(result.oldest):
                if not behind:  # log once; the status keeps showing it
                    log.warning("%s", upgrade_sentence(1))
                behind = True
            if isinstance(result, tuple):
                network.report(*result)
            elif isinstance(result, _CONTROL) and not control.allows(result.peer):
                network.report(result.peer, Ignore("it exceeds the rate limit for messages"))
            else:
                if isinstance(result, _BODIES) and not bodies.allows(result.source):
                    network.report(
                        result.source, Ignore("it exceeds the rate limit for signed bodies")
                    )
                await submit(result)


def _interpret_all(
    batch: Sequence[NetworkEvent], network: NetworkId, spoken: dict[PeerId, Versions]
) -> list[Interpreted]:
    return [interpret(event, network, spoken) for event in batch]
