"""Carry the owner's own settings from the ``node.toml`` of one profile into that of another.

A setting is the owner's own if the old profile does not have it with that value. Settings are named
as in ``slots`` and ``energy.daily_mb``; any other section, such as ``telemetry``, is one setting.
"""

import re
import tomllib
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import msgspec
import tomlkit

from p2pfleet.core.model.energy import VEHICLE, Preferences

_ENERGY: Final = "energy."
_BASE: Final = "energy.based_on"
_ROLES: Final = ("volunteer", "publisher", "bootstrap")
_CAR_RULES: Final[dict[str, Any]] = {
    f"{_ENERGY}{key}": value
    for key, value in msgspec.structs.asdict(VEHICLE).items()
    if key == "floor_on_mains" or (key != "power_source" and value != getattr(Preferences(), key))
}
_ALSO_AT_HOME: Final = ("max_cpu_celsius", "daily_kwh_cap", "wifi_only")
_OF_THE_CAR: Final = {
    *(_CAR_RULES.keys() - {f"{_ENERGY}{key}" for key in _ALSO_AT_HOME}),
    *(f"{_ENERGY}{key}" for key in ("pause_on_sentry", "battery_kwh", "departures")),
}
"""Without a car's readings these would pause a machine for good, or apply to the wrong battery."""
_SOURCES: Final = "telemetry"
_READ_A_CAR: Final = ("teslamate", "fleet-telemetry", "ovms")
"""Other sources may also tell of the home's power, which a former car can still follow."""
_TOGETHER: Final = (
    ("memory_mb", "total_memory_mb"),
    ("disk_mb", "custody_mb"),
    ("energy.max_cpu_celsius", "energy.run_without_cpu_sensor"),
)
"""Each pair stays as it is if the owner set one of them, since a default may not fit the other."""


class Carried(NamedTuple):
    """The new file's ``text``, and the owner's settings that it has ``kept`` and ``dropped``."""

    text: str
    kept: tuple[str, ...]
    dropped: tuple[str, ...]


def carry_settings(table: Mapping[str, Any], old_profile: str, new_profile: str) -> Carried:
    """Put the owner's settings in ``table`` into the text ``new_profile``.

    Args:
        table: The content of a valid ``node.toml``.
        old_profile: The text that this file would have without the owner's changes.
        new_profile: The text of the profile to change to.
    """
    present = _flat(table)
    old, new = (_flat(tomllib.loads(text)) for text in (old_profile, new_profile))
    # Peers may know this node by its port, even if that came from the profile.
    own = {key for key in present if key == "listen" or present[key] != old.get(key)} - {"roles"}
    was_car = present.get(_BASE) == "vehicle"
    kept = {key for key in own if _fits(key, present[key], new, was_car)}
    values = {key: present[key] for key in present if key in kept}
    for pair in _TOGETHER:
        if kept.intersection(pair):
            values |= {key: present.get(key) for key in pair if key in kept or key not in own}
    if was_car and _SOURCES in kept and _drop_car_sources(values):
        kept.remove(_SOURCES)
    values["roles"] = _roles(present.get("roles", ()), old["roles"], new["roles"])
    dropped = (key for key in own - kept if present[key] != new.get(key))
    return Carried(_with_values(new_profile, values), tuple(sorted(kept)), tuple(sorted(dropped)))


def _drop_car_sources(values: dict[str, Any]) -> bool:
    """Remove the sources that read a car from ``values``, and return whether it had any."""
    sources = values.pop(_SOURCES)
    if others := [one for one in sources if one.get("profile") not in _READ_A_CAR]:
        values[_SOURCES] = others
    return bool(others != sources)


def _flat(table: Mapping[str, Any]) -> dict[str, Any]:
    energy = {f"{_ENERGY}{key}": value for key, value in table.get("energy", {}).items()}
    return energy | {key: value for key, value in table.items() if key != "energy"}


def _fits(key: str, value: Any, new: Mapping[str, Any], was_car: bool) -> bool:
    """Whether an owner's setting leaves the ``new`` profile what it is."""
    if key == _BASE or (key == "slots" and not (value and new["slots"])):
        return False
    if new.get(_BASE) == "vehicle":
        return not _weakens_car_rule(key, value)
    # A car's rule goes off for lack of a sensor, which an ordinary computer does without.
    is_turned_off = key in _CAR_RULES and value is False
    return not (was_car and (key in _OF_THE_CAR or is_turned_off))


def _weakens_car_rule(key: str, value: Any) -> bool:
    """A charge floor of 20 % that was chosen for a laptop must not become the car's."""
    if key not in _CAR_RULES:
        return False
    if isinstance(value, bool):
        return not value
    is_ceiling = key.startswith(f"{_ENERGY}max_") or key.endswith("_cap")
    return bool(value > _CAR_RULES[key] if is_ceiling else value < _CAR_RULES[key])


def _roles(present: Any, old: list[str], new: list[str]) -> list[str]:
    """Keep the roles that the owner added, unless one would make the node another kind."""
    lesser = _ROLES[_ROLES.index(new[0]) + 1 :]
    return [*new, *(role for role in lesser if role in present and role not in old)]


def _with_values(text: str, values: Mapping[str, Any]) -> str:
    """Set each key beside the profile's comment on it, and add the sections; ``None`` unsets."""
    tables = {key: value for key, value in values.items() if _is_table(value)}
    head, _, energy = text.partition("\n[energy]\n")
    for key, value in values.items():
        if key in tables:
            continue
        if key.startswith(_ENERGY):
            energy = _with_line(energy, key.removeprefix(_ENERGY), value, "based_on")
        else:
            head = _with_line(head, key, value, "slots")
    parts = [f"{head}\n[energy]\n{energy}" if energy else head]
    for key, value in tables.items():
        inner = key.removeprefix(_ENERGY)
        parts.append(tomlkit.dumps({key: value} if inner == key else {"energy": {inner: value}}))
    return "\n".join(parts)


def _is_table(value: Any) -> bool:
    first = value[0] if isinstance(value, list) and value else value
    return isinstance(first, dict)


def _with_line(section: str, key: str, value: Any, after: str) -> str:
    """Replace the key's line, commented out or not; without one, add a line ``after`` that key."""
    line = "" if value is None else tomlkit.dumps({key: value})
    own_part = re.split(r"(?m)^# \[", section, maxsplit=1)[0]  # examples of other sections follow
    if found := re.search(rf"(?m)^{'(# )?' if line else ''}{key} = .*\n", own_part):
        return section[: found.start()] + line + section[found.end() :]
    end = anchor.end() if (anchor := re.search(rf"(?m)^{after} = .*\n", own_part)) else 0
    return section[:end] + line + section[end:]
