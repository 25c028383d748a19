"""The ``[energy]`` section of ``node.toml`` (see ``docs/volunteering/policy.md``)."""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from p2pfleet.config.sections import read_section
from p2pfleet.config.toml_file import Mistakes, checked
from p2pfleet.core.model.energy import (
    BOUNDS,
    DAY_MINUTES,
    EVERY_DAY,
    HOME,
    VEHICLE,
    Departure,
    PowerSource,
    Preferences,
    Window,
)
from p2pfleet.core.model.times import days_of_week, minute_of_day

DAYS = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")
MAX_WINDOWS = 64
MAX_DEPARTURES = 32
MAX_PROGRAMS = 200
MAX_PROGRAM_NAME = 100
_BASES = {"none": Preferences(), "vehicle": VEHICLE, "home": HOME}


class _WindowRow(msgspec.Struct, forbid_unknown_fields=True):
    days: Any = DAYS
    start: Any = "00:00"
    end: Any = "24:00"
    share_pct: Annotated[int, Meta(ge=1, le=100)] = 100


class _DepartureRow(msgspec.Struct, forbid_unknown_fields=True):
    at: Any
    days: Any = DAYS
    trip_km: Annotated[float, Meta(ge=0, le=3_000)] = 0.0


def _keys() -> dict[str, Any]:
    keys: dict[str, Any] = {"based_on": Literal["none", "vehicle", "home"]}
    for field in msgspec.structs.fields(Preferences):
        name = field.name
        if name in ("windows", "cpu_share_pct", "share_location", "pause_for_programs"):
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
    programs = Annotated[tuple[str, ...], Meta(max_length=MAX_PROGRAMS)]
    keys["pause_for_programs"] = Literal[False] | programs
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
    windows = tuple(_windows(values.pop("windows", ()), mistakes))
    departures = tuple(_departures(values.pop("departures", ()), mistakes))
    values["pause_for_programs"] = _programs(values.get("pause_for_programs") or (), mistakes)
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


def program_name(written: object) -> str:
    """Return the program that a name or a pasted path means. Raises ValueError with the remedy."""
    name = re.split(r"[/\\]", str(written).strip().strip("\"'").rstrip("/\\"))[-1].strip()
    if not name or len(name) > MAX_PROGRAM_NAME or not name.isprintable() or set(name) & set("*?"):
        raise ValueError(
            f"{str(written)[:80]!r} is not a program's name; write up to {MAX_PROGRAM_NAME} "
            "characters without wildcards, such as blender or Cyberpunk2077.exe"
        )
    return name


def _programs(written: Sequence[str], mistakes: Mistakes) -> tuple[str, ...]:
    names = (_parsed(program_name, one, "energy.pause_for_programs", mistakes) for one in written)
    return tuple(dict.fromkeys(filter(None, names)))


def _clock(minute: int) -> str:
    return f"{minute // 60:02}:{minute % 60:02}"


def _windows(tables: Sequence[Mapping[str, Any]], mistakes: Mistakes) -> Iterator[Window]:
    for number, table in enumerate(tables, 1):
        key = f"energy.windows.{number}"
        row = read_section(table, _WindowRow, key, mistakes)
        days = _parsed(days_of_week, table.get("days", DAYS), f"{key}.days", mistakes) or EVERY_DAY
        start = _parsed(minute_of_day, table.get("start", "0:00"), f"{key}.start", mistakes) or 0
        end = _parsed(minute_of_day, table.get("end", "24:00"), f"{key}.end", mistakes) or 0
        if row is not None:
            yield Window(days, start % DAY_MINUTES, end, row.share_pct)


def _departures(tables: Sequence[Mapping[str, Any]], mistakes: Mistakes) -> Iterator[Departure]:
    for number, table in enumerate(tables, 1):
        key = f"energy.departures.{number}"
        row = read_section(table, _DepartureRow, key, mistakes)
        days = _parsed(days_of_week, table.get("days", DAYS), f"{key}.days", mistakes) or EVERY_DAY
        at = _parsed(minute_of_day, table.get("at", "0:00"), f"{key}.at", mistakes) or 0
        if row is not None:
            yield Departure(at % DAY_MINUTES, days, row.trip_km)


def _parsed[Parsed](
    parse: Callable[[object], Parsed], written: object, key: str, mistakes: Mistakes
) -> Parsed | None:
    try:
        return parse(written)
    except ValueError as error:
        mistakes.add(key, str(error))
        return None
