"""Stalled units, which volunteers will not decide and the publisher executes instead.

It does so only while no volunteer works on the job, so a peer cannot make it execute a job that is
progressing. A stalled unit that it cannot execute fails. If a peer may yet deliver the output or
the input, the unit is *stranded* first: it waits, and no longer holds up the job's last lot.
"""

from collections.abc import Callable, Iterable

import msgspec

from p2pfleet.core.model.ids import Millis
from p2pfleet.core.model.job import FixedQuorum, QuorumOrOwn
from p2pfleet.core.state.publisher.context import Context
from p2pfleet.core.state.publisher.executions import UNAVAILABLE, Fault
from p2pfleet.core.state.voting.settlement import Counts, Settlement

STALLED_MS = 10_000
LOOK_MS = 1_000
QUEUE_MAX = 1_024
STRANDED_MS = 300_000
RETRY_MS = 30_000
GONE = "no peer delivered its output or its input"


class Stranded(msgspec.Struct):
    """Since when a unit waits for a peer to deliver, and when it was last tried here."""

    since: Millis
    tried_at: Millis


class Stalls(msgspec.Struct):
    """The units to take over, the next one last, and those that are stranded."""

    queue: list[int] = []
    stranded: dict[int, Stranded] = {}
    look_at: Millis = Millis(0)

    def look(
        self,
        settlement: Settlement,
        now: Millis,
        counts: Counts,
        lost: Callable[[], Iterable[int]],
        deserted: Callable[[], bool],
        left_over: Callable[[], Iterable[int]] = tuple,
    ) -> None:
        """Find the stalled units, at most once a second.

        Args:
            settlement: The job's units.
            now: The monotonic time.
            counts: Whose answers count.
            lost: Returns the certified units whose output nobody delivers.
            deserted: Returns whether volunteers are connected and all of them are excluded.
            left_over: Returns the units that the publisher's own share could not execute.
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
        # A late claim also marks a certified unit as begun.
        units = settlement.units
        begun = [n for n in settlement.begun if n not in units or units[n].state != "certified"]
        found = {*lost(), *left_over(), *(n for n in begun if _hopeless(settlement, n))}
        found.update(n for n in begun if _given_up(settlement, n, now, counts))
        if not found and deserted():
            found = set(settlement.open_units(QUEUE_MAX))
        self.queue = sorted(found, reverse=True)

    def next(self, settlement: Settlement, now: Millis) -> int | None:
        """Return the next unit to take over, unless volunteers have gone back to work."""
        while self.queue and now - settlement.active_at >= STALLED_MS:
            number = self.queue.pop()
            if not settlement.unit(number).final:
                return number
        return None

    def failure(self, settlement: Settlement, number: int, fault: Fault, context: Context) -> str:
        """Return why a stalled unit with this fault fails now; empty if it is stranded.

        It stays stranded while a voter or keeper is offline, at most until the job expires.
        """
        unit, now = settlement.unit(number), context.now
        if unit.state != "certified" and fault.kind != UNAVAILABLE:
            return str(fault)
        if now - self.stranded.setdefault(number, Stranded(now, now)).since < STRANDED_MS:
            return ""
        voters = filter(context.counts, unit.votes if unit.state == "certified" else ())
        if not all(map(context.present, voters)) or context.keeper_away():
            return ""
        return GONE if fault.kind == UNAVAILABLE else str(fault)

    def retries(self, number: int, fault: Fault, now: Millis) -> bool:
        """Return whether to look for a stranded unit's input again now."""
        stranded = self.stranded[number]
        if fault.kind != UNAVAILABLE or now - stranded.tried_at < RETRY_MS:
            return False
        stranded.tried_at = now
        return True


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
    The default rule of tasks accepts the publisher's execution in their place.
    """
    unit = settlement.units.get(number)
    if unit is None or not (unit.votes or unit.failures):
        return False
    stop = settlement.manifest.stop
    if not isinstance(stop, FixedQuorum) or isinstance(stop, QuorumOrOwn) or settlement.caught:
        return True
    return unit.replicas >= stop.quorum or len({v[0].digest for v in unit.votes.values()}) > 1
