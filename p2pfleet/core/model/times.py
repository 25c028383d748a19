"""Parse times of day and weekdays as people write them in ``node.toml``."""

import re

WEEKDAYS = ("Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday")

_TIME = re.compile(r"([0-9]{1,2})(?:[:.]([0-5][0-9])(?::00)?)? ?(?:([ap])\.?m\.?)?")
_DAY_RANGES = {"weekdays": "mon-fri", "weekend": "sat-sun", "weekends": "sat-sun"}


def minute_of_day(written: object) -> int:
    """Return the minute, 0 to 1440, of ``6:00``, ``06:00``, ``10 pm`` or a TOML local time.

    Raises:
        ValueError: It is not a time of day. A bare number is none: it could be an hour or a minute.
    """
    text = str(written)[:40]
    match = _TIME.fullmatch(" ".join(text.lower().split()))
    if match is not None and not isinstance(written, int | float):
        hour, minute, half = int(match[1]), int(match[2] or 0), match[3]
        if half and 1 <= hour <= 12:
            return (hour % 12 + (12 if half == "p" else 0)) * 60 + minute
        if not half and match[2] and (hour, minute) <= (24, 0):
            return hour * 60 + minute
    raise ValueError(f'{text!r} is not a time of day; write it in quotes, like "06:30" or "22:00"')


def days_of_week(written: object) -> tuple[int, ...]:
    """Return the days, Monday 0, of names and ranges: ``["Mon", "tuesday"]``, ``"fri-sun"``.

    Raises:
        ValueError: There is no day, or a name is unknown.
    """
    listed = written if isinstance(written, list | tuple) else [written]
    days: set[int] = set()
    for name in (part.strip() for item in listed for part in str(item).split(",")):
        ends = re.split("[-\N{EN DASH}]", _DAY_RANGES.get(name.lower(), name), maxsplit=1)
        first, last = _day(ends[0]), _day(ends[-1])
        days |= {(first + step) % 7 for step in range((last - first) % 7 + 1)}
    if not days:
        raise ValueError('needs at least one day, like ["mon"]')
    return tuple(sorted(days))


def _day(name: str) -> int:
    prefix = name.strip().rstrip(".").capitalize()
    for number, day in enumerate(WEEKDAYS):
        if len(prefix) >= 2 and day.startswith(prefix):
            return number
    raise ValueError(
        f'{name[:40]!r} is not a day; write mon, tue, wed, thu, fri, sat, sun or "mon-fri"'
    )
