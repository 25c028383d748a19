"""Combine the limits: report the strongest reason, and resume only when all have cleared.

At equal strength, a known reason takes precedence over a missing reading. At any strength, so does
a source's word that the car sleeps or has left, because that is why its readings are missing.
"""

from collections.abc import Iterator, Sequence
from functools import partial
from math import floor as whole
from operator import eq, lt
from typing import NamedTuple

import msgspec

from p2pfleet.core.model.energy import (
    KINDS,
    Clock,
    Code,
    Decision,
    Plan,
    Preferences,
    Reason,
    Sure,
    Way,
)
from p2pfleet.core.model.ids import Millis
from p2pfleet.core.model.permission import Permission
from p2pfleet.core.rules.energy import battery, limits, supply
from p2pfleet.core.rules.energy.readings import Readings
from p2pfleet.core.rules.energy.situation import Limit, Situation, Verdict
from p2pfleet.core.rules.energy.week import next_time

LEVELS: tuple[tuple[str, tuple[Limit, ...]], ...] = (
    (
        "safety",
        (limits.driving, limits.parked, limits.user_present, limits.updating, limits.asleep),
    ),
    ("person", (limits.asked, limits.listed_program)),
    ("battery", (battery.plugged, battery.mains, battery.floor, battery.reach)),
    ("temperature", (limits.pack, limits.cabin, limits.processor, limits.outside)),
    (
        "caps",
        (
            limits.daily_energy,
            limits.session_energy,
            limits.daily_traffic,
            limits.metered_traffic,
        ),
    ),
    ("price", (supply.source,)),
    (
        "convenience",
        (
            limits.hours,
            limits.user_active,
            limits.others_cpu,
            limits.climate,
            limits.sentry,
            limits.network,
        ),
    ),
)
"""All limits, the strongest first."""

SOFT: frozenset[Code] = frozenset({"price", "carbon", "solar", "others_cpu", "climate", "sentry"})
"""Reasons that must last for the dwell time before they pause running work."""

TIMED: frozenset[Code] = frozenset({"asked", "finished", "window", "daily_kwh", "daily_mb"})
"""Reasons that end by the clock or by an order, after which work resumes without a dwell time."""

LEAVES: frozenset[Code] = frozenset(
    {"driving", "not_parked", "user_present", "daily_mb", "metered_mb", "program"}
)
"""Reasons that kill the sandboxes and release claims at once, instead of freezing work.

A frozen model would keep the memory that a game needs.
"""

WARM_STEPS = ((2.0, 25), (4.0, 50), (6.0, 75))
"""Pairs of (degrees below a temperature limit, CPU share in percent allowed within them)."""

WARM: tuple[tuple[Code, str, str], ...] = (
    ("battery_warm", "max_battery_celsius", "battery_celsius"),
    ("cabin_warm", "max_cabin_celsius", "cabin_celsius"),
    ("cpu_warm", "max_cpu_celsius", "cpu_celsius"),
)


class Throttle(msgspec.Struct, frozen=True):
    """A CPU share in percent, its reason, and what lifts it when."""

    share_pct: int
    reason: Reason
    way: Way | None = None
    lifts_ms: int | None = None


FREE = Throttle(100, Reason("free"))


class Judgement(NamedTuple):
    """The reasons to pause, strongest first, and the limits that are ``latched`` as exceeded.

    ``settled`` is the throttle from settings and schedule, ``sensed`` that from temperatures. Both
    are ``FREE`` if a verdict pauses the machine anyway.
    """

    verdicts: tuple[Verdict, ...]
    settled: Throttle
    sensed: Throttle
    latched: tuple[Code, ...]


def judge(situation: Situation) -> Judgement:
    """Evaluate every limit."""
    verdicts: list[Verdict] = []
    for _, level in LEVELS:
        missing: list[Verdict] = []
        for limit in level:
            verdict = limit(situation)
            if verdict is not None:
                (missing if verdict.missing else verdicts).append(verdict)
        verdicts += missing
    verdicts = _explained(verdicts, situation.readings)
    if any(each.reason.code not in SOFT and each.reason.code not in TIMED for each in verdicts):
        return Judgement(tuple(verdicts), FREE, FREE, tuple(situation.latches))
    settled = min(_settled(situation), key=_share, default=FREE)
    sensed = min(_sensed(situation), key=_share, default=FREE)
    return Judgement(tuple(verdicts), settled, sensed, tuple(situation.latches))


def _explained(verdicts: list[Verdict], readings: Readings) -> list[Verdict]:
    """Replace the car's missing readings by its absence, if a source reports that.

    A sensor that has never reported may be missing when the car is back too, so it is kept, last.
    """
    lacks = [each for each in verdicts if each.missing and _is_of_car(each.reason)]
    absence = limits.absence(readings) if lacks else None
    if absence is None:
        return verdicts
    never = [each for each in lacks if not any(map(readings.heard, each.reason.sensors))]
    others = [each for each in verdicts if each not in lacks]
    if any(each.reason.code == absence.reason.code for each in others):
        return others + never
    if never == lacks:
        return verdicts
    others.insert(verdicts.index(lacks[0]), absence)
    return others + never


def _is_of_car(reason: Reason) -> bool:
    return any(KINDS[name].source == "car" for name in reason.sensors)


def _share(throttle: Throttle) -> int:
    return throttle.share_pct


