"""One direction of a link: decide whether and when each packet is delivered."""

import random

from p2pfleet.testnet.netns.link_conditions import MTU_FOUL, LinkConditions

QUEUE_S = 0.25
QUEUE_MIN_BYTES = 16 * MTU_FOUL
FLYING_MAX_BYTES = 16 * 2**20


class Line:
    """An order-preserving packet queue with link conditions. Callers pass the time in seconds.

    Packets above the bandwidth wait in a queue of a quarter of a second (at least 16 packets), and
    are dropped when it is full. At most ``FLYING_MAX_BYTES`` are in flight.
    """

    def __init__(self, weather: LinkConditions, luck: random.Random) -> None:
        self._luck = luck
        self._free_at = 0.0
        self._last_at = 0.0
        self.flying_bytes = 0
        self.lost = 0
        self.overflowed = 0
        self.change(weather)

    def change(self, weather: LinkConditions) -> None:
        """Apply new conditions to later packets; those in flight are unaffected."""
        self._latency_s = weather.latency_ms / 1000
        self._jitter_s = weather.jitter_ms / 1000
        self._loss = weather.loss
        self._rate = weather.bandwidth_mbit * 1e6 / 8
        self._queue_bytes = max(QUEUE_MIN_BYTES, QUEUE_S * self._rate)
        # A line without impairments is bypassed while it is empty.
        self._fair = not (weather.latency_ms or weather.jitter_ms or self._loss or self._rate)

    @property
    def free(self) -> bool:
        """Whether a packet can be delivered at once, bypassing the queue."""
        return self._fair and not self.flying_bytes

    def admit(self, size: int, now: float) -> float | None:
        """Return the delivery time of ``size`` bytes sent ``now``, or ``None`` if they are dropped.

        The caller reports the delivery to :meth:`landed`.
        """
        if self._loss and self._luck.random() < self._loss:
            self.lost += 1
            return None
        if self.flying_bytes + size > FLYING_MAX_BYTES:
            self.overflowed += 1
            return None
        at = now
        if self._rate:
            begin = max(now, self._free_at)
            if (begin - now) * self._rate + size > self._queue_bytes:
                self.overflowed += 1
                return None
            self._free_at = at = begin + size / self._rate
        at += self._latency_s
        if self._jitter_s:
            at += self._luck.random() * self._jitter_s
        self._last_at = at = max(at, self._last_at)
        self.flying_bytes += size
        return at

    def landed(self, size: int) -> None:
        """Record the delivery of a packet of ``size`` bytes."""
        self.flying_bytes -= size
