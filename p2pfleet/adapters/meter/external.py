"""Read an external energy meter: a monotonic counter of kilowatt-hours."""

from __future__ import annotations

import math
from collections.abc import Callable

from p2pfleet.core.model.metering import UJ_A_KWH

TotalKwh = Callable[[], float | None]
"""What the meter shows now; ``None``: not known. Must be cheap, and may be called in any thread."""

_MOST_KWH = 1e9


class ExternalMeter:
    """What ``total_kwh`` rose by; without it, nothing is known."""

    def __init__(self, total_kwh: TotalKwh | None) -> None:
        self._total_kwh = total_kwh
        self.missing = ""
        """Why it tells nothing, as a sentence; empty if it does."""
        self._before = self._read()

    @property
    def moved(self) -> bool:
        """Whether it shows something else than at the last ``take_uj``, or knows nothing."""
        now = self._read()
        return now is None or self._before is None or now != self._before

    def take_uj(self) -> int | None:
        """What was drawn since the last call; ``None`` if that is not known. A meter that shows
        less than before began anew, and what it missed meanwhile is not known."""
        before, now = self._before, self._read()
        self._before = now
        if before is None or now is None or now < before:
            return None
        return round((now - before) * UJ_A_KWH)

    def _read(self) -> float | None:
        if self._total_kwh is None:
            self.missing = "No external meter is configured for this machine."
            return None
        value = self._total_kwh()
        known = value is not None and math.isfinite(value) and 0 <= value <= _MOST_KWH
        self.missing = "" if known else "The external meter has no current reading."
        return value if known else None
