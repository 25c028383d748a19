"""A token bucket rate limiter. The caller supplies the clock."""

from collections.abc import Callable


class TokenBucket:
    """Holds up to ``burst`` tokens and gains ``rate`` tokens per unit of ``now()``."""

    def __init__(self, rate: float, burst: float, now: Callable[[], float]) -> None:
        self._rate = rate
        self._burst = burst
        self._now = now
        self._tokens = burst
        self._at = now()

    def _refill(self) -> None:
        now = self._now()
        self._tokens = min(self._burst, self._tokens + (now - self._at) * self._rate)
        self._at = now

    def take(self, amount: float = 1.0) -> bool:
        """Take ``amount`` tokens if they are available."""
        self._refill()
        if self._tokens < amount:
            return False
        self._tokens -= amount
        return True

    def has(self, amount: float) -> bool:
        """Whether ``amount`` tokens are available."""
        self._refill()
        return self._tokens >= amount

    def owe(self, amount: float) -> float:
        """Take ``amount`` tokens unconditionally; return the time until any debt is repaid."""
        self._refill()
        self._tokens -= amount
        return max(0.0, -self._tokens / self._rate)

    @property
    def full(self) -> bool:
        """Whether the bucket is full, and so equivalent to a new one."""
        self._refill()
        return self._tokens >= self._burst
