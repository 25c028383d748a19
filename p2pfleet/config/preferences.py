"""Load the owner's energy and meter preferences without a network or an identity."""

import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from p2pfleet.config.energy import checked_energy
from p2pfleet.config.node_file import NODE_KEYS
from p2pfleet.config.sections import read_section
from p2pfleet.config.toml_file import ConfigError, Mistakes, checked, read_toml
from p2pfleet.core.model.energy import Departure, Preferences
from p2pfleet.core.model.metering import MeterConfig


class OwnerPreferences(msgspec.Struct, frozen=True):
    """When the machine may compute, when the car leaves, what the owner says of power and battery;
    ``slots`` is how many units run at once."""

    energy: Preferences = Preferences()
    departures: tuple[Departure, ...] = ()
    meter: MeterConfig = MeterConfig()
    slots: int = 1


def load_preferences(file: Path | None, changes: Sequence[str] = ()) -> OwnerPreferences:
    """What ``file`` (a node.toml; ``None``: an empty one) says, with ``changes`` to its section
    ``[energy]``: each a line as it could stand there, quotes around a word being optional.

    Raises :class:`ConfigError` with every mistake, :class:`P2pfleetError` if the file cannot be
    read.
    """
    text, table = ("", {}) if file is None else read_toml(file)
    mistakes = Mistakes(text, NODE_KEYS)
    values = checked(table, NODE_KEYS, mistakes)
    changed = dict(values.get("energy", {}))
    for change in changes:
        changed |= _change(change, mistakes)
    energy, departures = checked_energy(changed, values.get("cpu_percent", 100), mistakes)
    meter = read_section(values.get("meter", {}), MeterConfig, "meter", mistakes)
    if mistakes.found:
        where = "the command line" if file is None else str(file)
        raise ConfigError(
            where, mistakes.found, "For every preference, see: p2pfleet manual volunteering/policy"
        )
    return OwnerPreferences(
        energy, departures, meter or MeterConfig(), max(1, values.get("slots", 1))
    )


def _change(line: str, mistakes: Mistakes) -> dict[str, Any]:
    key, equals, value = (part.strip() for part in line.partition("="))
    if not (key and equals and value):
        mistakes.add(line[:80] or "''", "write it like min_soc_pct=50")
        return {}
    for attempt in (value, f'"{value}"'):
        try:
            found = tomllib.loads(f"value = {attempt}")
        except ValueError, RecursionError:
            continue
        if len(found) == 1:
            return {key: found["value"]}
    mistakes.add(f"energy.{key[:80]}", f"{value[:80]!r} is not a valid value")
    return {}
