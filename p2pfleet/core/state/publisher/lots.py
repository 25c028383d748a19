"""Acceptance sampling of certified results: which to audit, and when a lot may be settled.

The plan is in ``rules/audit``. The draw is made only when a block is complete, so the results in it
are fixed before anybody, the publisher included, knows which one is audited. Nothing cancels a
draw, and blocks pass in the order of their draws: delaying one audit lets no later block through.

Where a unit holds several results (the items of a batch, or the user's rows), blocks and lots count
those. A block holds as many units as fit if all were the largest, one at least. Its results are cut
into runs of the block size, and one place of each run is drawn; a place beyond the last result is a
blank. So every result is drawn with the probability of a plain unit, whatever its unit's size.
"""

from itertools import islice

import msgspec

from p2pfleet.core.model.ids import sha256
from p2pfleet.core.model.job import PLAIN, RunOptions
from p2pfleet.core.rules import audit as plan


class Block(msgspec.Struct):
    """Results that share one audit.

    Attributes:
        units: Those that have not been removed since the draw.
        covered: Whether the audit passed or could not be carried out; ``None`` while it runs.
    """

    units: dict[int, bool]
    covered: bool | None = None


class Draw(msgspec.Struct):
    """An audit that is under way.

    Attributes:
        block: The number of its block, which another finding may have dissolved since.
        items: The positions that were drawn in the unit.
        requeue: The unit joins a new block when the audit is over.
    """

    block: int
    items: tuple[int, ...]
    requeue: bool = False


