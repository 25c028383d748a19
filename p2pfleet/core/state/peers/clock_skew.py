"""Estimate the offset between this machine's wall clock and those of its peers.

A peer record is at most ``FRESH_MS`` old when a new peer receives it, so its issue time gives the
sender's clock to within half of that. The estimate is the median over several peers, which an
attacker cannot move without controlling half of them.
"""

import statistics

import msgspec

from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.model.network import CLOCK_SKEW_MS

FRESH_MS = 60_000
PEERS_MIN = 3
PEERS_MAX = 64


class ClockSkew(msgspec.Struct):
    """What peers' records say about this machine's wall clock.

    Attributes:
        heard: By peer, how many milliseconds its clock was ahead of this one when last heard.
        lead_ms: How far this clock is ahead of the median of ``heard``; ``None`` if that is empty.
    """

    heard: dict[PeerId, int] = {}
    lead_ms: int | None = None

    def take(self, peer: PeerId, issued_ms: int, wall_ms: int) -> None:
        """Note the issue time of a record that ``peer`` has just sent."""
        self.heard.pop(peer, None)
        if len(self.heard) >= PEERS_MAX:
            del self.heard[next(iter(self.heard))]
        self.heard[peer] = issued_ms + FRESH_MS // 2 - wall_ms
        self._estimate()

    def left(self, peer: PeerId) -> None:
        """Forget a disconnected peer whose clock differs, if fewer than ``PEERS_MIN`` are known."""
        if len(self.heard) < PEERS_MIN and abs(self.heard.get(peer, 0)) > CLOCK_SKEW_MS:
            del self.heard[peer]
            self._estimate()

    def moved(self, by_ms: int) -> None:
        """Note that this machine's clock was set forward by ``by_ms`` (back, if negative)."""
        self.heard = {peer: ahead - by_ms for peer, ahead in self.heard.items()}
        self._estimate()

    def _estimate(self) -> None:
        self.lead_ms = -int(statistics.median(self.heard.values())) if self.heard else None

    @property
    def excess_ms(self) -> int:
        """How far this clock is ahead of its peers'; 0 if it is not, or within the tolerance."""
        return self.lead_ms if self.lead_ms is not None and self.lead_ms > CLOCK_SKEW_MS else 0

    def confirmed(self, at: Millis, latest: Millis) -> Millis:
        """Return when a job's expiry or deadline takes effect, by the monotonic clock.

        This clock may be ahead, so the peers' clocks must reach that moment too.

        Args:
            at: When this machine's wall clock shows that moment.
            latest: When the moment has passed whatever any wall clock says. Neither solitude nor
                lying peers delay it further.
        """
        agreed = latest if self.lead_ms is None else min(latest, at + self.excess_ms)
        return Millis(max(at, agreed))

    @property
    def ahead_ms(self) -> int | None:
        """How far this clock is ahead of its peers' (behind: negative); ``None``: too few."""
        return self.lead_ms if len(self.heard) >= PEERS_MIN else None

    @property
    def warning(self) -> str:
        """The warning for the owner; empty if the clocks agree."""
        ahead = self.lead_ms
        if ahead is None or abs(ahead) <= CLOCK_SKEW_MS:
            return ""
        few = len(self.heard) < PEERS_MIN
        if few and any(abs(one) <= CLOCK_SKEW_MS for one in self.heard.values()):
            return ""
        side = "ahead of" if ahead > 0 else "behind"
        # With one or two peers, theirs may be the wrong one.
        remedy = "check both, and set the wrong one" if few else "set it"
        effect = ""
        if abs(ahead) > CLOCK_SKEW_MS + FRESH_MS // 2:
            effect = "; until then this node and its peers reject each other's messages"
        return (
            f"this machine's clock is {_span(abs(ahead))} {side} its peers': {remedy}"
            f" (turn on automatic time; on Linux, timedatectl set-ntp true){effect}"
        )


def _span(ms: int) -> str:
    minutes = round(ms / 60_000)
    if minutes < 120:
        return f"{minutes} min"
    return f"{round(minutes / 60)} h" if minutes < 48 * 60 else f"{round(minutes / 1440)} days"
