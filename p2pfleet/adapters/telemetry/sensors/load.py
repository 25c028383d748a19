"""Measure the CPU load of processes other than this node."""

from collections.abc import Callable

from p2pfleet.system.cpu_time import CoreTimes, usable_core_times


class OthersLoad:
    """The share of this node's usable cores that others took since the last look."""

    def __init__(self, own: Callable[[], float]) -> None:
        self._own = own
        self._last: CoreTimes | None = None
        self._own_s = 0.0

    def look_pct(self) -> float | None:
        """Percent of those cores; ``None`` at the first look at them, or if no time has passed."""
        now, last, own_before_s = usable_core_times(), self._last, self._own_s
        self._last, self._own_s = now, self._own()
        if last is None or now.cores != last.cores or now.total_s <= last.total_s:
            return None
        others_s = now.busy_s - last.busy_s - max(0.0, self._own_s - own_before_s)
        return min(100.0, max(0.0, 100 * others_s / (now.total_s - last.total_s)))
