"""Weekly schedules in local time: allowed hours, their next change, and the end of a day.

When the clock moves forward, the skipped hours do not exist, and a window that starts in them
starts at the change. When it moves back, the repeated hour and any window in it occur twice.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Sequence
from functools import lru_cache

from p2pfleet.core.model.energy import DAY_MINUTES, Clock, Departure, Plan, Windows

WEEK_MINUTES = 7 * DAY_MINUTES
MINUTE_MS = 60_000
DAY_MS = DAY_MINUTES * MINUTE_MS
_THURSDAY = 3  # 1970-01-01 was one


def local_ms(utc_ms: int, clock: Clock) -> int:
    """What clocks on the wall show at ``utc_ms``, as milliseconds since 1970."""
    changed = clock.changes_ms is not None and utc_ms >= clock.changes_ms
    return utc_ms + 1000 * (clock.next_offset_s if changed else clock.offset_s)


def utc_of(local: int, clock: Clock, after_ms: int) -> int:
    """When clocks on the wall first show ``local`` or later, ``after_ms`` (UTC), at which they show
    something earlier."""
    change = clock.changes_ms
    if change is not None and after_ms >= change:
        return local - 1000 * clock.next_offset_s
    before = local - 1000 * clock.offset_s
    if change is None or before < change:
        return before
    return max(change, local - 1000 * clock.next_offset_s)


def day_of(utc_ms: int, clock: Clock) -> int:
    """The local date, as days since 1970."""
    return local_ms(utc_ms, clock) // DAY_MS


def midnight(clock: Clock) -> int:
    """When the next local day begins (UTC)."""
    return utc_of((day_of(clock.utc_ms, clock) + 1) * DAY_MS, clock, clock.utc_ms)


def weekday_of(local: int) -> int:
    """The day of the week, Monday 0."""
    return (local // DAY_MS + _THURSDAY) % 7


@lru_cache(maxsize=64)
def timetable(windows: Windows) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """The week as stretches: the minutes of the week at which they begin (Monday 0:00 is 0, and the
    first), and the share of the processor that each allows (percent; 0: closed)."""
    spans: list[tuple[int, int, int]] = []
    for window in windows:
        lasts = (window.end_minute - window.start_minute) % DAY_MINUTES or DAY_MINUTES
        for day in window.days:
            start = day * DAY_MINUTES + window.start_minute
            spans.append((start, min(start + lasts, WEEK_MINUTES), window.share_pct))
            if start + lasts > WEEK_MINUTES:
                spans.append((0, start + lasts - WEEK_MINUTES, window.share_pct))
    starts, shares = [0], [0 if windows else 100]
    edges = sorted({0} | {edge for start, end, _ in spans for edge in (start, end % WEEK_MINUTES)})
    for edge in edges:
        share = max((share for start, end, share in spans if start <= edge < end), default=0)
        if not windows or share == shares[-1]:
            continue
        if edge > starts[-1]:
            starts.append(edge)
            shares.append(share)
        else:
            shares[-1] = share
    return tuple(starts), tuple(shares)


def share_at(windows: Windows, utc_ms: int, clock: Clock) -> int:
    """Which share of the processor the week allows at ``utc_ms`` (percent; 0: none)."""
    starts, shares = timetable(windows)
    return shares[bisect_right(starts, _minute(local_ms(utc_ms, clock))) - 1]


def next_time(
    windows: Windows, clock: Clock, wanted: Callable[[int], bool], from_ms: int
) -> int | None:
    """When the week first allows a share that is ``wanted``, ``from_ms`` or later (UTC); ``None``
    if it never does."""
    starts, shares = timetable(windows)
    at = from_ms
    # Once round the week, once more for an hour that comes twice, and the change of the clocks.
    for _ in range(2 * len(starts) + 3):
        local = local_ms(at, clock)
        minute = _minute(local)
        here = bisect_right(starts, minute) - 1
        if wanted(shares[here]):
            return at
        edge = starts[here + 1] if here + 1 < len(starts) else WEEK_MINUTES
        then = utc_of((local // MINUTE_MS + edge - minute) * MINUTE_MS, clock, at)
        change = clock.changes_ms
        at = change if change is not None and at < change < then else then
    return None


def next_departure(departures: Sequence[Departure], clock: Clock, lapses_ms: int) -> Plan | None:
    """The first of the weekly trips that has not passed ``lapses_ms`` ago; ``None``: there is none.

    Of several at one time the longest is meant.
    """
    found: list[tuple[int, float]] = []
    now = local_ms(clock.utc_ms, clock)
    for departure in departures:
        for ahead in range(-1, 9):
            day = now // DAY_MS + ahead
            if weekday_of(day * DAY_MS) not in departure.days:
                continue
            local = day * DAY_MS + departure.minute * MINUTE_MS
            at = utc_of(local, clock, clock.utc_ms if local > now else local - now + clock.utc_ms)
            if at + lapses_ms > clock.utc_ms:
                found.append((at, -departure.trip_km))
                break
    if not found:
        return None
    at, trip_km = min(found)
    return Plan(at, -trip_km)


def first_trip(*plans: Plan | None) -> Plan | None:
    """The earliest of several plans, of which some may be none; the longest of one time."""
    known = [plan for plan in plans if plan is not None]
    return min(known, key=lambda plan: (plan.departs_ms, -plan.trip_km), default=None)


def _minute(local: int) -> int:
    return (local // MINUTE_MS + _THURSDAY * DAY_MINUTES) % WEEK_MINUTES
