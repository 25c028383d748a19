"""A gateway's side of one job: keep claims and vote under the keys of its visitors.

A visitor's tab only computes (``protocol/tabs.md``). All visitors share the gateway's view of the
job, so an event costs the same for one visitor as for hundreds. The runtime answers each
``Execute`` with exactly one event, also when the tab has gone. ``hand_out`` chooses the units.
"""

from collections.abc import Callable, Iterable
from itertools import islice

import msgspec

from p2pfleet.core.effects import Compare, Effect, ForVisitor, MakeCommitments
from p2pfleet.core.model.ids import Digest, FrameHash, JobId, Millis, PeerId
from p2pfleet.core.rules.claims import renewal_at
from p2pfleet.core.state.job.other_voters import OtherVoters
from p2pfleet.core.state.job.outbox import Outbox, bounded_flush_ms
from p2pfleet.core.state.volunteer.answers import Answers
from p2pfleet.core.state.voting.settlement import Counts, Settlement
from p2pfleet.core.wire.messages import Claim, Entry, Release, Reveal, Sealed

SWEEP_MS = 100
FRAME_MS = 4
"""With many visitors, their frames leave about this far apart on average."""
FIRST_PATIENCE_MS, PATIENCE_MS, PATIENCE_TIMES = 15_000, 5_000, 3
"""A claim is released after so many times the usual duration, so that others take the unit."""
SHORT_PATIENCE_MS = 2_000
"""Replaces ``FIRST_PATIENCE_MS`` while a visitor that has answered is without work."""
PROBATION_MAX = 16
"""Each lapse doubles the answers that end a visitor's probation, up to so many."""
SCAN_UNITS = 2_048
"""Also how many started units may wait for a partner before no new one is started."""
REST_MS = 1_000
FAULTS_MAX = 2


class Visit(msgspec.Struct):
    """A visitor whose tab is ready, and the ``job`` whose units it got last.

    ``subnet`` is its address ``block`` if that is public, and otherwise empty.
    """

    block: str
    subnet: str
    memory_bytes: int
    download_bytes: int
    job: JobId | None = None


class Hold(msgspec.Struct):
    """A unit in a tab. Its claim is released at ``overdue_at``; a later answer still counts.

    ``overdue_at`` is ``None`` after that, and for a unit that was given without a claim.
    """

    since: Millis
    renew_at: Millis
    overdue_at: Millis | None
    claimed: bool


class Worker(msgspec.Struct):
    """One visitor in one job.

    Attributes:
        introduced: Whether its statement is signed, as it is before its first unit.
        tried: The units that it was given. It gets none twice.
        unsigned: Its claims that wait for their frame.
        read: The units that it has seen, of which it has ``answered`` some.
        faults: How often the job failed in its tab, or was too slow there.
        lapses: Its claims that ended without an answer, or were overdue.
        probation: How many answers it must give before units are claimed for it in advance.
    """

    answers: Answers
    block: str
    subnet: str
    introduced: bool = False
    outbox: Outbox = msgspec.field(default_factory=Outbox)
    held: dict[int, Hold] = {}
    tried: dict[int, bool] = {}
    unsigned: int = 0
    mean_ms: float | None = None
    read: int = 0
    answered: int = 0
    faults: int = 0
    lapses: int = 0
    probation: int = 0
    rests_until: Millis = Millis(0)


