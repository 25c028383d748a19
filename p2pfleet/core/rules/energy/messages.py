"""Format a decision for the user: the action, the reason and the local resume time."""

from functools import lru_cache

from p2pfleet.core.model.energy import Clock, Code, Decision, Reason
from p2pfleet.core.model.times import WEEKDAYS
from p2pfleet.core.rules.energy.week import DAY_MS, local_ms, weekday_of
from p2pfleet.core.rules.energy.words import reading_name, rule_name

SENTENCES: dict[Code, str] = {
    "free": "no limit applies",
    "finishing": "finishing the current units, as you asked; no new ones start",
    "settling": "all limits have cleared, waiting {limit} in case one returns",
    "stale": "no data on {missing} for {silence}",
    "unheard": "no data on {missing}",
    "driving": "the car is being driven",
    "not_parked": "the car is switched on or not parked",
    "asleep": "the car is asleep or out of reach, and will not be woken",
    "user_present": "someone is in the car",
    "updating": "the car is installing an update",
    "asked": "you asked for it",
    "finished": "the current units are finished, as you asked",
    "unplugged": "the car is not plugged in",
    "on_battery": "the machine is on battery power",
    "battery": "battery {value} %, resumes at {back} %",
    "range": "range {value} km, {limit} km are reserved, resumes at {back} km",
    "cabin_hot": "cabin temperature {value} °C, resumes at {back} °C",
    "battery_hot": "battery temperature {value} °C, resumes at {back} °C",
    "cpu_hot": "CPU temperature {value} °C, resumes at {back} °C",
    "outside_cold": "outside temperature {value} °C, resumes at {back} °C",
    "daily_kwh": "daily limit of {limit} kWh reached",
    "session_kwh": "limit of {limit} kWh per parking session reached",
    "daily_mb": "daily limit of {limit} MB reached",
    "metered_mb": "daily limit of {limit} MB on metered networks reached",
    "price": "price {value} per kWh, resumes at {back}",
    "carbon": "carbon intensity {value} g CO2/kWh, resumes at {back} g",
    "solar": "solar surplus {value} W, resumes at {back} W",
    "program": 'the program "{program}" is running',
    "window": "outside the allowed hours",
    "user_active": "the machine is in use, resumes after {back} of inactivity",
    "others_cpu": "other programs use {value} % of the CPU, resumes at {back} %",
    "climate": "the car's climate control is on",
    "sentry": "the car's sentry mode is on",
    "wifi": "the machine is on a mobile network",
    "cpu_share": "your CPU limit",
    "window_share": "your CPU limit for this hour",
    "max_power": "your power limit of {limit} W",
    "cabin_warm": "cabin temperature {value} °C",
    "battery_warm": "battery temperature {value} °C",
    "cpu_warm": "CPU temperature {value} °C",
}
"""The text of each reason. The fields in ``DURATIONS`` are formatted as durations."""

DURATIONS: frozenset[tuple[Code, str]] = frozenset({("settling", "limit"), ("user_active", "back")})

WAYS: dict[str, str] = {
    "person": "you run 'p2pfleet resume'",
    "session": "the car has been driven or plugged in again",
    "program": "it has ended",
}
"""The text for resume conditions that have no time."""


def sentence(decision: Decision, clock: Clock) -> str:
    """Format a decision. The rule that lacks a sensor is named, so the owner can turn it off."""
    reason = decision.reason
    text = because(reason)
    if decision.action == "pause":
        told = f"paused: {text}"
    elif decision.action == "run":
        told = f"running: {text}"
    else:
        told = f"running with {decision.share_pct} % of the CPU: {text}"
    if decision.expected_ms is not None:
        told += f", {_when(decision, clock)}"
    elif decision.way is not None and decision.way.kind in WAYS:
        told += f", resumes when {WAYS[decision.way.kind]}"
    if reason.code == "unheard" and reason.preference:
        told += f"; the setting {rule_name(reason.preference)} needs it"
    return told


def clock_text(utc_ms: int, clock: Clock) -> str:
    """Format a future local time: ``02:40``, ``Saturday 06:00`` or ``in 9 days at 06:00``."""
    local = local_ms(utc_ms, clock)
    minute = local // 60_000 % (24 * 60)
    text = f"{minute // 60:02}:{minute % 60:02}"
    if utc_ms - clock.utc_ms < DAY_MS:
        return text
    days = local // DAY_MS - local_ms(clock.utc_ms, clock) // DAY_MS
    return f"{WEEKDAYS[weekday_of(local)]} {text}" if days < 7 else f"in {days} days at {text}"


def _when(decision: Decision, clock: Clock) -> str:
    assert decision.resume_ms is not None
    time = clock_text(decision.resume_ms, clock)
    if decision.action == "throttle":
        return f"until {time}"
    # Say "resumes" only once: "resumes at 65 %, about 02:40".
    said = "resumes" in SENTENCES[decision.reason.code]
    # "in 9 days at 06:00" already contains "at".
    when = time if decision.sure == "at" and time.startswith("in ") else f"{decision.sure} {time}"
    return when if said else f"resumes {when}"


@lru_cache(maxsize=64)  # the same reason recurs
def because(reason: Reason) -> str:
    """Format one reason, without the action and the resume time."""
    text = SENTENCES[reason.code]
    if "{" not in text:
        return text
    if reason.code == "stale" and reason.value is None:
        return f"no recent data on {_missing(reason)}"
    return text.format(
        missing=_missing(reason) if reason.code in ("stale", "unheard") else "",
        silence=duration(reason.value or 0),
        program=reason.program,
        value=_text(reason, "value", reason.value),
        limit=_text(reason, "limit", reason.limit),
        back=_text(reason, "back", reason.back),
    )


def _missing(reason: Reason) -> str:
    is_car_silent = reason.code == "stale" and len(reason.sensors) > 1
    return "the car" if is_car_silent else reading_name(reason.sensors)


def _text(reason: Reason, name: str, value: float | None) -> str:
    if value is None:
        return "?"
    return duration(value) if (reason.code, name) in DURATIONS else number(value)


def number(value: float) -> str:
    """Format with no decimals from 100, one from 10, otherwise two, without trailing zeros."""
    places = 0 if abs(value) >= 100 else 1 if abs(value) >= 10 else 2
    text = f"{value:.{places}f}"
    text = text.rstrip("0").rstrip(".") if places else text
    return "0" if text == "-0" else text


def duration(seconds: float) -> str:
    """Format a rounded duration: ``40 s``, ``2 min``, ``3 h``, ``5 days``."""
    for unit_s, unit in ((86_400, "days"), (3_600, "h"), (60, "min")):
        if seconds >= 2 * unit_s or (seconds >= unit_s and unit != "days"):
            return f"{seconds / unit_s:.0f} {unit}"
    return f"{seconds:.0f} s"
