"""The clock port."""

from typing import Protocol


class Clock(Protocol):
    """Time is passed into the core, so that it can be replayed."""

    def monotonic_ms(self) -> int:
        """For leases, windows and timers."""
        ...

    def wall_ms(self) -> int:
        """Milliseconds since 1970, for what other machines read."""
        ...
