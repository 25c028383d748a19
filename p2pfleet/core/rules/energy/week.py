"""Weekly schedules in local time: allowed hours, their next change, and the end of a day.

When the clock moves forward, the skipped hours do not exist, and a window that starts in them
starts at the change. When it moves back, the repeated hour and any window in it occur twice.
"""

from bisect import bisect_right
from collections.abc import Callable, Sequence
from functools import lru_cache

from p2pfleet.core.model.energy import DAY_MINUTES, Clock, Departure, Plan, Windows

WEEK_MINUTES = 7 * DAY_MINUTES
MINUTE_MS = 60_000
DAY_MS = DAY_MINUTES * MINUTE_MS
_THURSDAY = 3  # the weekday of 1970-01-01


def local_ms(utc_ms: int, clock: Clock) -> int:
    """Convert UTC to local time, both in milliseconds since 1970."""
    changed = clock.changes_ms is not None and utc_ms >= clock.changes_ms
    return utc_ms + 1000 * (clock.next_offset_s if changed else clock.offset_s)


def utc_of(local: int, clock: Clock, after_ms: int) -> int:
    """Return the first UTC time after ``after_ms`` at which local time reaches ``local``."""
    change = clock.changes_ms
    if change is not None and after_ms >= change:
        return local - 1000 * clock.next_offset_s
    before = local - 1000 * clock.offset_s
    if change is None or before < change:
        return before
    return max(change, local - 1000 * clock.next_offset_s)


def day_of(utc_ms: int, clock: Clock) -> int:
    """Return the local date, in days since 1970."""
    return local_ms(utc_ms, clock) // DAY_MS


def midnight(clock: Clock) -> int:
    """Return the start of the next local day (UTC)."""
    return utc_of((day_of(clock.utc_ms, clock) + 1) * DAY_MS, clock, clock.utc_ms)


def weekday_of(local: int) -> int:
    """Return the day of the week; Monday is 0."""
    return (local // DAY_MS + _THURSDAY) % 7


@lru_cache(maxsize=64)
def timetable(windows: Windows) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Return the week as a step function: start minutes from Monday 0:00, and their CPU shares."""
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
    """Return the CPU share in percent that the schedule allows at ``utc_ms``."""
    starts, shares = timetable(windows)
    return shares[bisect_right(starts, _minute(local_ms(utc_ms, clock))) - 1]


def next_time(
    windows: Windows, clock: Clock, wanted: Callable[[int], bool], from_ms: int
) -> int | None:
    """Return the first time from ``from_ms`` on (UTC) whose share is ``wanted``, or ``None``."""
    starts, shares = timetable(windows)
    at = from_ms
    # Enough steps for a whole week, a repeated hour and the clock change itself.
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
    """Return the first weekly trip that left less than ``lapses_ms`` ago or is still to come."""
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
    """Return the earliest plan; of simultaneous ones, the longest trip."""
    known = [plan for plan in plans if plan is not None]
    return min(known, key=lambda plan: (plan.departs_ms, -plan.trip_km), default=None)


def _minute(local: int) -> int:
    return (local // MINUTE_MS + _THURSDAY * DAY_MINUTES) % WEEK_MINUTES
