"""Stalled units, which volunteers will not decide and the publisher executes instead.

It does so only while no volunteer works on the job, so a peer cannot make it execute a job that is
progressing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import islice

import msgspec

from p2pfleet.core.model.ids import Millis
from p2pfleet.core.model.job import FixedQuorum
from p2pfleet.core.state.voting.settlement import Counts, Settlement

STALLED_MS = 10_000
LOOK_MS = 1_000
QUEUE_MAX = 1_024


class Stalls(msgspec.Struct):
    """The units to take over, the next one last."""

    queue: list[int] = []
    look_at: Millis = Millis(0)

    def look(
        self,
        settlement: Settlement,
        now: Millis,
        counts: Counts,
        lost: Callable[[], Iterable[int]],
        deserted: Callable[[], bool],
    ) -> None:
        """Find the stalled units, at most once a second.

        Args:
            settlement: The job's units.
            now: The monotonic time.
            counts: Whose answers count.
            lost: Returns the certified units whose output nobody delivers.
            deserted: Returns whether volunteers are connected and all of them are excluded.
        """
        if now < self.look_at:
            return
        self.look_at = Millis(now + LOOK_MS)
        self.queue = []
        if now - settlement.active_at < STALLED_MS:
            return
        if any(settlement.flying(number, now, counts) for number in settlement.begun):
            settlement.active_at = now
            return
        found = {*lost(), *(n for n in settlement.begun if _hopeless(settlement, n))}
        found.update(n for n in settlement.begun if _given_up(settlement, n, now, counts))
        if not found and deserted():
            units = settlement.units
            left = range(settlement.manifest.units)
            untouched = (n for n in left if n not in units or units[n].state == "open")
            found = set(islice(untouched, QUEUE_MAX))
        self.queue = sorted(found, reverse=True)

    def next(
        self, settlement: Settlement, now: Millis, allowed: Callable[[int], bool]
    ) -> int | None:
        """Return the next unit to execute, unless volunteers have gone back to work."""
        while self.queue and now - settlement.active_at >= STALLED_MS:
            number = self.queue.pop()
            if allowed(number) and not settlement.unit(number).final:
                return number
        return None


def _given_up(settlement: Settlement, number: int, now: Millis, counts: Counts) -> bool:
    """Whether as many volunteers as a unit needs have tried it, and some could not finish it.

    A volunteer that runs out of time reports no failure, since its machine may be the cause.
    """
    unit = settlement.units.get(number)
    voters = set(filter(counts, () if unit is None else unit.votes))
    others = set(filter(counts, settlement.leases.gave_up(number, now))) - voters
    return bool(others) and len(others) + len(voters) >= settlement.at_first


def _hopeless(settlement: Settlement, number: int) -> bool:
    """Whether a unit that got answers should not wait for further volunteers.

    A fixed quorum promises that many independent answers, so a unit that only lacks them waits.
    """
    unit = settlement.units.get(number)
    if unit is None or not (unit.votes or unit.failures):
        return False
    stop = settlement.manifest.stop
    if not isinstance(stop, FixedQuorum) or settlement.excluded:
        return True
    return unit.replicas >= stop.quorum or len({v[0].digest for v in unit.votes.values()}) > 1
