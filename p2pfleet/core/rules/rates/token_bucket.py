"""Token bucket rate limiters, alone and by key. The caller supplies the clock."""

from collections import OrderedDict
from collections.abc import Callable, Hashable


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
        if not self.has(amount):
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


class JointLimit:
    """Several buckets that all have to pay, such as a peer's own and that of its address."""

    def __init__(self, *parts: TokenBucket) -> None:
        self._buckets = parts

    def owe(self, amount: float) -> float:
        """Take ``amount`` tokens unconditionally; return the time until all debts are repaid."""
        return max(bucket.owe(amount) for bucket in self._buckets)

    def take(self, amount: float = 1.0) -> bool:
        """Take ``amount`` tokens from each bucket, or from none if one of them lacks them."""
        allowed = all(bucket.has(amount) for bucket in self._buckets)
        if allowed:
            self.owe(amount)
        return allowed


class LruTable[V]:
    """A value for each of the ``most`` keys that were used last. ``make`` returns a new key's."""

    def __init__(self, make: Callable[[], V], most: int) -> None:
        self._make, self._most = make, most
        self._values: OrderedDict[Hashable, V] = OrderedDict()

    def __getitem__(self, key: Hashable) -> V:
        if key not in self._values:
            self._values[key] = self._make()
            if len(self._values) > self._most:
                self._values.popitem(last=False)
        self._values.move_to_end(key)
        return self._values[key]


def buckets(
    rate: float, burst: float, now: Callable[[], float], most: int
) -> LruTable[TokenBucket]:
    """Return a table with one bucket for each key."""
    return LruTable(lambda: TokenBucket(rate, burst, now), most)
