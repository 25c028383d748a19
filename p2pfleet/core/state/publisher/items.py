"""The publisher's checks of single items in certified batches (``protocol/audits.md``).

Every certified batch is *screened* before it joins a lot: its records are counted, and each item
that it marks as failed is executed. The sample then draws single items of it.
"""

from __future__ import annotations

import msgspec

from p2pfleet.core.effects import CheckItems
from p2pfleet.core.events import ItemsChecked
from p2pfleet.core.model.ids import Digest

SCREENS_AT_ONCE = 4
TRIES_MAX = 3


class Batch(msgspec.Struct):
    """What is known of one batch's output ``digest``. Items are positions in the batch.

    Attributes:
        screened: Its screening is over, or cannot be done here.
        refuted: An item differs from the publisher's, so this output must not be settled.
        credited: Its voters have earned the one check that a batch can give.
        failed: The items that it marks as failed; ``None`` if it could not be read.
        passed: The items that were executed here and agreed.
    """

    digest: Digest
    screened: bool = False
    refuted: bool = False
    credited: bool = False
    failed: tuple[int, ...] | None = None
    passed: frozenset[int] = frozenset()


class ItemChecks(msgspec.Struct):
    """The item checks of one job.

    Attributes:
        batches: By unit, until it is settled.
        unscreened: Units that wait for their turn to be screened.
        running: The checks that are under way, by unit.
        unsent: Those of them that wait for the job to be opened.
        tries: How often each of them could not be carried out.
    """

    batches: dict[int, Batch] = {}
    unscreened: dict[int, bool] = {}
    running: dict[int, CheckItems] = {}
    unsent: list[int] = []
    tries: dict[int, int] = {}

    def batch(self, number: int, digest: Digest) -> Batch:
        """Return what is known of a unit's output, and forget any other output of the unit."""
        known = self.batches.get(number)
        if known is None or known.digest != digest:
            known = self.batches[number] = Batch(digest)
        return known

    def refuted(self, number: int, digest: Digest) -> bool:
        """Whether an item of this output is known to differ."""
        known = self.batches.get(number)
        return known is not None and known.digest == digest and known.refuted

    @property
    def room(self) -> int:
        """How many more screenings may begin."""
        return max(0, SCREENS_AT_ONCE - len(self.running))

    def start(self, check: CheckItems) -> None:
        """Queue a check of a unit that has none under way."""
        assert check.unit not in self.running
        self.running[check.unit] = check
        self.unsent.append(check.unit)

    def send(self) -> list[CheckItems]:
        """Return the checks that were queued, now that the job is open."""
        numbers, self.unsent = self.unsent, []
        return [self.running[number] for number in numbers]

    def finish(self, event: ItemsChecked) -> CheckItems | None:
        """Return the check that ``event`` ends; ``None`` if it is stale or is tried again."""
        number = event.unit
        check = self.running.get(number)
        if check is None or check.digest != event.digest or number in self.unsent:
            return None
        tries = self.tries.pop(number, 0) + 1
        if event.verdict == "unable" and tries < TRIES_MAX:
            self.tries[number] = tries
            self.unsent.append(number)
            return None
        return self.running.pop(number)
