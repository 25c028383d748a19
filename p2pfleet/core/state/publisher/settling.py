"""The path of a screened result through the sample to the ledger, and the tally behind the bound.

A drawn result is judged as it stood at the draw, from bytes that are already here. Whatever its
voters do afterwards, the verdict counts.
"""

from collections.abc import Callable, Iterable, Mapping

import msgspec

from p2pfleet.core.effects import Effect, ReputationUpdate, SaveAudits, SaveUnits
from p2pfleet.core.model.audit import AuditTally, RowTally, SamplingHistory
from p2pfleet.core.model.ids import Digest, JobId, PeerId
from p2pfleet.core.model.job import Confidence, RunOptions
from p2pfleet.core.model.rows import NO_ROWS, RowLayout
from p2pfleet.core.rules import audit as plan
from p2pfleet.core.rules import certificate as rule
from p2pfleet.core.rules import terms
from p2pfleet.core.state.publisher.context import Context
from p2pfleet.core.state.publisher.items import Output
from p2pfleet.core.state.publisher.lots import Lots
from p2pfleet.core.state.publisher.outputs import Key
from p2pfleet.core.state.voting import ballots
from p2pfleet.core.state.voting.settlement import Settlement

PENDING_MAX = 128

Checks = Callable[[PeerId], int]


class SpareVotes(msgspec.Struct):
    """Checks for votes that a settled result did not need (``protocol/reputation.md``).

    The first lot settles before there are records, so its votes are weighed once more. A task
    in which volunteers earn trust gives no such checks, or keys could vouch for each other.

    Attributes:
        pending: By unit of the last lot, votes that may become spare as records grow.
    """

    pending: dict[int, rule.Candidate] = {}

    def weigh(
        self, settlement: Settlement, lot: dict[int, rule.Candidate], checks: Checks
    ) -> list[ReputationUpdate]:
        """Return the reputation updates for settling ``lot``, given the current ``checks``."""
        updates = [
            update
            for number, winner in self.pending.items()
            for update in _updates(settlement, number, winner, checks)
            if update.kind == "confirmed"
        ]
        self.pending = {}
        room = PENDING_MAX if isinstance(settlement.manifest.stop, Confidence) else 0
        for number, winner in lot.items():
            more = _updates(settlement, number, winner, checks)
            updates += more
            needed = any(update.kind == "matched" for update in more)
            if needed and len(more) > 2 and len(self.pending) < room:
                self.pending[number] = winner
        return updates


def _updates(
    settlement: Settlement, number: int, winner: rule.Candidate, checks: Checks
) -> list[ReputationUpdate]:
    if settlement.gate.trusted is not None and terms.trusted_checks(settlement.manifest.stop):
        return [ReputationUpdate(number, ballot.peer, "matched") for ballot in winner.votes]
    updates = []
    for ballot in winner.votes:
        others = [checks(each.peer) for each in winner.votes if each is not ballot]
        spare = rule.holds(settlement.manifest.stop, others, winner.others, settlement.trusting)
        updates.append(ReputationUpdate(number, ballot.peer, "confirmed" if spare else "matched"))
    return updates


NO_VERDICT = ("unable", "unavailable", "lost")


