"""Monotonic clocks with and without the time that the machine sleeps, and the time zone."""

import ctypes
import sys
import time

_TIME_ERROR = 5  # linux/timex.h
GAP_NS = 15 * 10**9

if sys.platform == "win32":

    def elapsed_ns() -> int:
        """Read a monotonic clock that counts through sleep."""
        return time.perf_counter_ns()  # QueryPerformanceCounter

    def awake_s() -> float:
        """Read a monotonic clock that stops while the machine sleeps."""
        ticks = ctypes.c_uint64()
        ctypes.windll.kernel32.QueryUnbiasedInterruptTime(ctypes.byref(ticks))
        return ticks.value / 1e7

    def reload_time_zone() -> None:
        """Make local times follow a change of the machine's time zone."""
        ctypes.cdll.ucrtbase._tzset()

else:
    if sys.platform == "linux":
        _THROUGH_SLEEP = time.CLOCK_BOOTTIME
    else:
        _THROUGH_SLEEP = time.CLOCK_MONOTONIC  # unlike time.monotonic() on macOS

    def elapsed_ns() -> int:
        """Read a monotonic clock that counts through sleep."""
        return time.clock_gettime_ns(_THROUGH_SLEEP)

    def awake_s() -> float:
        """Read a monotonic clock that stops while the machine sleeps."""
        return time.monotonic()

    def reload_time_zone() -> None:
        """Make local times follow a change of the machine's time zone."""
        time.tzset()


class SleepWatch:
    """Tells a loop that polls every few seconds that the machine or the process was suspended."""

    def __init__(self) -> None:
        self._last_ns = elapsed_ns()

    def slept(self) -> bool:
        """Return whether that has happened since the last call."""
        before, self._last_ns = self._last_ns, elapsed_ns()
        return self._last_ns - before > GAP_NS


def synchronised() -> bool | None:
    """Return whether a time service keeps the clock right; ``None`` if unknown, as off Linux."""
    state = -1
    if sys.platform == "linux" and hasattr(library := ctypes.CDLL(None), "adjtimex"):
        state = library.adjtimex(ctypes.create_string_buffer(512))  # of zeros: changes nothing
    return None if state < 0 else state != _TIME_ERROR


def utc_text(wall_ms: int) -> str:
    """Format a time, rounded down to the minute."""
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(wall_ms // 1000))
