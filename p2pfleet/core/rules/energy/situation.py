"""The inputs of a policy decision, and the verdict of a single limit."""

from collections.abc import Callable
from functools import cache

import msgspec

from p2pfleet.core.model.energy import (
    LONG_AGO_MS,
    Clock,
    Code,
    Order,
    Plan,
    Preferences,
    Reason,
    Tariff,
    Used,
    Way,
)
from p2pfleet.core.model.ids import Millis
from p2pfleet.core.rules.energy.readings import Readings
from p2pfleet.core.rules.energy.week import share_at


class Solar(msgspec.Struct, frozen=True):
    """Whether the solar surplus counts as sufficient, and since when a change is pending."""

    enough: bool = False
    since: Millis | None = None


class Outlook(msgspec.Struct, frozen=True):
    """What a running node knows beyond its counters, which lag.

    ``spent`` is the traffic limit that leaves no room for work. ``kwh`` is the energy that may be
    used before the counter shows it.
    """

    spent: Code | None = None
    kwh: float = 0.0


class Past(msgspec.Struct, frozen=True):
    """State from earlier decisions: limits ``latched`` as exceeded, usage, and running units.

    ``program`` is one of ``pause_for_programs`` that ran at the last look, if any did.
    """

    latched: tuple[Code, ...] = ()
    solar: Solar = Solar()
    used: Used = Used()
    units: int = 0
    outlook: Outlook | None = None
    program: str = ""


class Verdict(msgspec.Struct, frozen=True):
    """A reason to pause, its resume condition and time (UTC). ``missing``: a sensor lacks data."""

    reason: Reason
    way: Way
    ends_ms: int | None = None
    estimated: bool = False
    missing: bool = False


class Situation(msgspec.Struct):
    """All inputs of one decision. ``window_pct`` is the CPU share that the schedule allows now."""

    readings: Readings
    preferences: Preferences
    clock: Clock
    past: Past
    plan: Plan | None
    tariff: Tariff
    order: Order
    latches: list[Code] = []
    window_pct: int = 100

    def __post_init__(self) -> None:
        if windows := self.preferences.windows:
            self.window_pct = share_at(windows, self.clock.utc_ms, self.clock)

    def missing(self, preference: str, *names: str) -> Verdict:
        """Return the verdict for a preference whose sensors give no usable value."""
        silent_ms = self.readings.silent_ms(names)
        if silent_ms is not None and silent_ms < self.preferences.stale_after_s * 1000:
            silent_ms = None
        code: Code = "unheard" if silent_ms is None else "stale"
        # A retained value is dated long ago, but its real age is unknown.
        silent_s = None if silent_ms is None or silent_ms >= LONG_AGO_MS else silent_ms / 1000
        reason = Reason(code, preference, silent_s, self.preferences.stale_after_s, sensors=names)
        return Verdict(reason, Way("heard", names), missing=True)

    def latched(self, code: Code) -> bool:
        """Whether the limit was exceeded at the previous decision."""
        return code in self.past.latched

    def latch(self, code: Code) -> None:
        """Mark a limit as exceeded, so that its resume threshold applies next time."""
        if code not in self.latches:
            self.latches.append(code)

    def keep_latch(self, code: Code) -> None:
        """Keep a limit latched while its sensor is missing."""
        if self.latched(code):
            self.latch(code)


Limit = Callable[[Situation], Verdict | None]
"""One limit: returns its reason to pause, or ``None``."""


@cache
def is_so(name: str, value: bool) -> Way:
    """Return the resume condition that a boolean sensor has ``value``."""
    return Way("reading", (name,), "is", float(value))


def unless(preference: str, name: str, wanted: bool, code: Code) -> Limit:
    """Return the limit that, if ``preference`` is on, pauses unless a sensor is ``wanted``."""
    against = Verdict(Reason(code, preference), is_so(name, wanted))

    def limit(situation: Situation) -> Verdict | None:
        if not getattr(situation.preferences, preference):
            return None
        value = situation.readings.flag(name)
        if value is None:
            return situation.missing(preference, name)
        return None if value is wanted else against

    return limit
