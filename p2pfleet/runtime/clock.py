"""The system's wall clock and monotonic clock."""

from __future__ import annotations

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

log = logging.getLogger(__name__)

_HOUR_MS = 3_600_000
_LOOK_AHEAD_HOURS = 9 * 24
LOOK_EVERY_S: Final = 5.0
SET_BY_MS: Final = 1_000


class SystemClock:
    """Monotonic time goes on while the machine sleeps: leases end when others see them end."""

    def monotonic_ms(self) -> int:
        if not hasattr(time, "clock_gettime_ns"):  # Windows
            return time.monotonic_ns() // 1_000_000
        clock = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
        return time.clock_gettime_ns(clock) // 1_000_000

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000


def local_clock(clock: Clock) -> LocalClock:
    """This moment by both clocks, with what this machine knows of its time zone."""
    wall_ms = clock.wall_ms()
    offset_s, changes_ms, next_offset_s = _zone(wall_ms // _HOUR_MS, _zone_file())
    if changes_ms is not None and changes_ms <= wall_ms:
        offset_s, changes_ms = next_offset_s, None
    now = Millis(clock.monotonic_ms())
    return LocalClock(now, wall_ms, offset_s, changes_ms, next_offset_s)


@lru_cache(maxsize=4)
def _zone(hour: int, zone: str) -> tuple[int, int | None, int]:
    """The offset of local time (s) in an hour since 1970, when it changes within nine days (UTC, to
    the minute), and the offset from then on."""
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


def _zone_file() -> str:
    """Names the zone, so that a changed one is noticed."""
    return f"{time.tzname} {os.environ.get('TZ', '')}"


async def watch_clock(node: Node, clock: Clock, tell: Callable[[Event], Awaitable[None]]) -> None:
    """Tell the core when the wall clock was set, and the owner when it is wrong; for ever."""
    told = ""
    while True:
        await trio.sleep(LOOK_EVERY_S)
        # On a crowded machine seconds may pass between the two, and until the core hears of it.
        before, wall_ms, after = clock.monotonic_ms(), clock.wall_ms(), clock.monotonic_ms()
        offset_ms = wall_ms - before
        if abs(offset_ms - node.wall_offset) > SET_BY_MS and after - before < SET_BY_MS // 10:
            log.info("the wall clock was set")
            await tell(ClockSet(offset_ms))
        warning = node.skew.warning
        if warning != told:
            log.warning("%s", warning or "this machine's clock agrees with its peers' again")
            told = warning
