"""Parse a request's priority, deadline and budget into the manifest's ``Effort``."""

from __future__ import annotations

import re
from datetime import datetime
from typing import TYPE_CHECKING

from p2pfleet.core.errors import option, usage_error
from p2pfleet.core.model.job import PRIORITIES, Effort, FixedQuorum, StopRule

if TYPE_CHECKING:
    from p2pfleet.publishing.records.request import SubmitRequest

YEAR_MS = 366 * 24 * 3600 * 1000
_SPAN_TEXT = re.compile(
    r"(?:([0-9]{1,4})d)?(?:([0-9]{1,5})h)?(?:([0-9]{1,6})m)?(?:([0-9]{1,7})s)?", re.ASCII
)


def span_ms(text: str) -> int | None:
    """Parse a span such as ``1h30m`` or ``2d``; ``None`` if it is invalid, zero or over a year."""
    match = _SPAN_TEXT.fullmatch(text)
    if match is None:
        return None
    days, hours, minutes, seconds = (int(part or 0) for part in match.groups())
    total = (((days * 24 + hours) * 60 + minutes) * 60 + seconds) * 1000
    return total if 0 < total <= YEAR_MS else None


def deadline_at(text: str, wall_ms: int) -> int:
    """Parse a deadline into wall-clock milliseconds. Raises :class:`P2pfleetError`.

    A time span counts from ``wall_ms``. A date and time without a zone is in local time.
    """
    span = span_ms(text)
    if span is not None:
        return wall_ms + span
    try:
        at = round(datetime.fromisoformat(text).timestamp() * 1000)
    except (ValueError, OverflowError, OSError) as error:
        raise usage_error(
            f"{text[:80]!r} is not a valid deadline.",
            "Write a time span such as 6h, or a date and time such as 2027-03-01T18:00.",
        ) from error
    if at <= wall_ms:
        raise usage_error(f"The deadline {text} has passed.", "Use a later one, or omit it.")
    return at


def effort_of(request: SubmitRequest, wall_ms: int, expires_ms: int) -> Effort:
    """Return a job's effort. Raises :class:`P2pfleetError` if the deadline cannot be kept."""
    at = None if request.limits.deadline is None else deadline_at(request.limits.deadline, wall_ms)
    if at is not None and at > expires_ms:
        raise usage_error(
            "The deadline is after the job expires.",
            f"Use an earlier deadline, or raise {option('expires_h')} (720 at most).",
        )
    return Effort(PRIORITIES.index(request.schedule.priority), at, request.limits.budget)


def too_little(effort: Effort, stop: StopRule, units: int, publisher_cores: int = 0) -> str:
    """Explain why the budget is too small for any volunteers; empty if it may be enough."""
    least = stop.quorum if isinstance(stop, FixedQuorum) and not publisher_cores else 1
    if effort.budget is None or effort.budget >= units * least:
        return ""
    return (
        f"the budget of {effort.budget} executions is enough for {effort.budget // least} of "
        f"{units} units at most, since each needs {least}"
    )
