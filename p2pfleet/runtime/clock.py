"""The system's wall clock and monotonic clock."""

import logging
import os
import time
from collections.abc import Awaitable, Callable
from functools import lru_cache
from typing import Final

import trio

from p2pfleet.core.events import ClockSet, Event
from p2pfleet.core.model.energy import Clock as LocalClock
from p2pfleet.core.model.ids import Millis
from p2pfleet.core.state.node.node import Node
from p2pfleet.ports.clock import Clock
from p2pfleet.system.clocks import elapsed_ns

log = logging.getLogger(__name__)

_HOUR_MS = 3_600_000
_LOOK_AHEAD_HOURS = 9 * 24
LOOK_EVERY_S: Final = 5.0
SET_BY_MS: Final = 1_000


class SystemClock:
    """The real clock. Monotonic time includes suspend, so leases expire when peers see them do."""

    def monotonic_ms(self) -> int:
        return elapsed_ns() // 1_000_000

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000


def local_clock(clock: Clock) -> LocalClock:
    """Read both clocks and the time zone for the energy policy."""
    wall_ms = clock.wall_ms()
    offset_s, changes_ms, next_offset_s = _zone(wall_ms // _HOUR_MS, _zone_name())
    if changes_ms is not None and changes_ms <= wall_ms:
        offset_s, changes_ms = next_offset_s, None
    now = Millis(clock.monotonic_ms())
    return LocalClock(now, wall_ms, offset_s, changes_ms, next_offset_s)


@lru_cache(maxsize=4)
def _zone(hour: int, zone: str) -> tuple[int, int | None, int]:
    """Return the UTC offset in an hour since 1970, its next change, and the offset after that.

    Offsets are in seconds. The change is in UTC milliseconds, exact to the minute, or ``None`` if
    there is none within nine days. ``zone`` only keys the cache.
    """
    first = hour * 3600
    offset_s = time.localtime(first).tm_gmtoff
    for ahead in range(1, _LOOK_AHEAD_HOURS):
        later = time.localtime(first + ahead * 3600).tm_gmtoff
        if later != offset_s:
            begin = first + (ahead - 1) * 3600
            minutes = range(begin, begin + 3600 + 60, 60)
            changes = next(at for at in minutes if time.localtime(at).tm_gmtoff != offset_s)
            return offset_s, changes * 1000, later
    return offset_s, None, 0


def _zone_name() -> str:
    """Identify the time zone, so that a change invalidates the cache of :func:`_zone`."""
    # On Windows time.tzname keeps its first value.
    return f"{time.tzname} {time.localtime().tm_gmtoff} {os.environ.get('TZ', '')}"


async def watch_clock(node: Node, clock: Clock, tell: Callable[[Event], Awaitable[None]]) -> None:
    """Report jumps of the wall clock to the core, and log a skew against peers, until cancelled."""
    told = ""
    while True:
        await trio.sleep(LOOK_EVERY_S)
        # On a busy machine seconds may pass between the readings, so bracket the wall clock, and
        # send an offset, which a delay does not change.
        before, wall_ms, after = clock.monotonic_ms(), clock.wall_ms(), clock.monotonic_ms()
        offset_ms = wall_ms - before
        if abs(offset_ms - node.wall_offset) > SET_BY_MS and after - before < SET_BY_MS // 10:
            log.info("the wall clock was set")
            await tell(ClockSet(offset_ms))
        warning = node.skew.warning
        if warning != told:
            log.warning("%s", warning or "this machine's clock agrees with its peers' again")
            told = warning
