"""Combine the limits: report the strongest reason, and resume only when all have cleared.

At equal strength, a known reason takes precedence over a missing reading: "the car is asleep" is
more useful than "no data about the car".
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from math import floor as whole
from operator import eq, lt
from typing import NamedTuple

import msgspec

from p2pfleet.core.model.energy import (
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
from p2pfleet.core.rules.energy.situation import Limit, Situation, Verdict
from p2pfleet.core.rules.energy.week import next_time

LEVELS: tuple[tuple[str, tuple[Limit, ...]], ...] = (
    (
        "safety",
        (limits.driving, limits.parked, limits.user_present, limits.updating, limits.asleep),
    ),
    ("person", (limits.asked,)),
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
"""Reasons that have to last for a dwell before work that runs is paused; all others act at once."""

TIMED: frozenset[Code] = frozenset({"asked", "finished", "window", "daily_kwh", "daily_mb"})
"""Reasons that end by the clock, or by the person's word: work goes on at once, while after any
other it has to be quiet for a dwell first."""

LEAVES: frozenset[Code] = frozenset({"driving", "not_parked", "user_present"})
"""Reasons for which children end and claims are given back at once, instead of standing still."""

WARM_STEPS = ((2.0, 25), (4.0, 50), (6.0, 75))
"""Closer than so many degrees below a limit of temperature, this share (percent) is left."""

WARM: tuple[tuple[Code, str, str], ...] = (
    ("battery_warm", "max_battery_celsius", "battery_celsius"),
    ("cabin_warm", "max_cabin_celsius", "cabin_celsius"),
    ("cpu_warm", "max_cpu_celsius", "cpu_celsius"),
)


class Throttle(msgspec.Struct, frozen=True):
    """A share of the processor (percent), why, and what lifts it."""

    share_pct: int
    reason: Reason
    way: Way | None = None
    lifts_ms: int | None = None


FREE = Throttle(100, Reason("free"))


class Judgement(NamedTuple):
    """All that speaks against computing, the strongest first; what the owner's settings and the
    clock leave of the processor, and what temperatures leave (all of it where a verdict pauses the
    machine anyway); the limits that are overstepped."""

    verdicts: tuple[Verdict, ...]
    settled: Throttle
    sensed: Throttle
    latched: tuple[Code, ...]


def judge(situation: Situation) -> Judgement:
    """What every limit has to say about a situation."""
    verdicts: list[Verdict] = []
    for _, level in LEVELS:
        missing: list[Verdict] = []
        for limit in level:
            verdict = limit(situation)
            if verdict is not None:
                (missing if verdict.missing else verdicts).append(verdict)
        verdicts += missing
    if any(each.reason.code not in SOFT and each.reason.code not in TIMED for each in verdicts):
        return Judgement(tuple(verdicts), FREE, FREE, tuple(situation.latches))
    settled = min(_settled(situation), key=_share, default=FREE)
    sensed = min(_sensed(situation), key=_share, default=FREE)
    return Judgement(tuple(verdicts), settled, sensed, tuple(situation.latches))


def _share(throttle: Throttle) -> int:
    return throttle.share_pct


def _settled(situation: Situation) -> Iterator[Throttle]:
    """What the owner's settings leave of the processor."""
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
    """What temperatures leave of the processor: less and less before it would be a pause."""
    for code, preference, name in WARM:
        most: float | None = getattr(situation.preferences, preference)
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
    """Whether work that runs goes on for a dwell before the verdict pauses it."""
    return verdict.reason.code in SOFT


def timed(verdict: Verdict) -> bool:
    """Whether work goes on at once when the verdict ends."""
    return verdict.reason.code in TIMED


def paused(
    verdicts: Sequence[Verdict], quiet_ms: int | None, dwell_ms: int, clock: Clock
) -> Decision:
    """A pause for the first of ``verdicts``, all of which have to end. ``quiet_ms``: until when it
    has to be quiet already because of what is over (UTC)."""
    first = verdicts[0]
    resume_ms: int | None = None
    sure: Sure = ""
    if first.ends_ms is not None:
        ends = [
            each.ends_ms + (0 if timed(each) else dwell_ms)
            for each in verdicts
            if each.ends_ms is not None
        ]
        resume_ms = max(ends if quiet_ms is None else [*ends, quiet_ms])
        if len(ends) < len(verdicts):
            sure = "not before"
        else:
            sure = "about" if any(each.estimated for each in verdicts) else "at"
        if resume_ms <= clock.utc_ms:  # what should have ended has not: nobody knows when it will
            resume_ms, sure = None, ""
    return Decision("pause", 0, first.reason, False, resume_ms, sure, first.way)


def settling(quiet_ms: int, dwell_ms: int) -> Decision:
    """A pause because something spoke against computing until just now."""
    reason = Reason("settling", "dwell_s", limit=dwell_ms / 1000)
    return Decision("pause", 0, reason, False, quiet_ms, "at", Way("time"))


def running(throttle: Throttle, finishing: bool) -> Decision:
    """Work goes on with a share of the processor; ``finishing``: nothing new is begun."""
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
    """By when work that is begun now has to be done (UTC): before the planned departure, and before
    the owner's hours end. ``None``: whenever. What has passed already leaves time for nothing."""
    ends: list[int] = []
    if plan is not None and plan.departs_ms + battery.PLAN_LAPSES_MS > clock.utc_ms:
        ends.append(plan.departs_ms)
    closes = next_time(preferences.windows, clock, partial(eq, 0), clock.utc_ms)
    if closes is not None:
        ends.append(closes)
    return min(ends, default=None)


def permission(decision: Decision, ends_at: Millis | None) -> Permission:
    """What a decision allows the node; ``ends_at`` is :func:`open_until` by the node's own clock.

    Where somebody is about to drive, or to use the machine, everything ends at once.
    """
    if decision.action == "pause":
        leaves = decision.reason.code in LEAVES
        return Permission("leave" if leaves else "pause", False, None, decision.sentence)
    reason = "" if decision.reason.code == "free" else decision.sentence
    return Permission("run", decision.takes_units, ends_at, reason)
