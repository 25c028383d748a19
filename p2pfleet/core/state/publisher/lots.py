"""Acceptance sampling of certified results: which to audit, and when a lot may be settled.

The plan and its bound are in ``rules/audit``. The draw is made only when a block is complete, so
the votes in it are fixed before anybody, the publisher included, knows which one is audited.

In a batched job, blocks and lots count items. A block holds as many whole batches as fit, one at
least. Its items are cut into runs of the block size, and one place of each run is drawn; a place
beyond the last item is a blank. So every item is drawn with the probability of a plain unit.
"""

from __future__ import annotations

from itertools import islice

import msgspec

from p2pfleet.core.model.ids import sha256
from p2pfleet.core.model.job import PLAIN, RunOptions
from p2pfleet.core.rules import audit as plan

DRAWS_MAX = 3
"""Draws from one block that the publisher cannot execute before it gives up on that block."""


class Block(msgspec.Struct):
    """Results that share one audit, and how many draws from them could not be executed.

    ``items`` are the positions that were drawn in a batch.
    """

    units: dict[int, bool]
    failed_draws: int = 0
    items: tuple[int, ...] = ()


class Lots(msgspec.Struct):
    """The results of one job that wait for their lot.

    Attributes:
        units: The job's items.
        waiting: Results in no block yet, in order of arrival.
        drawn: Blocks whose audit is under way, by the unit that was drawn.
        redraw: Blocks whose drawn unit could not serve as the sample.
        passed: Results of the current lot; ``False`` where their block could not be audited.
        audits: Audits passed in the current lot.
        level: How many times the sampling rate is doubled.
    """

    audit_ppm: int = 0
    units: int = 1
    options: RunOptions = PLAIN
    waiting: dict[int, bool] = {}
    drawn: dict[int, Block] = {}
    redraw: list[Block] = []
    passed: dict[int, bool] = {}
    audits: int = 0
    level: int = 0
    draws: int = 0
    ratchet: bool = False

    def add(self, number: int) -> None:
        """Queue a certified result."""
        if self.audit_ppm:
            self.waiting[number] = True
        else:
            self.passed[number] = False

    def remove(self, number: int) -> None:
        """Take out a result that has lost its certificate or is executed for another reason."""
        self.waiting.pop(number, None)
        self.passed.pop(number, None)
        if number in self.drawn:
            self.redraw.append(self.drawn.pop(number))
        for block in (*self.drawn.values(), *self.redraw):
            block.units.pop(number, None)

    def draw(self, secret: bytes, last: bool) -> int | None:
        """Return the unit to audit for the next block; only the ``last`` block may be short."""
        self.redraw = [block for block in self.redraw if block.units]
        if self.redraw:
            return self._draw_from(self.redraw.pop(), secret, blanks=False)
        while self.waiting:
            size = plan.block_units(self.audit_ppm, self.level)
            size = max(1, size // (self.options.batch or 1))
            if len(self.waiting) < size and not last:
                return None
            block = Block(dict.fromkeys(islice(self.waiting, size), True))
            for number in block.units:
                del self.waiting[number]
            drawn = self._draw_from(block, secret, blanks=bool(self.waiting) or not last)
            if drawn is not None:
                return drawn
            self.passed.update(block.units)
        return None

    def _draw_from(self, block: Block, secret: bytes, blanks: bool) -> int | None:
        """Draw a block's items, which lie in one unit; without ``blanks``, at least one."""
        size = plan.block_units(self.audit_ppm, self.level)
        total = sum(map(self.size, block.units))
        span = size if blanks else min(size, total)
        places = [start + self.chance(secret, span) for start in range(0, total, size)]
        first = 0
        for number in block.units:
            end = first + self.size(number)
            block.items = tuple(place - first for place in places if first <= place < end)
            if block.items:
                del block.units[number]
                self.drawn[number] = block
                return number
            first = end
        return None

    def chance(self, secret: bytes, count: int) -> int:
        """Return a number below ``count`` that nobody without ``secret`` can predict."""
        self.draws += 1
        return int.from_bytes(sha256(secret + self.draws.to_bytes(8, "big")), "big") % count

    def size(self, number: int) -> int:
        """Return how many items a unit has."""
        return len(self.options.items_of(number))

    def accept(self, number: int) -> None:
        """The audit of ``number`` agreed: its block joins the lot."""
        self.passed.update(self.drawn.pop(number).units)
        if self.options.batch:
            self.passed[number] = True  # its other items rest on the sample too
        else:
            self.audits += 1

    def reject(self, number: int) -> list[int]:
        """The audit of ``number`` found a wrong result: sample the lot anew at twice the rate.

        Returns:
            The units whose audits are under way and no longer belong to a block.
        """
        blocks = [*self.drawn.values(), *self.redraw]
        others = [each for each in self.drawn if each != number]
        again = [*self.passed, *(each for block in blocks for each in block.units), *self.waiting]
        self.waiting = dict.fromkeys(again, True)
        self.drawn, self.redraw, self.passed = {}, [], {}
        self.audits = 0
        self.level += plan.block_units(self.audit_ppm, self.level) > 1
        return others

    def skip(self, number: int) -> None:
        """The publisher cannot execute ``number``: it stays unaudited, and another is drawn."""
        block = self.drawn.pop(number)
        block.failed_draws += 1
        self.passed[number] = False
        if block.failed_draws < DRAWS_MAX:
            self.redraw.append(block)
        else:
            self.passed.update(dict.fromkeys(block.units, False))

    def take(self, last: bool) -> dict[int, bool]:
        """Return the lot if it is full or the ``last``: by unit, whether the sample covers it."""
        ppm = self.audit_ppm
        batch, final = self.options.batch or 1, self.options.unit_of(self.units - 1)
        items = len(self.passed) * batch - (final in self.passed) * (batch - self.size(final))
        full = not ppm or items + self.audits >= plan.lot_units(ppm, self.units)
        if not (full or last):
            return {}
        if full and self.level and not self.ratchet and plan.has_many_lots(ppm, self.units):
            self.level -= 1
        lot, self.passed, self.audits = self.passed, {}, 0
        return lot

    @property
    def draws_all(self) -> bool:
        """Whether every batch is large enough to have an item drawn."""
        return self.options.batch >= plan.block_units(self.audit_ppm, self.level)

    @property
    def sampled(self) -> bool:
        """Whether every result is in a block whose audit is over."""
        return not (self.waiting or self.drawn or self.redraw)
