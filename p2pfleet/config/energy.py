"""The ``[energy]`` section of ``node.toml`` (see ``docs/volunteering/policy.md``)."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from p2pfleet.config.sections import read_section
from p2pfleet.config.toml_file import Mistakes, checked
from p2pfleet.core.model.energy import (
    BOUNDS,
    EVERY_DAY,
    HOME,
    VEHICLE,
    Departure,
    PowerSource,
    Preferences,
    Window,
)

DAYS = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")
MAX_WINDOWS = 64
MAX_DEPARTURES = 32
_BASES = {"none": Preferences(), "vehicle": VEHICLE, "home": HOME}
_TIME = re.compile(r"([01][0-9]|2[0-4]):([0-5][0-9])\Z")

_Days = Annotated[tuple[Literal[DAYS], ...], Meta(min_length=1, max_length=7)]  # type: ignore[valid-type]
_Time = Annotated[str, Meta(max_length=5)]


class _WindowRow(msgspec.Struct, forbid_unknown_fields=True):
    days: _Days = DAYS
    start: _Time = "00:00"
    end: _Time = "24:00"
    share_pct: Annotated[int, Meta(ge=1, le=100)] = 100


class _DepartureRow(msgspec.Struct, forbid_unknown_fields=True):
    at: _Time
    days: _Days = DAYS
    trip_km: Annotated[float, Meta(ge=0, le=3_000)] = 0.0


def _keys() -> dict[str, Any]:
    keys: dict[str, Any] = {"based_on": Literal["none", "vehicle", "home"]}
    for field in msgspec.structs.fields(Preferences):
        name = field.name
        if name in ("windows", "cpu_share_pct", "share_location"):
            continue
        if name == "power_source":
            keys[name] = PowerSource
        elif name not in BOUNDS:
            keys[name] = bool
        else:
            least, most = BOUNDS[name]
            number = Annotated[float, Meta(ge=least, le=most)]
            # A limit that is false is off; not so a number that something is reckoned with.
            keys[name] = Literal[False] | number if field.default is None else number
    keys["windows"] = Annotated[tuple[dict[str, Any], ...], Meta(max_length=MAX_WINDOWS)]
    keys["departures"] = Annotated[tuple[dict[str, Any], ...], Meta(max_length=MAX_DEPARTURES)]
    return keys


_KEYS = _keys()


def checked_energy(
    table: Mapping[str, Any], cpu_percent: int, mistakes: Mistakes
) -> tuple[Preferences, tuple[Departure, ...]]:
    """What the owner prefers, and the trips of the week; what is wrong becomes a mistake.

    Without a ``based_on`` nothing limits anything. ``cpu_percent`` is the share of the processor
    that is granted at the most. Where only ``min_soc_pct`` is given, ``resume_soc_pct`` is 5 more.
    """
    values = checked(table, _KEYS, mistakes, "energy.")
    base = _BASES[values.pop("based_on", "none")]
    rows = {
        name: [
            read_section(row, kind, f"energy.{name}.{number}", mistakes)
            for number, row in enumerate(values.pop(name, ()), 1)
        ]
        for name, kind in (("windows", _WindowRow), ("departures", _DepartureRow))
    }
    windows = tuple(
        Window(
            _days(row.days),
            _minute(row.start, "energy.windows", mistakes),
            _minute(row.end, "energy.windows", mistakes),
            row.share_pct,
        )
        for row in rows["windows"]
        if row is not None
    )
    departures = tuple(
        Departure(
            _minute(row.at, "energy.departures", mistakes) % (24 * 60), _days(row.days), row.trip_km
        )
        for row in rows["departures"]
        if row is not None
    )
    off = {key: None for key, value in values.items() if value is False and key in BOUNDS}
    chosen = values | off
    if "min_soc_pct" in chosen:  # who moves the one moves the other with it
        floor = chosen["min_soc_pct"]
        chosen.setdefault("resume_soc_pct", None if floor is None else min(100, floor + 5))
    try:
        found = msgspec.structs.replace(
            base, **chosen, windows=windows or base.windows, cpu_share_pct=cpu_percent
        )
    except ValueError as error:
        mistakes.add("energy", str(error))
        return base, departures
    return found, departures


def energy_document(found: Preferences, departures: Sequence[Departure]) -> dict[str, Any]:
    """The same as the file could have said it; what is off is left out."""
    values = msgspec.structs.asdict(found)
    del values["share_location"], values["cpu_share_pct"]
    document = {key: value for key, value in values.items() if value not in (None, False, ())}
    if found.windows:
        document["windows"] = [
            {
                "days": [DAYS[day] for day in window.days],
                "start": _clock(window.start_minute),
                "end": _clock(window.end_minute),
                "share_pct": window.share_pct,
            }
            for window in found.windows
        ]
    if departures:
        document["departures"] = [
            {
                "days": [DAYS[day] for day in each.days],
                "at": _clock(each.minute),
                "trip_km": each.trip_km,
            }
            for each in departures
        ]
    return document


def _clock(minute: int) -> str:
    return f"{minute // 60:02}:{minute % 60:02}"


def _days(names: tuple[str, ...]) -> tuple[int, ...]:
    found = tuple(sorted({DAYS.index(name) for name in names}))
    return EVERY_DAY if len(found) == len(DAYS) else found


def _minute(text: str, key: str, mistakes: Mistakes) -> int:
    match = _TIME.match(text)
    if match is None or (match[1] == "24" and match[2] != "00"):
        mistakes.add(key, f"{text!r} is not a time of day like 06:30")
        return 0
    return int(match[1]) * 60 + int(match[2])
