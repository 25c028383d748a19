"""The owner's weekly table of prices and carbon intensities, by weekday and local hour."""

from datetime import UTC, datetime, timedelta, tzinfo
from typing import Annotated, Any
from zoneinfo import ZoneInfo

import msgspec
from msgspec import Meta

from p2pfleet.adapters.telemetry.intervals import merged
from p2pfleet.core.model.energy import DAY_MINUTES, EVERY_DAY, Stretch, Tariff
from p2pfleet.core.model.times import WEEKDAYS, days_of_week, minute_of_day

DAYS_AHEAD = 8
_WEEK_MINUTES = 7 * DAY_MINUTES
_MINUTE_MS = 60_000


class WeekHours(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One row: values for ``days`` from ``start`` until just before ``end``, in local time.

    An end that is not after the start is on the next day. Days may also be numbers (Monday 0), and
    times may be given as ``start_minute`` and ``end_minute``.
    """

    days: str | tuple[Annotated[int, Meta(ge=0, le=6)] | str, ...] = EVERY_DAY
    start: Any = None
    end: Any = None
    start_minute: Annotated[int, Meta(ge=0, lt=DAY_MINUTES)] | None = None
    end_minute: Annotated[int, Meta(ge=0, le=DAY_MINUTES)] | None = None
    price_per_kwh: Annotated[float, Meta(ge=-10_000, le=10_000)] | None = None
    carbon_g_per_kwh: Annotated[float, Meta(ge=0, le=5_000)] | None = None

    def __post_init__(self) -> None:
        self.span()

    def span(self) -> tuple[tuple[int, ...], int, int]:
        """Return the days, the first minute and the length in minutes. Raises ValueError."""
        listed = [self.days] if isinstance(self.days, str) else self.days
        days = days_of_week([WEEKDAYS[day] if isinstance(day, int) else day for day in listed])
        start = _minute("start", self.start, self.start_minute, 0) % DAY_MINUTES
        end = _minute("end", self.end, self.end_minute, DAY_MINUTES)
        return days, start, end - start if end > start else end - start + DAY_MINUTES


def _minute(key: str, written: object, minute: int | None, default: int) -> int:
    if written is None:
        return default if minute is None else minute
    if minute is not None:
        raise ValueError(f"set either {key} or {key}_minute, not both")
    return minute_of_day(written)


def zone_of(name: str) -> tzinfo | None:
    """The time zone of a name; ``None``, the machine's own, for an empty one. Raises ValueError."""
    if not name:
        return None
    try:
        return ZoneInfo(name)
    except OSError, ValueError, KeyError:
        raise ValueError(f"{name!r} is not a known time zone") from None


def week_tariff(hours: tuple[WeekHours, ...], zone: tzinfo | None, now: datetime) -> Tariff:
    """The tariff from the hour of ``now`` (UTC) for eight days, changes of the clock included."""
    week: list[tuple[float | None, float | None]] = [(None, None)] * _WEEK_MINUTES
    for one in hours:
        days, start, length = one.span()
        for day in days:
            for minute in range(start, start + length):
                at = (day * DAY_MINUTES + minute) % _WEEK_MINUTES
                price, carbon = week[at]
                week[at] = (
                    price if one.price_per_kwh is None else one.price_per_kwh,
                    carbon if one.carbon_g_per_kwh is None else one.carbon_g_per_kwh,
                )
    prices: list[Stretch] = []
    carbons: list[Stretch] = []
    hour = now.astimezone(UTC).replace(minute=0, second=0, microsecond=0)
    for quarter in range(DAYS_AHEAD * 24 * 4):
        # The clock changes on a quarter of an hour, anywhere and always.
        moment = hour + timedelta(minutes=15 * quarter)
        local = moment.astimezone(zone)
        first = local.weekday() * DAY_MINUTES + local.hour * 60 + local.minute
        start_ms = round(moment.timestamp()) * 1000
        for minute in range(15):
            price, carbon = week[(first + minute) % _WEEK_MINUTES]
            at_ms = start_ms + minute * _MINUTE_MS
            _extend(prices, at_ms, price)
            _extend(carbons, at_ms, carbon)
    return Tariff(merged(prices, "price_per_kwh"), merged(carbons, "carbon_g_per_kwh"))


def _extend(stretches: list[Stretch], at_ms: int, value: float | None) -> None:
    if value is None:
        return
    if stretches and stretches[-1].end_ms == at_ms and stretches[-1].value == value:
        stretches[-1] = Stretch(stretches[-1].start_ms, at_ms + _MINUTE_MS, value)
    else:
        stretches.append(Stretch(at_ms, at_ms + _MINUTE_MS, value))
