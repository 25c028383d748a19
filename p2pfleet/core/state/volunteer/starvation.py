"""Back off from a job whose inputs no peer delivers while its publisher is away."""

import msgspec

from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.rules.rates.backoff import AWAY_MAX_MS, backoff

FIRST_MS = 2_000


class Starvation(msgspec.Struct):
    """The units whose inputs were ``missing``. They are claimed again only when no other is left.

    Attributes:
        failures: The rounds of claims that have failed since the last execution.
        until: Nothing is claimed before this time.
        keepers: The job's keepers that were connected at the last look.
    """

    missing: dict[int, bool] = {}
    failures: int = 0
    until: Millis = Millis(0)
    keepers: frozenset[PeerId] | None = None

    def failed(self, number: int, now: Millis) -> None:
        """Note a unit without its input. Those that were claimed together count once."""
        self.missing[number] = True
        if now >= self.until:
            self.until = Millis(now + backoff(FIRST_MS, AWAY_MAX_MS, self.failures))
            self.failures += 1

    def fed(self) -> None:
        """End the back-off, because a unit has run."""
        self.failures, self.until, self.keepers = 0, Millis(0), None

    def may_end(self, keepers: frozenset[PeerId]) -> bool:
        """Return whether one of the connected ``keepers`` is new, and so may have the inputs."""
        before, self.keepers = self.keepers, keepers
        return before is not None and not keepers <= before
