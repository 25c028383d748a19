"""Choose the units that the publisher computes on its idle cores (``protocol/audits.md``).

It cannot claim units, so it takes the untouched ones that volunteers would reach last. When none is
left, it also takes those that they have begun. It never takes a result that waits for the sample,
so the sample stays as it is.
"""

from collections import Counter
from collections.abc import Container, Iterator
from itertools import chain
from math import ceil

import msgspec

from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.rules.claims import group_units, preferred
from p2pfleet.core.rules.shards import units_of
from p2pfleet.core.state.publisher.context import Context
from p2pfleet.core.state.voting import budget
from p2pfleet.core.state.voting.settlement import Settlement

ITEMS_A_CORE = 2
AHEAD_MS = 250
"""Work that is queued for each core, to cover the time that storing a result takes."""
UNITS_MAX = 1_024
LOOK_MS = 500
REOPEN_MS = 30_000
RANKS_A_MS = 10
"""Limits how often a shard is sorted for new volunteers: to about 1 % of a core."""


class ShardOrder(msgspec.Struct):
    """A shard's untouched ``units`` as these ``workers`` reach them; kept at least ``until``."""

    units: list[int]
    workers: set[PeerId]
    until: Millis


class OwnShare(msgspec.Struct):
    """The publisher's own share of one job.

    Attributes:
        cores: How many cores it may take; 0 leaves the job to volunteers.
        waits: Whether another own job has the cores.
        followed: Whether the next job of the series has untouched units for them.
        unit_ms: The mean time of a unit on one core.
        taken: The units that it executes or compares with votes.
        unable: Those that it could not execute, and that are left to volunteers.
        written: How many of its units have their Audit entry.
        cursor: No unit below this number is untouched.
        orders: The order of each shard that it has taken units of while volunteers worked.
        ringers: Untouched ringers, which are left to volunteers until the end.
        rest: Begun units to take, the next one last. They are listed again from ``look_at`` on.
        wake_at: That time, while cores are idle.
        open_at: When the model may be requested again.
        calm_at: It waits until then, because the publisher was behind with its checks.
    """

    cores: int = 0
    waits: bool = False
    followed: bool = False
    unit_ms: float = 1.0
    taken: dict[int, bool] = {}
    unable: dict[int, bool] = {}
    written: int = 0
    cursor: int = 0
    orders: dict[int, ShardOrder] = {}
    ringers: list[int] = []
    rest: list[int] = []
    look_at: Millis = Millis(0)
    wake_at: Millis | None = None
    open_at: Millis = Millis(0)
    calm_at: Millis = Millis(0)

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
        untouched = self._untouched(settlement, context, ringers)
        for number in chain(untouched, self._begun(settlement, context)):
            if budget.within(settlement, (number,), context.now, 1):
                yield number

    def _untouched(
        self, settlement: Settlement, context: Context, ringers: Container[int]
    ) -> Iterator[int]:
        remote = self._remote(settlement, context)
        while (number := self.cursor) < settlement.manifest.units:
            if self._is_untouched(settlement, number):
                number = next(remote, number)
            self.cursor += number == self.cursor
            if self._is_untouched(settlement, number):
                if number in ringers:
                    self.ringers.append(number)
                else:
                    yield number

    def _is_untouched(self, settlement: Settlement, number: int) -> bool:
        begun = number in settlement.begun or number in self.taken
        return not begun and _undecided(settlement, number)

    def _remote(self, settlement: Settlement, context: Context) -> Iterator[int]:
        """While volunteers work, yield the last units of the shards that would end last."""
        claims: dict[int, Counter[PeerId]] = {}
        for peer, held in settlement.leases.holding.items():
            newest = next(reversed(held), None)
            if newest is not None and peer in settlement.flying(
                newest, context.now, context.counts
            ):
                claims.setdefault(settlement.shard(newest), Counter())[peer] = len(held)
        if settlement.drafting and settlement.manifest.shards == 1 and context.volunteers:
            claims.setdefault(0, Counter(context.sources()))  # the first groups are the largest
        shards = range(settlement.manifest.shards if claims else 0)
        left = Counter({shard: settlement.undecided(shard) for shard in shards})
        left -= Counter(map(settlement.shard, self.taken if len(shards) > 1 else ()))
        rates = Counter({shard: held.total() for shard, held in claims.items()})
        while left:
            shard = max(left, key=lambda one: left[one] / (1 + rates[one]))
            units = self._order(settlement, shard, set(claims.get(shard, ())), context.now)
            if not units:
                del left[shard]
            elif self._is_untouched(settlement, number := units.pop()):
                left[shard] -= 1
                yield number

    def _order(
        self, settlement: Settlement, shard: int, workers: set[PeerId], now: Millis
    ) -> list[int]:
        order, terms = self.orders.get(shard), settlement.manifest
        if order is None or (order.until <= now and workers - order.workers):
            job = terms.salt, terms.units, terms.shards
            numbers = units_of(*job, shard) if order is None else order.units
            units = preferred(*job, numbers, *workers)
            until = Millis(now + len(units) * len(workers) // RANKS_A_MS)
            order = self.orders[shard] = ShardOrder(units, workers, until)
        return order.units

    def _begun(self, settlement: Settlement, context: Context) -> Iterator[int]:
        """Yield first the units that nobody works on, and last those that are nearly done."""
        now, units = context.now, settlement.units

        def progress(number: int) -> tuple[int, int, float, int]:
            answers = len(units[number].commits) if number in units else 0
            flying = settlement.flying(number, now, context.counts)
            claims, paces = settlement.leases.units.get(number, {}), settlement.leases.paces
            ends = (claims[p].since + paces[p].turnaround_ms for p in flying if p in claims)
            return len(flying), answers, -max(ends, default=0), number

        if self.look_at + len(self.rest) <= now:  # a long list is costly, and lasts longer
            self.look_at = Millis(now + LOOK_MS)
            undecided = (n for n in (*settlement.begun, *self.ringers) if _undecided(settlement, n))
            ranked = sorted(map(progress, set(undecided)))
            found = [number for flying, _, _, number in ranked if not (flying and self.followed)]
            self.rest = [*found, *context.undelivered()][::-1]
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
