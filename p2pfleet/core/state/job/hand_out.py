"""Assign the units of a job to visitors (``protocol/tabs.md``).

Address blocks take turns, and a unit goes to one visitor of a block while anybody else can vote on
it. A visitor on probation computes without a lease, so that no unit waits for it.
"""

from collections import deque
from collections.abc import Iterable
from functools import cached_property

from p2pfleet.core.effects import Effect, Execute, ForVisitor, Sign
from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.rules.claims import renewal_at, unanswered_max
from p2pfleet.core.rules.subnets import crowded
from p2pfleet.core.state.job.outbox import FLUSH_MAX_MS
from p2pfleet.core.state.job.visitors import (
    FAULTS_MAX,
    FIRST_PATIENCE_MS,
    PATIENCE_MS,
    PATIENCE_TIMES,
    SCAN_UNITS,
    GatewayContext,
    Hold,
    JobVisitors,
    Worker,
)
from p2pfleet.core.state.volunteer.answers import Answers
from p2pfleet.core.state.voting.settlement import Settlement
from p2pfleet.core.wire.messages import BlockVisitor, Claim, Read, Visitor

HOLD_MS, HELD_MAX = 1_000, 16
"""A visitor holds about this much work: two units at least, and ``HELD_MAX`` at most."""
AUTHORS_MAX = 700
"""Nodes ignore the frames of unconnected authors beyond 1,024 (``protocol/frames.md``)."""
AUTHORS_A_FREE_PLACE = 3
"""A block may have so many authors for each place that is left, so that it never takes all."""
SUSPECTS = "suspects"


def _is_fit(worker: Worker) -> bool:
    """Whether a visitor has neither failed too often, nor left too many units unanswered."""
    unanswered = worker.read - worker.answered
    return worker.faults < FAULTS_MAX and unanswered < unanswered_max(worker.answered)


