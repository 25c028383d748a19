"""Rate limits on each publisher's announcements and each peer's messages."""

from collections import deque
from collections.abc import Hashable

from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.rules.rates.token_bucket import LruTable, buckets
from p2pfleet.ports.clock import Clock

ANNOUNCED_AN_HOUR = 1_024
"""The distinct manifests and closures of one publisher that are forwarded per hour."""
ANNOUNCED_A_MINUTE = 32
"""The same per minute, since gossip reaches every node. Summaries spread the excess later."""
HOUR_MS = 3_600_000
MINUTE_MS = 60_000
PUBLISHERS_MAX = 4_096
TALK_A_SECOND = 100
TALK_AT_ONCE = 2_000
"""Rate and burst of one peer's control messages: summaries, greetings and requests."""
BODIES_A_SECOND = 500
BODIES_AT_ONCE = 5_000
"""Rate and burst of one peer's signed bodies, including duplicates.

Per second, a node writes at most 100 frames and forwards 256 that the receiver lacks. A gateway
adds about one for each busy visitor.
"""
TALKERS_MAX = 4_096


class PublishBudget:
    """Limits each publisher's distinct announcements; repeating one, as for open jobs, is free."""

    def __init__(
        self, clock: Clock, most: int = ANNOUNCED_AN_HOUR, a_minute: int = ANNOUNCED_A_MINUTE
    ) -> None:
        self._clock = clock
        self._most = most
        self._a_minute = a_minute
        self._made = LruTable(deque[tuple[int, Hashable]], PUBLISHERS_MAX)

    def allows(self, publisher: PeerId, announcement: Hashable) -> bool:
        """Whether this announcement is within the budget; counts it if so."""
        now = self._clock.monotonic_ms()
        made = self._made[publisher]
        while made and made[0][0] <= now - HOUR_MS:
            made.popleft()
        if any(one == announcement for _, one in made):
            return True
        if len(made) >= self._most:
            return False
        if len(made) >= self._a_minute and made[-self._a_minute][0] > now - MINUTE_MS:
            return False
        made.append((now, announcement))
        return True


class MessageBudget:
    """A message rate limit for each of the most recently heard peers."""

    def __init__(
        self, clock: Clock, a_second: int = TALK_A_SECOND, at_once: int = TALK_AT_ONCE
    ) -> None:
        # A token is a thousandth of a message, so each millisecond adds a whole number of them.
        self._buckets = buckets(a_second, 1000 * at_once, clock.monotonic_ms, TALKERS_MAX)

    def allows(self, peer: PeerId) -> bool:
        """Whether one more message is within the budget; counts it if so."""
        return self._buckets[peer].take(1000)
