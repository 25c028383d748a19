"""Estimate a peer's speed from the arrival times of its claims and commitments."""

import msgspec

from p2pfleet.core.model.ids import Millis

DECAY = 0.75


class Pace(msgspec.Struct, array_like=True, gc=False):
    """One peer's recent speed in one job.

    Attributes:
        since: Its last commitment, or when it began to hold claims if that is later.
        busy_ms: The time for which it held claims before that; older periods count less.
        done: The units that it committed to in that time, weighted alike.
        turnaround_ms: The moving average of the time from a claim to its end.
    """

    since: Millis
    busy_ms: float = 0.0
    done: float = 0.0
    turnaround_ms: float = 0.0

    def ended(self, claimed: Millis, done: int, now: Millis) -> None:
        """Note a commitment to ``done`` units, or that the peer released its last claim."""
        took = float(now - claimed)
        self.turnaround_ms = (self.turnaround_ms + took) / 2 if self.busy_ms else took
        self.busy_ms = DECAY * self.busy_ms + now - self.since
        self.done = DECAY * self.done + done
        self.since = now

    def needs_ms(self, units: int) -> float:
        """Estimate the time for ``units`` held at once.

        The rate alone overstates it for a peer with idle slots, and the turnaround alone for one
        whose units used to queue.
        """
        return min(self.turnaround_ms, units * self.busy_ms / max(1.0, self.done))
