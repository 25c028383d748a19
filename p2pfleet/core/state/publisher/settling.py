"""The path of a screened result through the sample to the ledger, and the tally behind the bound.

A drawn result is judged as it stood at the draw, from bytes that are already here. Whatever its
voters do afterwards, the verdict counts.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import msgspec

from p2pfleet.core.effects import Effect, ReputationUpdate, SaveAudits, SaveUnits
from p2pfleet.core.model.audit import AuditTally
from p2pfleet.core.model.ids import Digest
from p2pfleet.core.model.job import RunOptions
from p2pfleet.core.rules import certificate as rule
from p2pfleet.core.state.publisher.context import Context
from p2pfleet.core.state.publisher.items import Output
from p2pfleet.core.state.publisher.lots import Lots
from p2pfleet.core.state.publisher.outputs import Key
from p2pfleet.core.state.publisher.spare_votes import SpareVotes
from p2pfleet.core.state.voting import ballots
from p2pfleet.core.state.voting.settlement import Settlement

NO_VERDICT = ("unable", "unavailable", "lost")


class Settling(msgspec.Struct):
    """The audit sample of one job.

    - ``listed``: the output of each unit that waits in ``lots``.
    - ``drawn``: the output that each drawn unit had at the draw, until its verdict.
    - ``overturned``: the last output of each unsettled unit that is counted in ``tally.wrong``.
    - ``saved``: the tally as the store has it.
    """

    sampling_secret: bytes
    lots: Lots
    listed: dict[int, Digest] = {}
    drawn: dict[int, Digest] = {}
    overturned: dict[int, Digest] = {}
    spare: SpareVotes = msgspec.field(default_factory=SpareVotes)
    tally: AuditTally = AuditTally()
    saved: AuditTally = AuditTally()

    def restore(self, tally: AuditTally) -> None:
        """Continue from the tally that was saved before a restart."""
        self.tally = self.saved = tally
        self.lots.level, self.lots.ratchet = tally.level, bool(tally.ratchet)

    def keep_rate(self) -> None:
        """Never lower a raised sampling rate, so that findings do not widen the bound."""
        self.lots.ratchet = True
        self.tally = msgspec.structs.replace(self.tally, ratchet=1)

    def learn(self, settlement: Settlement, options: RunOptions) -> None:
        """Count items from now on, if the table has batches. A recovered job learns that late."""
        lots = self.lots
        if options.batch and not lots.options.batch:
            self.lots = Lots(lots.audit_ppm, options.items, options)
            self.lots.level, self.lots.ratchet = lots.level, lots.ratchet
            settlement.touched.update(dict.fromkeys(self.listed, True))
            self.listed = {}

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
            if not self.lots.options.batch:
                self.listed.pop(number, None)
        else:
            self.count(findings=self.lots.reject(number))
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
        lot = self.lots.take(last)
        for number in sorted({n for n, _, _ in opening if n in lot}) if lot else ():
            self.lots.passed[number] = lot.pop(number)
        if not lot:
            return [], []
        checked = covered = 0
        winners = {}
        for number in lot:
            del self.listed[number]
            output = outputs[number]
            passed = len(output.passed.difference(output.failed or ()))
            checked += passed
            covered += lot[number] * max(0, self.answered(number, output) - passed)
            if output.credited:
                continue  # another update would replace the check that its voters have earned
            counted = ballots.counted(settlement, number, context.now, context.counts)
            winners[number] = rule.candidate(output.digest, counted)
        self.count(executed=checked, checked=checked, covered=covered)
        return list(lot), self.spare.weigh(settlement, winners, context.checks)

    def answered(self, number: int, output: Output) -> int:
        """Return how many items of a screened output are known to have a result."""
        if not self.lots.options.batch:
            return 1
        return 0 if output.failed is None else self.lots.size(number) - len(output.failed)

    def settle(self, settlement: Settlement, numbers: Iterable[int]) -> Effect:
        """Make these units final."""
        rows = []
        for number in numbers:
            self.overturned.pop(number, None)
            self.remove(number)
            if settlement.gateways and _of_one_gateway(settlement, number):
                self.count(one_gateway=self.lots.size(number))
            rows.append(settlement.settle(number))
        return SaveUnits(settlement.job, tuple(rows))

    def count(self, **more: int) -> None:
        """Add to the counts of the tally."""
        # A crash between a verdict and its Audit entry has a unit counted twice.
        most = self.lots.units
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