class GatewayContext(msgspec.Struct, frozen=True):
    """The node's view during one round.

    Attributes:
        visits: The ready visitors.
        is_idle: Whether one of them holds no unit of any job.
        present: Whether a peer's outputs can be fetched: it is connected, or is this node. A host
            also has those of voters that have gone.
        takes: Whether this node may claim in a shard now.
        authors: How many authors a shard has.
        volunteers: Returns the connected volunteers that count, and this node if it computes.
        serves: Whether a ready visitor may have units of this publisher now.
        has_lied: Whether a lie to this publisher is remembered for a block.
        label: A block's name for other nodes.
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
    authors: Callable[[int], int]
    volunteers: Callable[[], Iterable[PeerId]]
    serves: Callable[[PeerId], bool]
    has_lied: Callable[[str], bool]
    label: Callable[[str], bytes]
    cap: int


class JobVisitors(msgspec.Struct):
    """This node's visitors in one job.

    Attributes:
        asked: Whether the runtime was asked if the job suits tabs; ``suits`` and ``refusal`` are
            its last answer. It answers again by itself after a passing failure.
        statements: The visitors' signed statements. ``told`` are the peers that have all of them.
        labels: Those that also label a visitor's block, for the publisher.
        units: By unit, the visitors that hold or have answered it. ``outputs``: units by digest.
        wanted: Started units that may need a replica; ``True`` if that was checked since.
        changed: By visitor, its units that changed since its last step.
        active: The visitors that hold a unit or have something to do later.
        unflushed: Those with entries to sign at ``flush_at``.
        exhausted: Whether the scan from ``cursor`` has found no new unit since the last sweep.
        usual_ms: The moving average of all visitors' time for a unit.
        unclaimed: Answers given on probation, as (visitor, unit, digest, length).
        lapsed: The blocks in which a claim has lapsed.
        authors: By block, how many visitors are introduced; ``introduced`` is the sum.
        earlier: By unit, the labels of the blocks of those that voted before a restart.
        labelled: The blocks of those labels, as far as their visitors have returned.
        able: By block, the visitors that can be expected to vote. A cache until the next sweep.
        waiting: Until when a block takes no started unit, because all were for other blocks.
    """

    asked: bool = False
    suits: bool = False
    refusal: str = ""
    statements: list[Sealed] = []
    labels: list[Sealed] = []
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
    unclaimed: list[tuple[PeerId, int, Digest, int]] = []
    lapsed: dict[str, bool] = {}
    authors: dict[str, int] = {}
    introduced: int = 0
    earlier: dict[int, dict[PeerId, bytes]] = {}
    labelled: dict[bytes, str] = {}
    able: dict[str, list[PeerId]] | None = None
    waiting: dict[str, Millis] = {}
    others: OtherVoters = msgspec.field(default_factory=OtherVoters)

    def on_probation(self, peer: PeerId) -> bool:
        """Whether a visitor's claim has lapsed lately, or it is new and anybody's has."""
        worker = self.workers.get(peer)
        if worker is None or worker.mean_ms is None:
            return bool(self.lapsed)
        return worker.probation > 0

    def is_expected(self, peer: PeerId) -> bool:
        """Whether others may wait for a visitor's votes."""
        worker = self.workers.get(peer)
        if worker is not None and any(hold.overdue_at for hold in worker.held.values()):
            return not worker.probation
        return not self.on_probation(peer)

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
        worker.answered += 1
        worker.mean_ms = _average(worker.mean_ms, wall_ms)
        # One slow or lying tab must not make the others wait for ever longer.
        self.usual_ms = _average(self.usual_ms, min(wall_ms, 2 * (self.usual_ms or wall_ms) + 1))
        worker.probation = max(0, worker.probation - 1)
        if peer in self.units.get(number, ()):
            worker.answers.add(number, digest, length)
        else:
            self.unclaimed.append((peer, number, digest, length))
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
        worker.read -= hold is not None and not kind
        if hold is not None and hold.claimed:
            self.write(settlement, peer, [Release((number,))])
        if hold is not None and hold.overdue_at and kind:  # no kind: the input is unavailable
            self._lapse(worker)
        if hold is not None and kind != "wall":  # the same visitor may be back after a reload
            del worker.tried[number]
        if peer in self.units.get(number, ()):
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
        """Note a signed frame of a visitor. After a restart, only its votes are remembered."""
        worker = self.workers.get(peer)
        if worker is not None:
            worker.answers.written(settlement, frame, entries, now)
            self.changed.setdefault(peer, [])
            return
        for entry in entries:
            for item in entry.items if isinstance(entry, Reveal) else ():
                self.outputs.setdefault(item.digest, []).append(item.unit)
                if peer in settlement.blocks and not settlement.unit(item.unit).final:
                    label = settlement.blocks[peer].removeprefix(settlement.gateways[peer])
                    self.earlier.setdefault(item.unit, {})[peer] = label

    def write(self, settlement: Settlement, peer: PeerId, entries: list[Entry]) -> None:
        """Queue entries for a visitor's next frame."""
        if entries:
            self.workers[peer].outbox.add(settlement, entries, 0, Millis(0))
            self.unflushed[peer] = True

    # ---- a round -----------------------------------------------------------------------------

    def advance(
        self,
        settlement: Settlement,
        context: GatewayContext,
        hand_out: Callable[[Iterable[PeerId]], list[Effect]],
    ) -> list[Effect]:
        """Take the next step for the visitors with news, and for all of them at each sweep."""
        now, changed, visits = context.now, self.changed, context.visits
        self.changed = {}
        sweeps = self.sweep_at is None or self.sweep_at <= now
        idle = list(filter(context.is_idle, visits)) if sweeps else []
        if sweeps:
            self._sweep(settlement, context, bool(idle))
            changed = {**{peer: [] for peer in self.active}, **changed}
        hurried = any(p in self.workers and self.workers[p].mean_ms for p in idle)
        effects: list[Effect] = []
        for peer, numbers in changed.items():
            effects += self._answer(settlement, peer, numbers, context)
            self._keep_claims(settlement, peer, now, hurried)
        busy = (p for p in changed if p in visits and visits[p].job == settlement.job)
        effects += hand_out(dict.fromkeys([*idle, *busy]))
        for peer in changed:
            worker, answers = self.workers[peer], self.workers[peer].answers
            if worker.held or answers.batches or answers.compare_at:
                self.active[peer] = True
            else:
                self.active.pop(peer, None)
                if not (worker.introduced or peer in visits):
                    del self.workers[peer]
        if sweeps:
            self.sweep_at = Millis(now + SWEEP_MS) if self.active or context.visits else None
        if self.unflushed and self.flush_at is None:
            delay_ms = bounded_flush_ms(settlement.manifest, FRAME_MS * len(self.active))
            self.flush_at = Millis(now + delay_ms)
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
        self.refusal = ""
        for peer in self.active:
            for number in self.workers[peer].held:
                if peer in self.units.get(number, ()):
                    self.units[number].remove(peer)
            self.workers[peer].held.clear()

    def _sweep(self, settlement: Settlement, context: GatewayContext, anybody_idle: bool) -> None:
        """Drop what was cached since the last sweep, and look at the units and the peers again."""
        self.exhausted, self.able = False, None
        self.waiting = {block: at for block, at in self.waiting.items() if context.now < at}
        if len(self.wanted) > 4 * SCAN_UNITS:
            self.wanted = {number: True for number, checked in self.wanted.items() if checked}
        if anybody_idle:
            for number in islice(settlement.begun, 4 * SCAN_UNITS):  # claims lapse silently
                self.wanted.setdefault(number, False)
        if self.earlier:
            self.earlier = {n: on for n, on in self.earlier.items() if not settlement.unit(n).final}
            blocks = {visit.block for visit in context.visits.values()}
            for block in sorted(blocks.difference(self.labelled.values())):
                self.labelled[context.label(block)] = block

        def is_other(peer: PeerId) -> bool:
            return settlement.gateways.get(peer) != context.me and context.counts(peer)

        self.others.look(settlement, is_other, context.now)

    def _lapse(self, worker: Worker) -> None:
        worker.probation = min(PROBATION_MAX, 2 ** min(worker.lapses, PROBATION_MAX))
        worker.lapses += 1
        self.lapsed[worker.block] = True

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

    def _keep_claims(
        self, settlement: Settlement, peer: PeerId, now: Millis, hurried: bool
    ) -> None:
        """Renew a visitor's claims, and release those that take too long."""
        worker = self.workers[peer]
        short_ms = max(SHORT_PATIENCE_MS, PATIENCE_TIMES * (self.usual_ms or 0))
        for number, hold in worker.held.items():
            if hold.overdue_at is not None and hold.overdue_at <= now:
                hold.overdue_at = None
                self._lapse(worker)
            early = hurried and worker.mean_ms is None and now - hold.since >= short_ms
            if hold.claimed and (early or hold.overdue_at is None):
                hold.claimed, self.wanted[number] = False, False
                self.write(settlement, peer, [Release((number,))])
            elif hold.claimed and hold.renew_at <= now:
                hold.renew_at = renewal_at(now, settlement.manifest.lease_ms, visitor=True)
                self.write(settlement, peer, [Claim((number,))])


def _average(mean: float | None, value: float) -> float:
    return max(1.0, value if mean is None else 0.8 * mean + 0.2 * value)