def _settled(situation: Situation) -> Iterator[Throttle]:
    """Yield the throttles that follow from the owner's settings and schedule."""
    preferences, clock = situation.preferences, situation.clock
    share = preferences.cpu_share_pct
    if share < 100:
        yield Throttle(share, Reason("cpu_share", "cpu_share_pct", share, share))
    if preferences.max_power_w is not None and preferences.full_power_w is not None:
        most, full = preferences.max_power_w, preferences.full_power_w
        share = max(1, whole(100 * most / full)) if most < full else 100
        if share < 100:
            yield Throttle(share, Reason("max_power", "max_power_w", full, most))
    share = situation.window_pct
    if 0 < share < 100:
        lifts_ms = next_time(preferences.windows, clock, partial(lt, share), clock.utc_ms)
        reason = Reason("window_share", "windows", share, share)
        yield Throttle(share, reason, Way("time"), lifts_ms)


def _sensed(situation: Situation) -> Iterator[Throttle]:
    """Yield the throttles of temperatures that approach their limits."""
    for code, preference, name in WARM:
        most = limits.heat_limit(situation, preference)
        value = None if most is None else situation.readings.number(name)
        if most is None or value is None:
            continue
        for degrees, share in WARM_STEPS:
            if most - value < degrees:
                back = most - WARM_STEPS[-1][0]
                reason = Reason(code, preference, value, most, back)
                yield Throttle(share, reason, Way("reading", (name,), "at most", back))
                break


# ---- decisions -------------------------------------------------------------------------------


def soft(verdict: Verdict) -> bool:
    return verdict.reason.code in SOFT


def timed(verdict: Verdict) -> bool:
    return verdict.reason.code in TIMED


def paused(
    verdicts: Sequence[Verdict], quiet_ms: int | None, dwell_ms: int, situation: Situation
) -> Decision:
    """Return a pause for the first verdict. It ends after all of them, and after ``quiet_ms``."""
    first = verdicts[0]
    resume_ms: int | None = None
    sure: Sure = ""
    if first.ends_ms is not None:
        ends = [
            each.ends_ms + (0 if timed(each) else dwell_ms)
            for each in verdicts
            if each.ends_ms is not None
        ]
        cleared_ms = max(ends if quiet_ms is None else [*ends, quiet_ms])
        if cleared_ms > situation.clock.utc_ms:  # else it is overdue, so the end is unknown
            resume_ms = _allowed_from(cleared_ms, dwell_ms, situation)
            is_open = len(ends) < len(verdicts)
            if resume_ms is None or is_open or battery.sleeps_before(situation, resume_ms):
                resume_ms, sure = resume_ms or cleared_ms, "not before"
            else:
                sure = "about" if any(each.estimated for each in verdicts) else "at"
    return Decision("pause", 0, first.reason, False, resume_ms, sure, first.way)


def settling(quiet_ms: int, dwell_ms: int, situation: Situation) -> Decision:
    """Return the pause that waits out the dwell time after all limits have cleared."""
    reason = Reason("settling", "dwell_s", limit=dwell_ms / 1000)
    return paused([Verdict(reason, Way("time"), quiet_ms - dwell_ms)], None, dwell_ms, situation)


def _allowed_from(at_ms: int, dwell_ms: int, situation: Situation) -> int | None:
    """Return the first time from ``at_ms`` on that the hours and the tariff allow, if it is known.

    They may allow work now and forbid it by the time that the present reasons have ended.
    """
    preferences, tariff = situation.preferences, situation.tariff
    while True:  # each round passes a period of the tariff
        opens_ms = next_time(preferences.windows, situation.clock, bool, at_ms)
        if opens_ms is None or not supply.is_dear(preferences, tariff, opens_ms):
            return opens_ms
        cheap_ms = supply.cheap_at(preferences, tariff, opens_ms)
        if cheap_ms is None:
            return None
        at_ms = cheap_ms + dwell_ms


def running(throttle: Throttle, finishing: bool) -> Decision:
    """Return the decision to run with ``throttle``. If ``finishing``, no new unit starts."""
    share, reason = throttle.share_pct, throttle.reason
    return Decision(
        "run" if share == 100 else "throttle",
        share,
        Reason("finishing") if finishing else reason,
        not finishing,
        throttle.lifts_ms,
        "" if throttle.lifts_ms is None else "at",
        throttle.way,
    )


# ---- leases ----------------------------------------------------------------------------------


def open_until(preferences: Preferences, clock: Clock, plan: Plan | None = None) -> int | None:
    """Return the next departure or end of the allowed hours (UTC; may be past), or ``None``."""
    ends: list[int] = []
    if plan is not None and plan.departs_ms + battery.PLAN_LAPSES_MS > clock.utc_ms:
        ends.append(plan.departs_ms)
    closes = next_time(preferences.windows, clock, partial(eq, 0), clock.utc_ms)
    if closes is not None:
        ends.append(closes)
    return min(ends, default=None)


def permission(decision: Decision, ends_at: Millis | None) -> Permission:
    """Turn a decision into a permission. ``ends_at`` is :func:`open_until`, made monotonic."""
    if decision.action == "pause":
        leaves = decision.reason.code in LEAVES
        return Permission("leave" if leaves else "pause", False, None, decision.sentence)
    reason = "" if decision.reason.code == "free" else decision.sentence
    return Permission("run", decision.takes_units, ends_at, reason)