class HandOut:
    """One round of handing out units.

    A **party** counts as one voter: an address block, or all blocks that have lied.
    """

    def __init__(
        self, visitors: JobVisitors, settlement: Settlement, context: GatewayContext
    ) -> None:
        self._visitors, self._settlement, self._context = visitors, settlement, context
        self._workers, self._now = visitors.workers, context.now
        self._effects: list[Effect] = []

    def claim_answers(self) -> list[Effect]:
        """Claim the units that were answered on probation, if they still need that vote."""
        visitors, self._effects = self._visitors, []
        answered, visitors.unclaimed = visitors.unclaimed, []
        for peer, number, digest, length in answered:
            worker = self._workers[peer]
            del worker.tried[number]
            wanted = self._context.counts(peer) and self._needs_replica(number)
            if wanted and self._may_claim(peer) and self._may_take(peer, number):
                worker.tried[number] = True
                self._claim(peer, number)
                worker.answers.add(number, digest, length)
        return self._effects

    def give(self, peers: Iterable[PeerId]) -> list[Effect]:
        """Give these visitors units: each block gets one before any gets two, and so its tabs."""
        visitors, self._effects = self._visitors, []
        blocks: dict[str, deque[PeerId]] = {}
        for peer in peers:
            blocks.setdefault(self._block(peer), deque()).append(peer)
        turns = deque(blocks[block] for block in sorted(blocks, key=visitors.lapsed.__contains__))
        while turns and (visitors.wanted or not visitors.exhausted):
            tabs = turns.popleft()
            while tabs and not self._feed(tabs[0]):
                tabs.popleft()
            if tabs:
                tabs.rotate(-1)
                turns.append(tabs)
        return self._effects

    def _feed(self, peer: PeerId) -> bool:
        if not self._has_room(peer):
            return False
        # On probation it takes a new unit if it can, because others will take the started ones.
        probation = self._visitors.on_probation(peer)
        for find in (self._started_unit, self._new_unit)[:: -1 if probation else 1]:
            if (number := find(peer)) is not None:
                self._execute(peer, number, claimed=not probation)
                return True
        return False

    # ---- visitors ----------------------------------------------------------------------------

    def _block(self, peer: PeerId) -> str:
        return (self._workers.get(peer) or self._context.visits[peer]).block

    def _suits(self, peer: PeerId) -> bool:
        """Whether a ready visitor can run this job, and may."""
        visit, terms = self._context.visits[peer], self._settlement.manifest
        worker = self._workers.get(peer)
        return (
            terms.limits.memory_bytes <= visit.memory_bytes
            and terms.model_bytes <= visit.download_bytes
            and (worker is None or _is_fit(worker))
            and self._context.counts(peer)
            and self._context.serves(peer)
            and self._has_place(peer, visit.block)
        )

    def _has_place(self, peer: PeerId, block: str) -> bool:
        """Whether a visitor is an author of the job, or its block may have a further one."""
        if peer in self._workers and self._workers[peer].introduced:
            return True
        visitors, shards = self._visitors, self._settlement.manifest.shards
        if shards == 1 and self._context.authors(0) >= AUTHORS_MAX:
            return False
        free = AUTHORS_MAX * shards - visitors.introduced
        return visitors.authors.get(block, 0) < AUTHORS_A_FREE_PLACE * free

    def _may_claim(self, peer: PeerId) -> bool:
        worker, room = self._workers[peer], self._settlement.room(peer, self._now)
        return room > worker.unsigned and self._has_place(peer, worker.block)

    def _has_room(self, peer: PeerId) -> bool:
        worker = self._workers.get(peer)
        if worker is None:
            return self._suits(peer)
        most = max(2, min(HELD_MAX, int(HOLD_MS / (worker.mean_ms or HOLD_MS))))
        if len(worker.held) >= most or self._now < worker.rests_until:
            return False
        if worker.held and self._visitors.on_probation(peer):
            return False
        claimed = all(hold.claimed for hold in worker.held.values())
        return claimed and self._suits(peer) and self._may_claim(peer)

    # ---- parties -----------------------------------------------------------------------------

    @cached_property
    def _able(self) -> dict[str, list[PeerId]]:
        """By block, the visitors that can be expected to vote; found anew after each sweep."""
        visitors = self._visitors
        if visitors.able is None:
            visitors.able = {}
            for peer, visit in self._context.visits.items():
                if self._suits(peer) and visitors.is_expected(peer):
                    visitors.able.setdefault(visit.block, []).append(peer)
        return visitors.able

    @cached_property
    def _suspects_are_few(self) -> bool:
        """If most blocks were excluded, a job's tolerance was more likely at fault than they."""
        return 2 * sum(map(self._context.has_lied, self._able)) <= len(self._able)

    def _party(self, block: str) -> str:
        return SUSPECTS if self._context.has_lied(block) and self._suspects_are_few else block

    def _blocks_on(self, number: int) -> list[str]:
        """Return the blocks whose visitors hold or have answered a unit, and count."""
        visitors, counts = self._visitors, self._context.counts
        found = [self._workers[p].block for p in visitors.units.get(number, ()) if counts(p)]
        labels = [label for p, label in visitors.earlier.get(number, {}).items() if counts(p)]
        return found + [visitors.labelled[one] for one in labels if one in visitors.labelled]

    def _is_for_others(self, block: str, number: int) -> bool:
        """Whether a block's party has a vote on a unit, and somebody else can cast the next."""
        blocks = self._blocks_on(number)
        taken = set(map(self._party, blocks))
        if self._party(block) not in taken:
            return False
        for other, peers in self._able.items():
            # Two suspect blocks are still better than one.
            free = self._party(other) not in taken or (block in blocks and other not in blocks)
            if other != block and any(self._may_answer(p, number, free) for p in peers):
                return True
        connected = self._context.volunteers
        return self._visitors.others.may_vote(self._settlement, number, connected(), self._now)

    def _may_answer(self, peer: PeerId, number: int, free: bool) -> bool:
        """Whether an able visitor is computing a unit, or is ``free`` to take it."""
        worker = self._workers.get(peer)
        if worker is not None and number in worker.tried:
            return number in worker.held
        return free and self._has_shard(peer, number)

    # ---- units -------------------------------------------------------------------------------

    def _started_unit(self, peer: PeerId) -> int | None:
        worker, wanted = self._workers.get(peer), self._visitors.wanted
        block, tried = self._block(peer), {} if worker is None else worker.tried
        if self._now < self._visitors.waiting.get(block, 0):
            return None
        found, needless, skipped, barred = None, [], [], False
        for number, checked in wanted.items():
            if checked and number in tried:
                skipped.append(number)
            elif checked and self._is_for_others(block, number):
                barred = True
            elif not self._needs_replica(number):
                needless.append(number)
            else:
                wanted[number] = True
                if self._may_take(peer, number):
                    found = number
                    break
                skipped.append(number)
        for number in needless:
            del wanted[number]
        if found is None and barred and all(self._is_for_others(block, n) for n in skipped):
            # A long search is not repeated for each tab of the block.
            self._visitors.waiting[block] = Millis(self._now + len(wanted) // 2)
        return found

    def _new_unit(self, peer: PeerId) -> int | None:
        visitors, settlement = self._visitors, self._settlement
        total, units = settlement.manifest.units, settlement.units
        if not visitors.exhausted and len(visitors.wanted) < SCAN_UNITS:
            for _ in range(min(total, SCAN_UNITS) if settlement.count("open") else 0):
                number, visitors.cursor = visitors.cursor, (visitors.cursor + 1) % total
                if (
                    number not in settlement.begun
                    and (number not in units or units[number].state == "open")
                    and self._needs_replica(number)
                    and self._may_take(peer, number)
                ):
                    return number
        visitors.exhausted = True
        return None

    def _needs_replica(self, number: int) -> bool:
        settlement, context = self._settlement, self._context
        unit = settlement.units.get(number)
        if (unit is not None and unit.final) or not context.takes(settlement.shard(number)):
            return False
        flying = set(settlement.flying(number, self._now, context.counts))
        for peer in filter(context.counts, self._visitors.units.get(number, ())):
            # What the gateway knows of its own visitors is ahead of their frames.
            hold = self._workers[peer].held.get(number)
            if hold is not None and not hold.claimed:
                flying.discard(peer)
            elif unit is None or peer not in unit.commits:
                flying.add(peer)
        return settlement.missing(number, sorted(flying), self._now) > 0

    def _may_take(self, peer: PeerId, number: int) -> bool:
        worker = self._workers.get(peer)
        if (worker is not None and number in worker.tried) or not self._has_shard(peer, number):
            return False
        origin = worker or self._context.visits[peer]
        others = (self._workers[one].subnet for one in self._visitors.units.get(number, ()))
        return (
            not crowded(origin.subnet, others, self._context.cap)
            and self._settlement.eligible(number, peer, self._now)
            and not self._is_for_others(origin.block, number)
        )

    def _has_shard(self, peer: PeerId, number: int) -> bool:
        if peer in self._workers and self._workers[peer].introduced:
            return True
        return self._context.authors(self._settlement.shard(number)) < AUTHORS_MAX

    def _execute(self, peer: PeerId, number: int, claimed: bool) -> None:
        visitors, settlement, now = self._visitors, self._settlement, self._now
        visit = self._context.visits[peer]
        if peer not in self._workers:
            self._workers[peer] = Worker(Answers(peer), visit.block, visit.subnet)
        worker = self._workers[peer]
        first = max(FIRST_PATIENCE_MS, settlement.manifest.lease_ms // 2)
        patience = first if worker.mean_ms is None else PATIENCE_MS
        usual = int(PATIENCE_TIMES * (visitors.usual_ms or 0) * (1 + len(worker.held)))
        longest = settlement.leases.hold_ms - FLUSH_MAX_MS  # it must not lapse
        worker.held[number] = Hold(
            since=now,
            renew_at=renewal_at(now, settlement.manifest.lease_ms, visitor=True),
            overdue_at=Millis(now + min(longest, max(patience, usual))) if claimed else None,
            claimed=claimed,
        )
        worker.tried[number] = visitors.active[peer] = True
        visit.job = settlement.job
        worker.read += 1
        self._introduce(peer)
        if claimed:
            self._claim(peer, number)
        else:
            visitors.write(settlement, peer, [Read((number,))])
            if number in visitors.wanted:  # the next visitor on probation takes another
                visitors.wanted[number] = visitors.wanted.pop(number)
        execute = Execute(settlement.job, number, self._context.sources())
        self._effects.append(ForVisitor(peer, execute))

    def _introduce(self, peer: PeerId) -> None:
        visitors, settlement, worker = self._visitors, self._settlement, self._workers[peer]
        if not worker.introduced:
            worker.introduced = True
            visitors.introduced += 1
            visitors.authors[worker.block] = visitors.authors.get(worker.block, 0) + 1
            fields = (settlement.manifest.network, settlement.job, peer, self._context.me)
            labelled = BlockVisitor(*fields, self._context.label(worker.block))
            self._effects += [Sign(labelled), Sign(Visitor(*fields))]  # a store keeps the first

    def _claim(self, peer: PeerId, number: int) -> None:
        visitors, settlement = self._visitors, self._settlement
        self._workers[peer].unsigned += 1
        visitors.units.setdefault(number, []).append(peer)
        visitors.wanted[number] = False
        visitors.write(settlement, peer, [Claim((number,))])
