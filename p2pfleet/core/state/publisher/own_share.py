"""Choose the units that the publisher computes on its idle cores (``protocol/audits.md``).

It takes untouched units in ascending order. When none is left, it also takes those that volunteers
have begun. It never takes a result that waits for the sample, so the sample stays as it is.
"""

from __future__ import annotations

from collections.abc import Container, Iterator
from itertools import chain
from math import ceil

import msgspec

from p2pfleet.core.model.ids import Millis
from p2pfleet.core.rules.claims import group_units
from p2pfleet.core.state.publisher.context import Context
from p2pfleet.core.state.voting import budget
from p2pfleet.core.state.voting.settlement import Settlement

ITEMS_A_CORE = 2
AHEAD_MS = 250
"""Work that is queued for each core, to cover the time that storing a result takes."""
UNITS_MAX = 1_024
LOOK_MS = 500
REOPEN_MS = 30_000


class OwnShare(msgspec.Struct):
    """The publisher's own share of one job.

    Attributes:
        cores: How many cores it may take; 0 leaves the job to volunteers.
        waits: Whether another own job has the cores.
        unit_ms: The mean time of a unit on one core.
        taken: The units that it executes or compares with votes.
        unable: Those that it could not execute, and that are left to volunteers.
        written: How many of its units have their Audit entry.
        cursor: No unit below this number is untouched.
        ringers: Untouched ringers, which are left to volunteers until the end.
        rest: Begun units to take, the next one last. They are listed again from ``look_at`` on.
        wake_at: That time, while cores are idle.
        open_at: When the model may be requested again.
    """

    cores: int = 0
    waits: bool = False
    unit_ms: float = 1.0
    taken: dict[int, bool] = {}
    unable: dict[int, bool] = {}
    written: int = 0
    cursor: int = 0
    ringers: list[int] = []
    rest: list[int] = []
    look_at: Millis = Millis(0)
    wake_at: Millis | None = None
    open_at: Millis = Millis(0)

    def fills_cores(self, settlement: Settlement) -> bool:
        """Whether it has untouched units left."""
        return bool(self.cores) and self.cursor < settlement.manifest.units

    def timed(self, wall_ms: int) -> None:
        """Note how long a unit took."""
        self.unit_ms += (max(1, wall_ms) - self.unit_ms) / 4

    def depth(self, settlement: Settlement, slots: int, batch: int, volunteers: int) -> int:
        """Return how many units to have in the executor, so that no core waits.

        Few suffice, because cores share the ``batch`` items of a unit. Volunteers do not know of
        these units, and may execute them too.

        Args:
            settlement: The job's units.
            slots: How many children fit into the memory.
            batch: The items of a unit; 0 without batches.
            volunteers: How many are connected.
        """
        cores = min(self.cores, slots)
        units = max(ITEMS_A_CORE / (batch or 1), AHEAD_MS / self.unit_ms) * cores
        if settlement.drafting:
            units = group_units(cores, settlement.count("open"), 1 + volunteers, batch)
        return min(UNITS_MAX, max(2, ceil(units)))

    def candidates(
        self, settlement: Settlement, context: Context, ringers: Container[int]
    ) -> Iterator[int]:
        """Yield the units to take next, within the job's budget."""
        for number in chain(self._untouched(settlement, ringers), self._begun(settlement, context)):
            if budget.within(settlement, (number,), context.now, 1):
                yield number

    def _untouched(self, settlement: Settlement, ringers: Container[int]) -> Iterator[int]:
        while self.cursor < settlement.manifest.units:
            number, self.cursor = self.cursor, self.cursor + 1
            if number not in settlement.begun and _undecided(settlement, number):
                if number in ringers:
                    self.ringers.append(number)
                else:
                    yield number

    def _begun(self, settlement: Settlement, context: Context) -> Iterator[int]:
        """Yield first the units that nobody works on, and last those with the most answers."""
        now, units = context.now, settlement.units

        def progress(number: int) -> tuple[int, int, int]:
            answers = len(units[number].commits) if number in units else 0
            return len(settlement.flying(number, now, context.counts)), answers, number

        if not self.rest and self.look_at <= now:
            self.look_at = Millis(now + LOOK_MS)
            undecided = (n for n in (*settlement.begun, *self.ringers) if _undecided(settlement, n))
            found = [*sorted(set(undecided), key=progress), *context.undelivered()]
            self.rest = found[::-1]
        while self.rest:
            yield self.rest.pop()

    def charge(self, settlement: Settlement) -> None:
        """Charge the budget for the units that were computed here before a restart."""
        for number, unit in settlement.units.items():
            certificate = unit.certificate
            if certificate is not None and certificate.audit is not None and not certificate.votes:
                budget.executed(settlement, settlement.manifest.publisher, number)


def _undecided(settlement: Settlement, number: int) -> bool:
    unit = settlement.units.get(number)
    return unit is None or unit.state in ("open", "contested")
