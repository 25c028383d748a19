"""The inputs of a policy decision, and the verdict of a single limit."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache

import msgspec

from p2pfleet.core.model.energy import (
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
    """Whether the sun counts as enough, and since when that seems to have changed."""

    enough: bool = False
    since: Millis | None = None


class Past(msgspec.Struct, frozen=True):
    """What earlier decisions left behind. ``latched`` are the limits that were overstepped and not
    made good since; ``units`` is how many units are running."""

    latched: tuple[Code, ...] = ()
    solar: Solar = Solar()
    used: Used = Used()
    units: int = 0


class Verdict(msgspec.Struct, frozen=True):
    """A reason against computing, what ends it, when that is (UTC), and whether that is an
    estimate. ``missing``: it is only that somebody needs to be heard."""

    reason: Reason
    way: Way
    ends_ms: int | None = None
    estimated: bool = False
    missing: bool = False


class Situation:
    """All that a decision looks at, at one time. ``window_pct`` is the share of the processor that
    the owner's hours allow now."""

    __slots__ = (
        "clock", "latches", "order", "past", "plan", "preferences", "readings", "tariff",
        "window_pct",
    )  # fmt: skip

    def __init__(
        self,
        readings: Readings,
        preferences: Preferences,
        clock: Clock,
        past: Past,
        plan: Plan | None,
        tariff: Tariff,
        order: Order,
    ) -> None:
        self.preferences = preferences
        self.clock = clock
        self.past = past
        self.plan = plan
        self.tariff = tariff
        self.order = order
        self.readings = readings
        self.latches: list[Code] = []
        windows = preferences.windows
        self.window_pct = share_at(windows, clock.utc_ms, clock) if windows else 100

    def missing(self, preference: str, *names: str) -> Verdict:
        """What to say if none of the sensors can be believed, or none says what is needed."""
        silent_ms = self.readings.silent_ms(names)
        if silent_ms is not None and silent_ms < self.preferences.stale_after_s * 1000:
            silent_ms = None
        code: Code = "unheard" if silent_ms is None else "stale"
        silent_s = None if silent_ms is None else silent_ms / 1000
        reason = Reason(code, preference, silent_s, self.preferences.stale_after_s, sensors=names)
        return Verdict(reason, Way("heard", names), missing=True)

    def latched(self, code: Code) -> bool:
        """Whether a limit was overstepped before."""
        return code in self.past.latched

    def latch(self, code: Code) -> None:
        """Remember that a limit is overstepped, or is not known to be made good."""
        if code not in self.latches:
            self.latches.append(code)

    def keep_latch(self, code: Code) -> None:
        """What was overstepped and cannot be seen now is not made good."""
        if self.latched(code):
            self.latch(code)


Limit = Callable[[Situation], Verdict | None]
"""What one thing has to say against computing; ``None``: nothing."""


@cache
def is_so(name: str, value: bool) -> Way:
    """The way out that a sensor says yes, or no."""
    return Way("reading", (name,), "is", float(value))


def unless(
    situation: Situation, preference: str, name: str, wanted: bool, code: Code
) -> Verdict | None:
    """Speaks against computing unless a sensor says what is ``wanted``; if a preference is on."""
    if not getattr(situation.preferences, preference):
        return None
    value = situation.readings.flag(name)
    if value is None:
        return situation.missing(preference, name)
    return None if value is wanted else _against(code, preference, name, wanted)


@cache
def _against(code: Code, preference: str, name: str, wanted: bool) -> Verdict:
    return Verdict(Reason(code, preference), is_so(name, wanted))