class Lots(msgspec.Struct):
    """The results of one job that wait for their lot.

    Attributes:
        units: The job's results: its rows, or else its items.
        sizes: The rows of each unit, if some item has several.
        largest: The most results in one unit.
        waiting: Results in no block yet, in order of arrival.
        blocks: Blocks that have not joined the lot, by their numbers, which grow.
        block_of: The number of each unit's block.
        drawn: The audits that are under way, by the unit that was drawn.
        passed: Results of the current lot; ``False`` where the sample does not cover them.
        filled: How many results ``passed`` holds.
        audits: Plain units that left the current lot because they were drawn.
        level: How many times the sampling rate is doubled.
        ratchet: Whether a raised rate stays raised.
    """

    audit_ppm: int = 0
    units: int = 1
    options: RunOptions = PLAIN
    waiting: dict[int, bool] = {}
    blocks: dict[int, Block] = {}
    block_of: dict[int, int] = {}
    drawn: dict[int, Draw] = {}
    passed: dict[int, bool] = {}
    audits: int = 0
    level: int = 0
    draws: int = 0
    ratchet: bool = False
    sizes: tuple[int, ...] = ()
    largest: int = 1
    filled: int = 0

    def __post_init__(self) -> None:
        self.largest = max(self.sizes, default=self.options.batch or 1)

    @property
    def in_parts(self) -> bool:
        """Whether an audit executes parts of a unit, instead of the unit."""
        return bool(self.options.batch or self.sizes)

    def keep(self, number: int, covered: bool) -> None:
        """Put a unit into the current lot."""
        self.filled += self.size(number) if number not in self.passed else 0
        self.passed[number] = covered

    def add(self, number: int, checkable: bool = True) -> None:
        """Queue a certified result. One that is not ``checkable`` stays outside the sample."""
        if not (self.audit_ppm and checkable):
            self.keep(number, covered=False)
        elif number in self.drawn:
            self.drawn[number].requeue = True
        else:
            self.waiting[number] = True

    def remove(self, number: int) -> None:
        """Take out a result that is no longer to be settled with a lot. Its audit goes on."""
        self.waiting.pop(number, None)
        if self.passed.pop(number, None) is not None:
            self.filled -= self.size(number)
        if number in self.block_of:
            del self.blocks[self.block_of.pop(number)].units[number]
        if number in self.drawn:
            self.drawn[number].requeue = False

    def draw(self, secret: bytes, last: bool) -> int | None:
        """Return the unit to audit for the next block; only the ``last`` block may be short."""
        while self.waiting:
            size = plan.block_units(self.audit_ppm, self.level)
            size = max(1, size // self.largest)
            if len(self.waiting) < size and not last:
                return None
            block, units = self.draws, dict.fromkeys(islice(self.waiting, size), True)
            self.blocks[block] = Block(units)
            for number in units:
                del self.waiting[number]
                self.block_of[number] = block
            drawn = self._draw_from(block, secret, blanks=bool(self.waiting) or not last)
            if drawn is not None:
                return drawn
            self._close(block, covered=True)
        return None

    def _draw_from(self, block: int, secret: bytes, blanks: bool) -> int | None:
        """Draw a block's results, which lie in one unit; without ``blanks``, at least one."""
        size, units = plan.block_units(self.audit_ppm, self.level), self.blocks[block].units
        total = sum(map(self.size, units))
        span = size if blanks else min(size, total)
        places = [start + self.chance(secret, span) for start in range(0, total, size)]
        first = 0
        for number in units:
            end = first + self.size(number)
            items = tuple(place - first for place in places if first <= place < end)
            if items:
                self.drawn[number] = Draw(block, items)
                return number
            first = end
        return None

    def chance(self, secret: bytes, count: int) -> int:
        """Return a number below ``count`` that nobody without ``secret`` can predict."""
        self.draws += 1
        return int.from_bytes(sha256(secret + self.draws.to_bytes(8, "big")), "big") % count

    def size(self, number: int) -> int:
        """Return how many results a unit has."""
        return self.sizes[number] if self.sizes else len(self.options.items_of(number))

    def accept(self, number: int) -> None:
        """Pass the block of a drawn unit whose audit agreed."""
        block = self._end_audit(number)
        if not self.in_parts:  # it is settled on its own
            self.remove(number)
            self.audits += block in self.blocks
        self._close(block, covered=True)

    def skip(self, number: int) -> bool:
        """Leave the block of a drawn unit unchecked; return whether it was not dissolved."""
        return self._close(self._end_audit(number), covered=False)

    def reject(self, number: int) -> bool:
        """Sample the lot anew at twice the rate, because a drawn unit is wrong.

        Returns:
            Whether this is a finding. It is not if an earlier one has dissolved the block.
        """
        block = self._end_audit(number)
        self.remove(number)
        if block not in self.blocks:
            return False
        covered = [each for each, covers in self.passed.items() if covers]
        again = [*covered, *self.block_of, *self.waiting]
        self.passed = {each: False for each, covers in self.passed.items() if not covers}
        self.filled = sum(map(self.size, self.passed))
        self.waiting, self.blocks, self.block_of, self.audits = {}, {}, {}, 0
        for each in again:
            self.add(each)
        self.level += plan.block_units(self.audit_ppm, self.level) > 1
        return True

    def _end_audit(self, number: int) -> int:
        draw = self.drawn.pop(number)
        if draw.requeue:
            self.waiting[number] = True
        return draw.block

    def _close(self, block: int, covered: bool) -> bool:
        if block not in self.blocks:
            return False
        self.blocks[block].covered = covered
        for each, first in list(self.blocks.items()):
            if first.covered is None:
                break
            del self.blocks[each]
            for number in first.units:
                del self.block_of[number]
                self.keep(number, first.covered)
        return True

    def take(self, last: bool) -> dict[int, bool]:
        """Return the lot if it is full or the ``last``: by unit, whether the sample covers it."""
        ppm = self.audit_ppm
        full = not ppm or self.filled + self.audits >= plan.lot_units(ppm, self.units)
        if not (full or last):
            return {}
        if full and self.level and not self.ratchet and plan.has_many_lots(ppm, self.units):
            self.level -= 1
        lot, self.passed, self.filled, self.audits = self.passed, {}, 0, 0
        return lot

    def always_drawn(self, number: int) -> bool:
        """Whether a unit is so large that some of its results will be drawn."""
        return self.size(number) >= plan.block_units(self.audit_ppm, self.level)

    @property
    def sampled(self) -> bool:
        """Whether every result is in a block whose audit is over."""
        return not (self.waiting or self.drawn)
