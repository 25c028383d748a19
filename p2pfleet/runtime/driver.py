"""Feed events to the core and carry out its effects.

One task owns the core. It passes in the waiting events, commits their writes in one transaction,
and only then acts. A body that the core asks to have signed comes back as the very next event.

Writes caused only by received messages can wait for the next transaction, as long as nothing is
sent or shown: after a crash, it is as if those messages had not arrived.

A host is the exception while its disk takes no writes. Members reach each other through it, so it
stays connected, takes no frames, and keeps its few other writes in memory until there is room.
"""

import logging
import math
from collections.abc import Awaitable, Callable, Iterable, Sequence
from itertools import groupby
from typing import Any, assert_never, cast, get_args

import trio

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.effects import Act, Effect, Write
from p2pfleet.core.errors import Accept, DiskTrouble, Malformed, P2pfleetError
from p2pfleet.core.events import Event, UnitNews
from p2pfleet.core.inbound import signed_event
from p2pfleet.core.model.ids import JobId, Millis, PeerId
from p2pfleet.core.rules.jobs_record import jobs_key
from p2pfleet.core.rules.spending import told_step
from p2pfleet.core.state.node.node import Node
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.messages import (
    Deliver,
    Entrust,
    JobsSummary,
    KeysWanted,
    Message,
    Sealed,
    SignedBody,
    Spent,
    UnitKeys,
    signer_of,
)
from p2pfleet.core.wire.verified import VerifiedFrame
from p2pfleet.ports.clock import Clock
from p2pfleet.ports.network import Network, PeerGone
from p2pfleet.ports.replies.peers import Traffic
from p2pfleet.ports.store import Store
from p2pfleet.runtime.crypto.private_jobs import JobCipher, entrusting
from p2pfleet.runtime.crypto.signing import Signer, open_stored
from p2pfleet.runtime.crypto.visitor_keys import VisitorKey
from p2pfleet.runtime.disk import DiskWatch
from p2pfleet.runtime.executor.executor import Executor, ExecutorEffect
from p2pfleet.runtime.recording import Recorder
from p2pfleet.runtime.traffic import kind_of
from p2pfleet.runtime.unlisted import UnlistedFilter
from p2pfleet.system.nurseries import background

log = logging.getLogger(__name__)

EVENTS_MAX = 256
UNWRITTEN_MS = 1_000
HELD_WRITES_MAX = 10_000
"""With more unwritten effects, a host leaves the network as any other node does."""
OUTBOX_MAX = 16_384
"""Messages that wait for one peer. A gateway signs a frame for each visitor at once."""
OUTBOX_MAX_BYTES = 4 * 2**20
LOADED_AT_ONCE = 256
DRAIN_S = 0.02
DRAIN_STEPS = 50

_WRITES = frozenset(get_args(Write))
_NEWS = frozenset(get_args(UnitNews))
_SILENT = frozenset(
    {
        ef.SaveFrame,
        ef.SaveUnits,
        ef.SaveReputationUpdates,
        ef.SaveEarnings,
        ef.Fetch,
        ef.CheckCommitments,
        ef.Report,
        ef.Watch,
    }
)
"""Effects that reveal nothing to peers or the user, so pending writes may wait."""

FiguresEffect = ef.KeepName | ef.KeepStatements | ef.KeepFigures

SpentBy = Callable[[JobId], Awaitable[tuple[int, bool]]]
"""Returns a job's microjoules on this node so far, and whether all were measured."""


def together(events: Sequence[Event]) -> list[Event]:
    """Merge consecutive events about one job's units into an ``EventBatch``, keeping the order."""
    found: list[Event] = []
    for job, run in groupby(events, _news_of):
        if job is None:
            found += run
        else:
            found.append(ev.EventBatch(job, cast("tuple[UnitNews, ...]", tuple(run))))
    return found


def _news_of(event: Event) -> JobId | None:
    return cast("UnitNews", event).job if type(event) in _NEWS else None


