"""When a volunteer may start to copy a pack, so that copies do not compete with the job itself."""

from __future__ import annotations

import msgspec

from p2pfleet.core.model.ids import Millis

DEFER_MS = 60_000
QUIET_MS = 5_000
SMALL_BYTES = 2**20
BYTES_A_MS = 1_000
ANNOUNCE_MS = 2_000


class Pacing(msgspec.Struct):
    """The next large pack may be copied at ``next_at``; with ``None``, all may be at once.

    No keeper is challenged before ``challenges_at``: a short job is over by then.
    """

    next_at: Millis | None = None
    announced_at: Millis | None = None
    challenges_at: Millis = Millis(0)

    def defer(self, now: Millis) -> None:
        """Copy nothing large for a while, and slowly after that."""
        self.next_at, self.challenges_at = Millis(now + DEFER_MS), Millis(now + QUIET_MS)

    def hurry(self) -> None:
        """Stop pacing, because the publisher is leaving or has left."""
        self.next_at, self.challenges_at = None, Millis(0)

    def announces(self, now: Millis) -> bool:
        """Return whether a leaving publisher is to say so again, and if so note that it did."""
        if self.announced_at is not None and now - self.announced_at < ANNOUNCE_MS:
            return False
        self.announced_at = now
        return True

    def waits(self, length: int, now: Millis) -> bool:
        """Return whether a copy of ``length`` bytes has to wait."""
        return self.next_at is not None and length > SMALL_BYTES and now < self.next_at

    def started(self, length: int, now: Millis) -> None:
        """Count a copy that starts now."""
        if self.next_at is not None and length > SMALL_BYTES:
            self.next_at = Millis(now + length // BYTES_A_MS)
