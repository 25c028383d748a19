"""The publisher's checks of single items in certified outputs (``protocol/audits.md``).

Every certified output is *screened* before it joins a lot: it is parsed, each item that it marks as
failed is executed, and its input is brought here. The sample then draws single items of a batch.
"""

from itertools import islice

import msgspec

from p2pfleet.core.effects import CheckItems
from p2pfleet.core.events import ItemsChecked
from p2pfleet.core.model.ids import Digest, Millis, PeerId
from p2pfleet.core.rules.rates.backoff import backoff

SCREENS_AT_ONCE = 8
SMALL_SCREENS_AT_ONCE = 64
"""Each takes a turn through the node's queue, which is long while many results arrive."""
SMALL_BYTES = 2**20
TRIES_MAX = 3
FETCHES_MAX = 6
"""Screenings that find no input before an output counts as unchecked. They span a minute."""
FETCH_AGAIN_MS = 2_000
FETCH_AGAIN_MAX_MS = 30_000


class Output(msgspec.Struct):
    """What is known of one unit's output ``digest``. Items are positions in it.

    Attributes:
        screened: Its screening is over, or cannot be done here.
        checkable: Its input is here, so an audit needs nothing from any peer.
        refuted: It is malformed or an item differs from the publisher's; it must not be settled.
        credited: Its voters have earned the one check that a batch can give.
        failed: The items that it marks as failed; ``None`` if it could not be read.
        passed: The items that were executed here and agreed; the rows, if an item has several.
        fetches: How many screenings found no input.
    """

    digest: Digest
    screened: bool = False
    checkable: bool = True
    refuted: bool = False
    credited: bool = False
    failed: tuple[int, ...] | None = None
    passed: frozenset[int] = frozenset()
    fetches: int = 0


class ItemChecks(msgspec.Struct):
    """The item checks of one job.

    Attributes:
        outputs: By unit, until it is settled.
        unscreened: Units that wait for their turn to be screened.
        postponed: When to screen again the units whose input could not be had.
        look_at: The first of those times.
        running: The checks that are under way, by unit.
        screenings: Those of them that are screenings. The others are audits of the sample.
        unsent: Those of them that wait for the job to be opened.
        tries: How often each of them could not be carried out.
        finished: Answers that the next round concludes.
        at_once: The most screenings; fewer once an output was large.
    """

    outputs: dict[int, Output] = {}
    unscreened: dict[int, bool] = {}
    postponed: dict[int, Millis] = {}
    look_at: Millis | None = None
    running: dict[int, CheckItems] = {}
    screenings: dict[int, bool] = {}
    unsent: list[int] = []
    tries: dict[int, int] = {}
    finished: list[ItemsChecked] = []
    at_once: int = SMALL_SCREENS_AT_ONCE

    def output(self, number: int, digest: Digest) -> Output:
        """Return what is known of a unit's output, and forget any other output of the unit."""
        known = self.outputs.get(number)
        if known is None or known.digest != digest:
            known = self.outputs[number] = Output(digest)
        return known

    def refuted(self, number: int, digest: Digest) -> bool:
        """Whether this output is known to be wrong."""
        known = self.outputs.get(number)
        return known is not None and known.digest == digest and known.refuted

    def may_screen(self, number: int, length: int) -> bool:
        """Return whether a unit's screening can begin. If not, ``due`` or its check returns it."""
        if number in self.running or number in self.postponed:
            return False
        if length > SMALL_BYTES:
            self.at_once = SCREENS_AT_ONCE
        if len(self.screenings) >= self.at_once:
            self.unscreened[number] = True
            return False
        return True

    def due(self, now: Millis) -> list[int]:
        """Return the units whose screening can begin now."""
        if self.look_at is not None and self.look_at <= now:
            for number in [n for n, at in self.postponed.items() if at <= now]:
                del self.postponed[number]
                self.unscreened[number] = True
            self.look_at = min(self.postponed.values(), default=None)
        numbers = list(islice(self.unscreened, max(0, self.at_once - len(self.screenings))))
        for number in numbers:
            del self.unscreened[number]
        return numbers

    def start(self, check: CheckItems, screening: bool) -> None:
        """Queue a check of a unit that has none under way."""
        assert check.unit not in self.running
        self.running[check.unit] = check
        self.unsent.append(check.unit)
        if screening:
            self.screenings[check.unit] = True

    def send(self, sources: tuple[PeerId, ...]) -> list[CheckItems]:
        """Return the checks that were queued. Only a screening may ask ``sources`` for anything."""
        numbers, self.unsent = self.unsent, []
        return [
            msgspec.structs.replace(
                self.running[n], sources=sources if n in self.screenings else ()
            )
            for n in numbers
        ]

    def not_opened(self) -> None:
        """End the queued checks, because the model or table is unavailable."""
        for check in self.send(()):
            self.finished.append(ItemsChecked(check.job, check.unit, check.digest, "unavailable"))

    def finish(self, event: ItemsChecked, now: Millis) -> CheckItems | None:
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
        del self.running[number]
        output = self.output(number, check.digest)
        if self.screenings.pop(number, False) and event.verdict == "unavailable":
            output.fetches += 1
            if output.fetches < FETCHES_MAX:
                delay = backoff(FETCH_AGAIN_MS, FETCH_AGAIN_MAX_MS, output.fetches - 1)
                at = self.postponed[number] = Millis(now + delay)
                self.look_at = at if self.look_at is None else min(at, self.look_at)
                return None
            output.checkable = False
        output.screened = output.screened or event.verdict != "lost"
        output.failed = output.failed if event.failed is None else event.failed
        return check
