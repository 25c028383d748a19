"""Parse a car's departure time from telemetry."""

from datetime import UTC, datetime

from p2pfleet.adapters.telemetry.payloads import number
from p2pfleet.core.model.energy import Plan

LATEST_S = 4_102_444_800
"""The year 2100."""


def moment_ms(text: str) -> int | None:
    """A time of ISO 8601 with its offset from UTC, in milliseconds since 1970, if it is one."""
    if len(text) > 40:
        return None
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        return None
    if moment.tzinfo is None or not 2000 <= moment.year < 2100:
        return None
    return round(moment.astimezone(UTC).timestamp() * 1000)


def departure(text: str | None) -> Plan | None:
    """The next trip: a time in seconds since 1970 or by ISO 8601; ``None`` if none is planned."""
    if text is None:
        return None
    seconds = number(text)
    if seconds is not None:
        return Plan(round(seconds * 1000)) if 0 < seconds < LATEST_S else None
    at = moment_ms(text)
    return None if at is None else Plan(at)
