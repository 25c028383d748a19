"""A gateway's side of one job: claim units and vote under the keys of its visitors.

A visitor's tab only computes (``protocol/tabs.md``). All visitors share the gateway's view of the
job, so an event costs the same for one visitor as for hundreds. The runtime answers each
``Execute`` with exactly one event, also when the tab has gone.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import islice

import msgspec

from p2pfleet.core.effects import (
    Compare,
    Effect,
    Execute,
    ForVisitor,
    MakeCommitments,
    Sign,
)
from p2pfleet.core.model.ids import Digest, FrameHash, JobId, Millis, PeerId
from p2pfleet.core.rules.subnets import crowded
from p2pfleet.core.state.job.outbox import FLUSH_MAX_MS, FLUSH_MS, Outbox
from p2pfleet.core.state.volunteer.answers import Answers
from p2pfleet.core.state.voting.settlement import Counts, Settlement
from p2pfleet.core.wire.messages import Claim, Entry, Release, Reveal, Sealed, Visitor

SWEEP_MS = 100
FRAME_MS = 4
"""With many visitors, their frames leave about this far apart on average."""
HOLD_MS, HELD_MAX = 1_000, 16
"""A visitor holds about this much work: two units at least, and ``HELD_MAX`` at most."""
FIRST_PATIENCE_MS, PATIENCE_MS, PATIENCE_TIMES = 15_000, 5_000, 3
"""A claim is released after so many times the usual duration, so that others take the unit."""
SCAN_UNITS = 2_048
"""Also how many started units may wait for a partner before no new one is started."""
REST_MS = 1_000
FAULTS_MAX = 2
AUTHORS_MAX = 700
"""Nodes ignore the frames of unconnected authors beyond 1,024 (``protocol/frames.md``)."""


class Visit(msgspec.Struct):
    """A visitor whose tab is ready, and the ``job`` whose units it got last.

    ``subnet`` is empty unless its address is public.
    """

    subnet: str
    memory_bytes: int
    download_bytes: int
    job: JobId | None = None


class Hold(msgspec.Struct):
    """A unit in a tab. Its claim is released at ``overdue_at``; a later answer still counts."""

    renew_at: Millis
    overdue_at: Millis
    claimed: bool = True


class Worker(msgspec.Struct):
    """One visitor in one job.

    Attributes:
        tried: The units that it was given. It gets none twice.
        unsigned: Its claims that wait for their frame.
        faults: How often the job failed in its tab, or was too slow there.
    """

    answers: Answers
    subnet: str
    outbox: Outbox = msgspec.field(default_factory=Outbox)
    held: dict[int, Hold] = {}
    tried: dict[int, bool] = {}
    unsigned: int = 0
    mean_ms: float | None = None
    faults: int = 0
    rests_until: Millis = Millis(0)


class GatewayContext(msgspec.Struct, frozen=True):
    """The node's view during one round.

    Attributes:
        visits: The ready visitors.
        is_idle: Whether one of them holds no unit of any job.
        present: Whether a peer is connected, or is this node.
        takes: Whether this node may claim in a shard now.
        has_room: Whether peers accept a further author in a shard.
        cap: The network's ``votes_a_subnet``.
    """

    me: PeerId
    incarnation: int
    now: Millis
    counts: Counts
    present: Callable[[PeerId], bool]
    sources: Callable[[], tuple[PeerId, ...]]
    visits: dict[PeerId, Visit]
    is_idle: Callable[[PeerId], bool]
    takes: Callable[[int], bool]
    has_room: Callable[[int], bool]
    cap: int


class JobVisitors(msgspec.Struct):
    """This node's visitors in one job.

    Attributes:
        asked: Whether the runtime was asked if the job suits tabs; ``suits`` and ``refusal`` are
            its answer.
        statements: The visitors' signed statements. ``told`` are the peers that have all of them.
        units: By unit, the visitors that hold or have answered it. ``outputs``: units by digest.
        wanted: Started units that may need a replica; ``True`` if that was checked since.
        changed: By visitor, its units that changed since its last step.
        active: The visitors that hold a unit or have something to do later.
        unflushed: Those with entries to sign at ``flush_at``.
        exhausted: Whether the scan from ``cursor`` has found no new unit since the last sweep.
        usual_ms: The moving average of all visitors' time for a unit.
    """

    asked: bool = False
    suits: bool = False
    refusal: str = ""
    statements: list[Sealed] = []
    told: dict[PeerId, bool] = {}
    workers: dict[PeerId, Worker] = {}
    units: dict[int, list[PeerId]] = {}
    outputs: dict[Digest, list[int]] = {}
    wanted: dict[int, bool] = {}
    changed: dict[PeerId, list[int]] = {}
    active: dict[PeerId, bool] = {}
    unflushed: dict[PeerId, bool] = {}
    cursor: int = 0
    exhausted: bool = False
    usual_ms: float | None = None
    sweep_at: Millis | None = None
    flush_at: Millis | None = None

    # ---- news --------------------------------------------------------------------------------

    def touch(self, numbers: Iterable[int]) -> None:
        """Note that these units have changed."""
        for number in numbers:
            self.wanted[number] = False
            for peer in self.units.get(number, ()):
                self.changed.setdefault(peer, []).append(number)

    def executed(
        self, peer: PeerId, number: int, digest: Digest, length: int, wall_ms: int
    ) -> None:
        """Queue a durably stored output for commitment."""
        worker = self.workers[peer]
        if worker.held.pop(number, None) is None:
            return
        worker.mean_ms = _average(worker.mean_ms, wall_ms)
        # One slow or lying tab must not make the others wait for ever longer.
        self.usual_ms = _average(self.usual_ms, min(wall_ms, 2 * (self.usual_ms or wall_ms) + 1))
        worker.answers.add(number, digest, length)
        self.outputs.setdefault(digest, []).append(number)
        self.changed.setdefault(peer, [])

    def failed(
        self, settlement: Settlement, peer: PeerId, number: int, kind: str, now: Millis
    ) -> None:
        """Release a unit that has no output. A tab never reports a failure of the job."""
        worker = self.workers[peer]
        worker.answers.lost(number)
        worker.faults += {"unsuited": FAULTS_MAX, "wall": 1}.get(kind, 0)
        worker.rests_until = Millis(now + REST_MS)
        hold = worker.held.pop(number, None)
        if hold is not None and hold.claimed:
            self.write(settlement, peer, [Release((number,))])
        if hold is not None and kind != "wall":  # the same visitor may be back after a reload
            del worker.tried[number]
        if peer in self.units[number]:
            self.units[number].remove(peer)
        self.wanted[number] = False
        self.changed.setdefault(peer, [])

    def written(
        self,
        settlement: Settlement,
        peer: PeerId,
        frame: FrameHash,
        entries: tuple[Entry, ...],
        now: Millis,
    ) -> None:
        """Note a signed frame of a visitor. After a restart, only its outputs are remembered."""
        worker = self.workers.get(peer)
        if worker is not None:
            worker.answers.written(settlement, frame, entries, now)
            self.changed.setdefault(peer, [])
            return
        for entry in entries:
            for item in entry.items if isinstance(entry, Reveal) else ():
                self.outputs.setdefault(item.digest, []).append(item.unit)

    def write(self, settlement: Settlement, peer: PeerId, entries: list[Entry]) -> None:
        """Queue entries for a visitor's next frame."""
        if entries:
            self.workers[peer].outbox.add(settlement, entries, 0, Millis(0))
            self.unflushed[peer] = True

    # ---- a round -----------------------------------------------------------------------------

    def advance(self, settlement: Settlement, context: GatewayContext) -> list[Effect]:
        """Take the next step for the visitors with news, and for all of them at each sweep."""
        now, changed = context.now, self.changed
        self.changed = {}
        sweeps = self.sweep_at is None or self.sweep_at <= now
        if sweeps:
            self.exhausted = False
            changed = {**{peer: [] for peer in self.active}, **changed}
        effects: list[Effect] = []
        for peer, numbers in changed.items():
            effects += self._answer(settlement, peer, numbers, context)
            self._keep_claims(settlement, peer, now)
        visits = context.visits
        hungry = {p: True for p in changed if p in visits and visits[p].job == settlement.job}
        if sweeps:
            if len(self.wanted) > 4 * SCAN_UNITS:
                self.wanted = {number: True for number, checked in self.wanted.items() if checked}
            if idle := list(filter(context.is_idle, visits)):
                hungry = dict.fromkeys(idle, True) | hungry
                for number in islice(settlement.begun, 4 * SCAN_UNITS):  # claims lapse silently
                    self.wanted.setdefault(number, False)
        effects += self._hand_out(settlement, list(hungry), context)
        for peer in changed:
            worker, answers = self.workers[peer], self.workers[peer].answers
            if worker.held or answers.batches or answers.compare_at:
                self.active[peer] = True
            else:
                self.active.pop(peer, None)
        if sweeps:
            self.sweep_at = Millis(now + SWEEP_MS) if self.active or context.visits else None
        if self.unflushed and self.flush_at is None:
            terms = settlement.manifest
            longest = min(FLUSH_MAX_MS, terms.trust.window_ms // 5, terms.lease_ms // 20)
            self.flush_at = Millis(now + max(FLUSH_MS, min(longest, FRAME_MS * len(self.active))))
        if self.flush_at is not None and self.flush_at <= now:
            effects += self.flush(settlement, context.incarnation)
        return effects

    def flush(self, settlement: Settlement, incarnation: int) -> list[Effect]:
        """Sign the queued entries of all visitors."""
        effects: list[Effect] = []
        for peer in self.unflushed:
            worker = self.workers[peer]
            worker.unsigned = 0
            network = settlement.manifest.network
            effects += worker.outbox.flush(network, settlement.job, peer, incarnation)
        self.unflushed, self.flush_at = {}, None
        return effects

    def release_all(self, settlement: Settlement) -> None:
        """Release every claim and reveal every commitment, because the gateway leaves the job."""
        for peer in self.active:
            worker = self.workers[peer]
            claimed = tuple(number for number, hold in worker.held.items() if hold.claimed)
            self.write(settlement, peer, [Release(claimed)] if claimed else [])
            self.write(settlement, peer, worker.answers.leave(settlement))
            for hold in worker.held.values():
                hold.claimed = False

    def shut(self) -> None:
        """Forget the units in tabs, since the runtime has dropped the job."""
        self.asked = self.suits = False
        for peer in self.active:
            for number in self.workers[peer].held:
                self.units[number].remove(peer)
            self.workers[peer].held.clear()

    def _answer(
        self, settlement: Settlement, peer: PeerId, numbers: list[int], context: GatewayContext
    ) -> list[Effect]:
        """Commit, reveal and compare for one visitor."""
        answers, now, counts = self.workers[peer].answers, context.now, context.counts
        for batch in answers.batches:
            batch.looked = batch.looked and batch.units.isdisjoint(numbers)
        self.write(settlement, peer, answers.reveal(settlement, now, counts))
        numbers = sorted({*numbers, *answers.due(now)})
        asked = answers.examine(settlement, numbers, now, counts, context.present)
        if any(type(one) is not Compare for one in asked):
            # Others' commitments are not opened here. A false one costs a further commitment.
            for key in reversed(answers.opened):
                if answers.opened[key]:
                    break
                answers.opened[key] = True
            asked += answers.examine(settlement, numbers, now, counts, context.present)
        asked += answers.commit(settlement)
        return [
            ForVisitor(peer, one) for one in asked if isinstance(one, Compare | MakeCommitments)
        ]

    def _keep_claims(self, settlement: Settlement, peer: PeerId, now: Millis) -> None:
        """Renew a visitor's claims, and release those that take too long."""
        for number, hold in self.workers[peer].held.items():
            if hold.claimed and hold.overdue_at <= now:
                hold.claimed, self.wanted[number] = False, False
                self.write(settlement, peer, [Release((number,))])
            elif hold.claimed and hold.renew_at <= now:
                hold.renew_at = Millis(now + settlement.manifest.lease_ms // 2)
                self.write(settlement, peer, [Claim((number,))])

    # ---- claims ------------------------------------------------------------------------------

    def _hand_out(
        self, settlement: Settlement, peers: list[PeerId], context: GatewayContext
    ) -> list[Effect]:
        """Give these visitors units in turn, so that each gets one before any gets two."""
        effects: list[Effect] = []
        while peers:
            fed = []
            for peer in peers:
                if self.exhausted and not self.wanted:
                    return effects
                if not self._has_room(settlement, peer, context):
                    continue
                number = self._started_unit(settlement, peer, context)
                if number is None and not self.exhausted:
                    number = self._new_unit(settlement, peer, context)
                    self.exhausted = number is None
                if number is not None:
                    effects += self._claim(settlement, peer, number, context)
                    fed.append(peer)
            peers = fed
        return effects

    def _has_room(self, settlement: Settlement, peer: PeerId, context: GatewayContext) -> bool:
        visit, terms, now = context.visits[peer], settlement.manifest, context.now
        fits = terms.limits.memory_bytes <= visit.memory_bytes
        if not (fits and terms.model_bytes <= visit.download_bytes and context.counts(peer)):
            return False
        worker = self.workers.get(peer)
        if worker is None:
            return True
        most = max(2, min(HELD_MAX, int(HOLD_MS / (worker.mean_ms or HOLD_MS))))
        if len(worker.held) >= most or worker.faults >= FAULTS_MAX or now < worker.rests_until:
            return False
        allowed = settlement.leases.room(peer, now, settlement.in_debt(peer, now))
        return allowed > worker.unsigned and all(hold.claimed for hold in worker.held.values())

    def _started_unit(
        self, settlement: Settlement, peer: PeerId, context: GatewayContext
    ) -> int | None:
        found, needless = None, []
        tried = self.workers[peer].tried if peer in self.workers else {}
        for number, checked in self.wanted.items():
            if checked and number in tried:
                continue
            if not self._needs_replica(settlement, number, context):
                needless.append(number)
                continue
            self.wanted[number] = True
            if self._may_take(settlement, peer, number, context):
                found = number
                break
        for number in needless:
            del self.wanted[number]
        return found

    def _new_unit(
        self, settlement: Settlement, peer: PeerId, context: GatewayContext
    ) -> int | None:
        total, units = settlement.manifest.units, settlement.units
        if len(self.wanted) >= SCAN_UNITS or settlement.count("open") == 0:
            return None
        for _ in range(min(total, SCAN_UNITS)):
            number, self.cursor = self.cursor, (self.cursor + 1) % total
            if (
                number not in settlement.begun
                and (number not in units or units[number].state == "open")
                and self._needs_replica(settlement, number, context)
                and self._may_take(settlement, peer, number, context)
            ):
                return number
        return None

    def _needs_replica(self, settlement: Settlement, number: int, context: GatewayContext) -> bool:
        unit = settlement.units.get(number)
        if (unit is not None and unit.final) or not context.takes(settlement.shard(number)):
            return False
        flying = set(settlement.flying(number, context.now, context.counts))
        for peer in filter(context.counts, self.units.get(number, ())):
            # What the gateway knows of its own visitors is ahead of their frames.
            hold = self.workers[peer].held.get(number)
            if hold is not None and not hold.claimed:
                flying.discard(peer)
            elif unit is None or peer not in unit.commits:
                flying.add(peer)
        return settlement.missing(number, sorted(flying), context.now) > 0

    def _may_take(
        self, settlement: Settlement, peer: PeerId, number: int, context: GatewayContext
    ) -> bool:
        worker, now = self.workers.get(peer), context.now
        if worker is not None and number in worker.tried:
            return False
        if worker is None and not context.has_room(settlement.shard(number)):
            return False
        others = (self.workers[one].subnet for one in self.units.get(number, ()))
        if crowded(context.visits[peer].subnet, others, context.cap):
            return False
        return now >= settlement.everybody_at or settlement.eligible_at(number, peer, now) <= now

    def _claim(
        self, settlement: Settlement, peer: PeerId, number: int, context: GatewayContext
    ) -> list[Effect]:
        terms, now = settlement.manifest, context.now
        effects: list[Effect] = []
        if peer not in self.workers:
            self.workers[peer] = Worker(Answers(peer), context.visits[peer].subnet)
            effects.append(Sign(Visitor(terms.network, settlement.job, peer, context.me)))
        worker = self.workers[peer]
        patience = FIRST_PATIENCE_MS if worker.mean_ms is None else PATIENCE_MS
        usual = int(PATIENCE_TIMES * (self.usual_ms or 0) * (1 + len(worker.held)))
        longest = settlement.leases.hold_ms - FLUSH_MAX_MS  # it must not lapse
        overdue_at = now + min(longest, max(patience, usual))
        worker.held[number] = Hold(Millis(now + terms.lease_ms // 2), Millis(overdue_at))
        worker.tried[number] = self.active[peer] = True
        worker.unsigned += 1
        context.visits[peer].job = settlement.job
        self.units.setdefault(number, []).append(peer)
        self.wanted[number] = False
        self.write(settlement, peer, [Claim((number,))])
        return [*effects, ForVisitor(peer, Execute(settlement.job, number, context.sources()))]


def _average(mean: float | None, value: float) -> float:
    return max(1.0, value if mean is None else 0.8 * mean + 0.2 * value)