class Driver:
    """The event loop of one node.

    Without ``spent``, publishers get no reports of their jobs' energy use. ``on_units`` is called
    with the unit rows that the core emits, before they are durable, ``on_project`` with the
    effects that concern the project's files, ``on_bans`` when the bans need a review, and
    ``on_figures`` with the names and figures that peers have sent.
    """

    def __init__(
        self,
        node: Node,
        *,
        store: Store,
        network: Network,
        executor: Executor,
        signer: Signer,
        clock: Clock,
        recorder: Recorder | None = None,
        disk: DiskWatch | None = None,
        spent: SpentBy | None = None,
    ) -> None:
        self.node = node
        self._spent_by = spent
        self._store = store
        self._network = network
        self._executor = executor
        self._signer = signer
        self.members_key = signer.members_peer
        self._clock = clock
        self._recorder = recorder
        self._disk = disk or DiskWatch()
        self._unlisted = UnlistedFilter(node)
        self.traffic = Traffic()
        self.visitor_keys: dict[PeerId, VisitorKey] = {}
        self.on_units: Callable[[ef.SaveUnits], None] = lambda saved: None
        self.on_project: Callable[[ef.KeepDescription | ef.KeepName], None] = lambda kept: None
        self.on_figures: Callable[[FiguresEffect], None] = lambda kept: None
        self.read_job: Callable[[JobId], ev.JobRestored | None] = lambda job: None
        self.on_bans: Callable[[], None] = lambda: None
        self._send_events, self._events = trio.open_memory_channel[tuple[Event, trio.Event | None]](
            EVENTS_MAX
        )
        self._outboxes: dict[PeerId, trio.MemorySendChannel[bytes]] = {}
        self._outbox_bytes: dict[PeerId, int] = {}
        self._nursery: trio.Nursery | None = None
        self._unwritten: list[Write] = []
        self._write_at: Millis | None = None
        self._changed = trio.Event()

    # ---- input --------------------------------------------------------------------------------

    async def submit(self, event: Event) -> None:
        """Queue an event; waits while too many are queued."""
        await trio.lowlevel.checkpoint_if_cancelled()  # drops the events of a job that was shut
        # Do not yield, so that events submitted together reach the core in one batch.
        if not self.try_submit(event):
            await self._send_events.send((event, None))

    def try_submit(self, event: Event) -> bool:
        """Queue an event and return ``True``, unless too many are queued."""
        try:
            self._send_events.send_nowait((event, None))
        except trio.WouldBlock:
            return False
        return True

    async def carry_out(self, event: Event) -> None:
        """Queue an event, and wait until its writes are durable and its acts have started."""
        done = trio.Event()
        await self._send_events.send((event, done))
        await done.wait()

    async def durable(self) -> None:
        """Wait until the core's current state is on disk."""
        await self.carry_out(ev.Tick())

    async def durable_unless_stalled(self) -> bool:
        """Like :meth:`durable`, but return ``False`` once the store takes no writes."""
        if self._disk.driver_retries:
            return False
        async with background() as nursery:
            with trio.CancelScope() as waiting:

                async def watch() -> None:
                    while not self._disk.driver_retries:  # noqa: ASYNC110
                        await trio.sleep(self._disk.every_s)
                    waiting.cancel()

                nursery.start_soon(watch)
                await self.durable()
        return not (waiting.cancelled_caught or self._disk.driver_retries)

    async def durable_or_raise(self, advice: str = "Then try again.") -> None:
        """Like :meth:`durable`, but raise :class:`P2pfleetError` once the store takes no writes."""
        if not await self.durable_unless_stalled():
            raise P2pfleetError(f"{self.disk_trouble}.", advice)

    @property
    def disk_trouble(self) -> str:
        """Why the disk takes no writes, with the remedy; empty if it does."""
        return self._disk.reason

    async def publish(self, body: SignedBody) -> None:
        """Sign a body, such as a manifest, and wait until the core has taken or refused it."""
        await self.carry_out(self._sign(body))

    async def changed(self) -> None:
        """Return after the next batch of events."""
        await self._changed.wait()

    def next_batch(self) -> trio.Event:
        """Return what :meth:`changed` waits for, so that a caller misses none while it is busy."""
        return self._changed

    def tell(self, peers: Iterable[PeerId], message: Message) -> None:
        """Send a message that decides nothing to those ``peers`` that are present."""
        if able := tuple(filter(self.node.membership.here, peers)):
            self._send(able, message)

    async def drained(self) -> None:
        """Wait about a second at most for the outboxes to empty into the network."""
        for _ in range(DRAIN_STEPS):
            if not any(box.statistics().current_buffer_used for box in self._outboxes.values()):
                break
            await trio.sleep(DRAIN_S)
        await trio.sleep(5 * DRAIN_S)  # the network's own queues cannot be awaited

    # ---- the loop ----------------------------------------------------------------------------

    async def run(self, *, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
        """Run until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            task_status.started()
            while True:
                batch = await self._wait()
                effects: list[Effect] = []
                for event in together([event for event, _ in batch]):
                    if not (self._unlisted.discards(event) or self._cannot_keep(event)):
                        effects.extend(self._step(event))
                await self._write(effects, awaited=any(done is not None for _, done in batch))
                for effect in effects:
                    if type(effect) not in _WRITES:
                        self._act(cast("Act", effect), nursery)
                for event, done in batch:
                    if type(event) is ev.PeerDisconnected:
                        self._forget(event.peer)
                    if done is not None:
                        done.set()
                self._changed.set()
                self._changed = trio.Event()

    async def _write(self, effects: Sequence[Effect], awaited: bool) -> None:
        """Queue the writes among ``effects``, and commit the queue unless all of it can wait."""
        self._unwritten += cast("list[Write]", [each for each in effects if type(each) in _WRITES])
        if not self._unwritten:
            return
        if self._write_at is None:
            self._write_at = Millis(self._now() + UNWRITTEN_MS)
        urgent = awaited or not _SILENT.issuperset(map(type, effects))
        if self._write_at <= self._now() or (urgent and not self._disk.driver_retries):
            if await self._make_durable(self._unwritten):
                self._unwritten, self._write_at = [], None
            else:
                self._write_at = Millis(self._now() + int(self._disk.every_s * 1000))

    def _cannot_keep(self, event: Event) -> bool:
        """Whether to drop what a host could not store. Anti-entropy brings it again."""
        if self._disk.driver_retries and isinstance(event, ev.FrameReceived | ev.SnapshotReceived):
            return self.node.restored and event.source != self.node.me
        return False

    async def _make_durable(self, writes: Sequence[Write]) -> bool:
        """Apply one transaction, retrying for as long as the disk fails.

        No dependent effect is carried out before. Meanwhile the node leaves the network, so that no
        peer waits for it. A host instead returns ``False`` at once.
        """
        stalled = False
        while True:
            try:
                await trio.to_thread.run_sync(self._store.apply, writes)
            except DiskTrouble as error:
                self._disk.report(error)
                self._disk.driver_retries = True
                if self.node.is_host and len(writes) <= HELD_WRITES_MAX:
                    return False
                if not stalled:
                    stalled = True
                    self._executor.act(ef.SetPaused(True))
                    self._network.hold_off(True)
                await trio.sleep(self._disk.every_s)
            else:
                break
        self._disk.driver_retries = False
        if stalled:
            self._network.hold_off(False)
            self._executor.act(ef.SetPaused(self.node.still))
        return True

    async def _wait(self) -> list[tuple[Event, trio.Event | None]]:
        deadline = self.node.deadline()
        until = min([at for at in (deadline, self._write_at) if at is not None], default=math.inf)
        seconds = max(0, until - self._now()) / 1000
        batch: list[tuple[Event, trio.Event | None]] = []
        with trio.move_on_after(seconds):
            batch.append(await self._events.receive())
        while len(batch) < EVENTS_MAX:
            try:
                batch.append(self._events.receive_nowait())
            except trio.WouldBlock:
                break
        # The deadline above still holds, and is slow to compute with many jobs.
        if deadline is not None and deadline <= self._now():
            batch.append((ev.Tick(), None))
        return batch

    def _now(self) -> Millis:
        return Millis(self._clock.monotonic_ms())

    def _step(self, event: Event) -> list[Effect]:
        """Pass one event to the core, and feed the bodies that it asks to sign straight back."""
        now = self._now()
        if self._recorder is not None:
            self._recorder.before(self.node)
        effects = self.node.handle(event, now)
        if self._recorder is not None:
            self._recorder.after(now, event, effects)
        done: list[Effect] = []
        for effect in effects:
            if type(effect) is ef.Sign:
                done.extend(self._step(self._sign(effect.body)))
            else:
                done.append(effect)
                if type(effect) is ef.SaveUnits:
                    self.on_units(effect)
        return done

    def _sign(self, body: SignedBody) -> Event:
        signer = self.visitor_keys.get(signer_of(body), self._signer)
        return signed_event(self._signer.peer, signer.signed(body))

    # ---- effects ------------------------------------------------------------------------------

    def _act(self, effect: Act, nursery: trio.Nursery) -> None:
        """Start one act without waiting: a slow peer or disk must not hold up the core."""
        match effect:
            case _ if isinstance(effect, ExecutorEffect):  # first, as some come once per unit
                self._executor.act(effect)
            case ef.Sign():
                raise AssertionError("signed in _step")
            case ef.Send(peers=peers, message=JobsSummary() as summary):
                for peer in peers:
                    self._send((peer,), self._unlisted.summary_for(peer, summary))
            case ef.Send(peers=peers, message=message):
                self._send(peers, message)
            case ef.SendFrames():
                nursery.start_soon(self._from_disk, self._send_frames, effect)
            case ef.LoadFrames():
                nursery.start_soon(self._from_disk, self._load_frames, effect)
            case ef.SendReceipts():
                nursery.start_soon(self._from_disk, self._send_receipts, effect)
            case ef.TellSpent():
                nursery.start_soon(self._from_disk, self._tell_spent, effect)
            case ef.Prove():
                nursery.start_soon(self._from_disk, self._prove, effect)
            case ef.PublishRecord(sealed=sealed):
                nursery.start_soon(self._publish_record, sealed)
            case ef.Gossip(sealed=sealed):
                nursery.start_soon(self._network.announce, encode(sealed))
            case ef.Report(peer=peer, verdict=verdict):
                if not isinstance(verdict, Accept):
                    log.debug("from %s: %s", peer.hex()[:8], verdict.reason)
                self._network.report(peer, verdict)
            case ef.Leave(peer=peer, briefly=briefly):
                self._network.leave(peer, briefly)
            case ef.Reconsider():
                self._network.reconsider()
            case ef.SetPeerTargets(wants=wants):
                self._network.attend(wants)
            case ef.Watch(peers=peers):
                self._network.watch(peers)
            case ef.AskKeys(job=job, peer=peer, units=units):
                public = self._executor.key_box.public
                if peer == self._signer.peer:  # a delegate that runs units itself
                    nursery.start_soon(self.submit, ev.KeysRequested(peer, job, public, units))
                else:
                    self._send((peer,), KeysWanted(job, public, units))
            case ef.GiveKeys():
                self._give_keys(effect, nursery)
            case ef.HandSecret():
                self._hand_secret(effect)
            case ef.KeepDescription():
                self.on_project(effect)
            case ef.KeepName():
                self.on_project(effect)
                self.on_figures(effect)
            case ef.KeepStatements() | ef.KeepFigures():
                self.on_figures(effect)
            case ef.ReviewBans():
                self.on_bans()
            case _:
                assert_never(effect)

    def _send(self, peers: tuple[PeerId, ...], message: Message) -> None:
        data, kind = encode(message), kind_of(message, self._signer.peer)
        assert self._nursery is not None
        for peer in peers:
            outbox = self._outboxes.get(peer)
            if outbox is None:
                if peer not in self.node.membership.connected:
                    continue  # it has disconnected, so nothing would close a new outbox
                outbox, inbox = trio.open_memory_channel[bytes](OUTBOX_MAX)
                self._outboxes[peer] = outbox
                self._nursery.start_soon(self._deliver, peer, inbox)
            waiting = self._outbox_bytes.get(peer, 0) + len(data)
            try:
                if waiting > OUTBOX_MAX_BYTES:
                    raise trio.WouldBlock
                outbox.send_nowait(data)
                self._outbox_bytes[peer] = waiting
                self.traffic.count_sent(kind, len(data))
            except trio.WouldBlock:
                log.debug("dropped a message to %s: it does not keep up", peer.hex()[:8])
            except trio.BrokenResourceError:
                pass  # the node is closing, and the sender task is cancelled

    def _give_keys(self, effect: ef.GiveKeys, nursery: trio.Nursery) -> None:
        job, peer, units = effect.job, effect.peer, effect.units
        try:
            if effect.secret:
                secret = self._signer.entrusted(job, effect.secret)
            else:
                secret = self._signer.job_secret(effect.salt)
            box = JobCipher(secret, effect.salt).boxed(units, effect.recipient)
        except Malformed as error:
            log.debug("no keys for %s: %s", peer.hex()[:8], error)
            return
        if peer == self._signer.peer:
            nursery.start_soon(self.submit, ev.KeysReceived(peer, job, units, box))
        else:
            self._send((peer,), UnitKeys(job, units, box))

    def _hand_secret(self, effect: ef.HandSecret) -> None:
        try:
            box = entrusting(effect.job, self._signer.job_secret(effect.salt), effect.peer)
        except Malformed as error:
            log.warning("no keys for the delegate %s: %s", effect.peer.hex()[:8], error)
            return
        self._send((effect.peer,), Entrust(effect.job, box, effect.rows))

    def _forget(self, peer: PeerId) -> None:
        self._outbox_bytes.pop(peer, None)
        outbox = self._outboxes.pop(peer, None)
        if outbox is not None:
            outbox.close()

    async def _deliver(self, peer: PeerId, inbox: trio.MemoryReceiveChannel[bytes]) -> None:
        """Send one peer's outbox in order. The peer later pulls what a lost connection drops."""
        async with inbox:
            async for data in inbox:
                if peer in self._outbox_bytes:
                    self._outbox_bytes[peer] = max(0, self._outbox_bytes[peer] - len(data))
                try:
                    await self._network.send(peer, data)
                except PeerGone as error:
                    log.debug("%s is gone: %s", peer.hex()[:8], error)

    async def _from_disk(self, act: Callable[[Any], Awaitable[None]], effect: Act) -> None:
        """Run an act that reads the store. A failed read is only logged: it is requested again."""
        try:
            await act(effect)
        except P2pfleetError as error:
            log.warning("not answered: %s", error)

    async def _prove(self, effect: ef.Prove) -> None:
        """Pass the core a stored frame and one that conflicts with it, as a possible proof."""
        stored = await self._stored_frames(effect, effect.sequence, effect.sequence + 1)
        if not stored:
            return
        pair = open_stored((stored[0], effect.other), VerifiedFrame, "a frame")
        if len(pair) == 2:
            await self.submit(ev.ProofReceived(self._signer.peer, *pair))

    async def _publish_record(self, sealed: Sealed) -> None:
        """Put a jobs record into the DHT. It is republished, so one failure is harmless."""
        key = jobs_key(sealed.signer)
        if not await self._network.put_record(key, encode(sealed)):
            log.debug("the record %s could not be stored anywhere", key)

    async def _stored_frames(
        self, of: ef.Prove | ef.SendFrames, first: int, end: int
    ) -> list[Sealed]:
        return await trio.to_thread.run_sync(
            self._store.frame_range, of.job, of.author, of.incarnation, first, end, of.shard
        )

    async def _send_frames(self, effect: ef.SendFrames) -> None:
        for sealed in await self._stored_frames(effect, effect.first, effect.end):
            self._send((effect.peer,), Deliver(sealed))

    async def _load_frames(self, effect: ef.LoadFrames) -> None:
        """Pass the core a job's frames in pages, for as long as it wants them."""
        if effect.kept and (found := await trio.to_thread.run_sync(self.read_job, effect.job)):
            await self.carry_out(found)
        job, copy = effect.job, self.node.reloading
        seeds = tuple(await trio.to_thread.run_sync(self._store.seeds, job))
        stored = await trio.to_thread.run_sync(self._store.job_frames, job)
        for start in range(0, max(1, len(stored)), LOADED_AT_ONCE):
            end = start + LOADED_AT_ONCE
            page = stored[start:end]
            frames = await trio.to_thread.run_sync(open_stored, page, VerifiedFrame, "a frame")
            if self.node.reloading is not copy:
                return
            last = end >= len(stored)
            await self.carry_out(ev.FramesLoaded(job, () if start else seeds, tuple(frames), last))

    async def _send_receipts(self, effect: ef.SendReceipts) -> None:
        receipts = await trio.to_thread.run_sync(self._store.receipts_for, effect.peer, effect.most)
        for sealed in receipts:
            self._send((effect.peer,), Deliver(sealed))

    async def _tell_spent(self, effect: ef.TellSpent) -> None:
        if self._spent_by is None:
            return
        spent_uj, measured = await self._spent_by(effect.job)
        step = told_step(spent_uj, effect.most_uj)
        if step is not None:
            self._send((effect.peer,), Spent(effect.job, step, measured))