class Settling(msgspec.Struct):
    """The audit sample of one job.

    - ``listed``: the output of each unit that waits in ``lots``.
    - ``drawn``: the output that each drawn unit had at the draw, until its verdict.
    - ``overturned``: the last output of each unsettled unit that is counted in ``tally.wrong``.
    - ``saved``: the tally as the store has it.
    - ``follows``: the job before this one in a series, until it ends; nothing is drawn till then.
    - ``relaxes``: how many doublings of that job's rate this one does not take over.
    - ``wall_ms``: the wall clock in the latest round.
    """

    sampling_secret: bytes
    lots: Lots
    listed: dict[int, Digest] = {}
    drawn: dict[int, Digest] = {}
    overturned: dict[int, Digest] = {}
    spare: SpareVotes = msgspec.field(default_factory=SpareVotes)
    tally: AuditTally = AuditTally()
    saved: AuditTally = AuditTally()
    layout: RowLayout = NO_ROWS
    follows: JobId | None = None
    relaxes: int = 0
    wall_ms: int = 1

    def restore(self, tally: AuditTally) -> None:
        """Continue from the tally that was saved before a restart."""
        self.tally = self.saved = tally
        self.lots.level, self.lots.ratchet = tally.level, bool(tally.ratchet)

    def keep_rate(self) -> None:
        """Never lower a raised sampling rate, so that findings do not widen the bound."""
        self.lots.ratchet = True
        self.tally = msgspec.structs.replace(self.tally, ratchet=1)

    def take_over(self, earlier: AuditTally) -> None:
        """Start sampling at the rate at which the job before it in a series has ended."""
        self.follows = None
        self.lots.level = max(self.lots.level, earlier.level - self.relaxes)
        if earlier.history is not None:
            self._record(earlier.history)

    def _record(self, more: SamplingHistory) -> None:
        """Add to the history, unless a release that kept none has begun the sample."""
        tally = self.tally
        if tally.history is not None or not (tally.covered or tally.findings):
            history = SamplingHistory.merged([tally.history or more, more])
            self.tally = msgspec.structs.replace(tally, history=history)
            self._keep_raised()

    def _keep_raised(self) -> None:
        """After a finding, sample at the rate that keeps the bound near the clean one."""
        lots, history = self.lots, self.tally.history
        if history is not None and history.found_ms and lots.audit_ppm and not lots.ratchet:
            lots.level = max(lots.level, plan.least_level(lots.audit_ppm, history.block_before))

    def learn(self, settlement: Settlement, options: RunOptions) -> None:
        """Count items from now on, if the table has batches. A recovered job learns that late."""
        if options.batch and not self.lots.options.batch:
            self._recount(settlement, options.items, options)

    def learn_rows(self, settlement: Settlement, layout: RowLayout, batch: int) -> None:
        """Check shapes by ``layout``, and count its rows if it has any."""
        counts, step = layout.counts, batch or 1
        lengths = {len(each) for each in (counts, layout.lengths) if each}
        if any(-(-items // step) != settlement.manifest.units for items in lengths):
            return  # the note that held it is damaged
        self.layout, total = layout, sum(counts)
        if total > len(counts):
            sizes = tuple(sum(counts[at : at + step]) for at in range(0, len(counts), step))
            self._recount(settlement, total, RunOptions(batch, len(counts) if batch else 0), sizes)
        if counts and self.tally.rows is None:
            self.tally = msgspec.structs.replace(self.tally, rows=RowTally(total))

    def _recount(
        self, settlement: Settlement, results: int, options: RunOptions, sizes: tuple[int, ...] = ()
    ) -> None:
        old = self.lots
        self.lots = Lots(
            old.audit_ppm, results, options, level=old.level, ratchet=old.ratchet, sizes=sizes
        )
        settlement.touched.update(dict.fromkeys(self.listed, True))
        self.listed = {}

    def layout_of(self, number: int) -> RowLayout:
        """Return the layout of a unit's items."""
        return self.layout.part(self.lots.options.items_of(number))

    def executed_with(self, number: int, places: Iterable[int]) -> tuple[int, ...]:
        """Return the results of a unit that an audit of these ``places`` in it executes."""
        return self.layout_of(number).executed_with(places) if self.lots.sizes else tuple(places)

    def add(self, number: int, digest: Digest, checkable: bool) -> None:
        """Queue a screened output for its lot, unless it is queued."""
        if number not in self.listed:
            self.listed[number] = digest
            self.lots.add(number, checkable)

    def remove(self, number: int) -> None:
        """Take a unit out of its lot."""
        if self.listed.pop(number, None) is not None:
            self.lots.remove(number)

    def draw(self, settlement: Settlement, last: bool) -> int | None:
        """Return the next unit to audit, if a block is complete or is the ``last``."""
        number = self.lots.draw(self.sampling_secret + settlement.job, last)
        if number is not None:
            self.drawn[number] = self.listed[number]
        return number

    def judge(self, settlement: Settlement, number: int, verdict: str) -> None:
        """Pass or reject the block of a drawn unit. Only the verdict ``same`` passes it."""
        digest = self.drawn.pop(number)
        if verdict in NO_VERDICT:
            self.count(skipped=self.lots.skip(number))
        elif verdict == "same":
            self.lots.accept(number)
            if not self.lots.in_parts:
                self.listed.pop(number, None)
        else:
            if self.lots.reject(number):
                self._record(SamplingHistory(found_ms=self.wall_ms))
                self.count(findings=1)
            self.overturn(settlement, number, digest)

    def overturn(self, settlement: Settlement, number: int, digest: Digest) -> None:
        """Count a certified output that turned out to be wrong, once."""
        self.remove(number)
        if self.overturned.get(number) != digest:
            self.overturned[number] = digest
            self.count(wrong=1)
            # The same cheat may have other keys, none of which has passed a check.
            settlement.touched.update(dict.fromkeys(self.listed, True))

    def take_lot(
        self,
        settlement: Settlement,
        context: Context,
        last: bool,
        outputs: Mapping[int, Output],
        opening: Iterable[Key],
    ) -> tuple[list[int], list[ReputationUpdate]]:
        """Count a lot that is full or the ``last``; return its units and reputation updates.

        A unit with a late commitment among those ``opening`` stays for the next lot.
        """
        level, lot = self.lots.level, self.lots.take(last)
        self._keep_raised()
        for number in sorted({n for n, _, _ in opening if n in lot}) if lot else ():
            self.lots.keep(number, lot.pop(number))
        if not lot:
            return [], []
        if any(lot.values()):
            block = plan.block_units(self.lots.audit_ppm, level)
            self._record((self.tally.history or SamplingHistory()).with_lot(block, self.wall_ms))
        winners = {}
        for number in lot:
            del self.listed[number]
            output = outputs[number]
            self._count_sampled(number, output, covered=lot[number])
            if output.credited:
                continue  # another update would replace the check that its voters have earned
            counted = ballots.counted(settlement, number, context.now, context.counts)
            winners[number] = rule.candidate(output.digest, counted)
        return list(lot), self.spare.weigh(settlement, winners, context.checks)

    def _count_sampled(self, number: int, output: Output, covered: bool) -> None:
        """Count a unit of a lot: its results that were executed, and the others if ``covered``."""
        spans = self._rows_of(number, output)
        passed = [len(output.passed.intersection(span)) for span in spans if output.passed]
        if self.lots.sizes:
            checked = sum(count == len(span) for count, span in zip(passed, spans, strict=False))
        else:
            checked = len(output.passed.difference(output.failed or ()))
        others = max(0, self._answered(number, output) - checked)
        self.count(executed=checked, checked=checked, covered=others if covered else 0)
        self._count_rows(spans, sum(passed), covered)

    def was_certified(self, settlement: Settlement, number: int) -> bool:
        """Whether votes alone have decided a unit, rightly or wrongly."""
        unit, stop = settlement.units[number], settlement.manifest.stop
        voted = rule.holds(stop, unit.votes_for, unit.votes_against, settlement.trusting)
        return number in self.overturned or (bool(unit.votes_for) and voted)

    def count_executed(self, number: int, output: Output | None, own: bool = False) -> None:
        """Count a unit that was executed here; as ``own`` if it was not merely checked.

        ``output`` is needed of a batch only.
        """
        answered, spans = self._answered(number, output), self._rows_of(number, output)
        self.count(executed=answered, own=answered if own else 0)
        rows = sum(map(len, spans))
        self._count_rows(spans, rows, covered=False)
        if spans:
            self._add_rows(own=rows if own else 0)

    def _count_rows(self, spans: list[range], executed: int, covered: bool) -> None:
        if spans:
            rows = sum(map(len, spans))
            others = rows - executed if covered else 0
            self._add_rows(items=len(spans), settled=rows, executed=executed, covered=others)

    def _add_rows(self, **more: int) -> None:
        rows = self.tally.rows
        assert rows is not None
        sums = {name: getattr(rows, name) + count for name, count in more.items()}
        self.tally = msgspec.structs.replace(self.tally, rows=msgspec.structs.replace(rows, **sums))

    def _answered(self, number: int, output: Output | None) -> int:
        """Return how many items of a screened output are known to have a result."""
        if not self.lots.options.batch:
            return 1
        if output is None or output.failed is None:
            return 0
        return len(self.lots.options.items_of(number)) - len(output.failed)

    def _rows_of(self, number: int, output: Output | None) -> list[range]:
        """Return the rows of those items; nothing in a job that does not count rows."""
        if not (self.layout.counts and self._answered(number, output)):
            return []
        failed = set(() if output is None else output.failed or ())
        return [span for n, span in enumerate(self.layout_of(number).spans()) if n not in failed]

    def settle(self, settlement: Settlement, numbers: Iterable[int]) -> Effect:
        """Make these units final."""
        rows = []
        for number in numbers:
            self.overturned.pop(number, None)
            self.remove(number)
            if settlement.gateways and _of_one_gateway(settlement, number):
                self._count_unit("one_gateway", number)
            if settlement.blocks and settlement.rests_on_one_block(number):
                self._count_unit("one_block", number)
            rows.append(settlement.settle(number))
        return SaveUnits(settlement.job, tuple(rows))

    def _count_unit(self, name: str, number: int) -> None:
        """Add a unit's items and its rows to the count ``name``."""
        self.count(**{name: len(self.lots.options.items_of(number))})
        if self.layout.counts:
            self._add_rows(**{name: self.lots.size(number)})

    def count(self, **more: int) -> None:
        """Add to the counts of the tally."""
        # A crash between a verdict and its Audit entry has a unit counted twice.
        most = len(self.layout.counts) or self.lots.units
        sums = {name: min(most, getattr(self.tally, name) + count) for name, count in more.items()}
        self.tally = msgspec.structs.replace(self.tally, **sums)

    def save(self, settlement: Settlement) -> list[Effect]:
        """Store the tally if it has changed."""
        if self.tally.level != self.lots.level:
            self.tally = msgspec.structs.replace(self.tally, level=self.lots.level)
        if self.tally == self.saved:
            return []
        self.saved = self.tally
        return [SaveAudits(settlement.job, self.tally)]


def _of_one_gateway(settlement: Settlement, number: int) -> bool:
    """Whether a unit's certificate rests on several votes that one node could have cast alone."""
    unit = settlement.units[number]
    voted = unit.certificate is not None and unit.certificate.audit is None
    return voted and len(unit.voters_for) > 1 and len(settlement.nodes_of(unit.voters_for)) == 1
