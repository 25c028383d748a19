"""Change the owner's main preferences in ``node.toml``, keeping its comments and layout."""

import re
import secrets
import stat
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import tomlkit
from tomlkit.exceptions import TOMLKitError
from tomlkit.items import Comment, Table, Whitespace

from p2pfleet.config.energy import energy_document
from p2pfleet.config.node_file import NODE_FILE, NodeConfig, load_config
from p2pfleet.config.toml_file import ConfigError, read_toml, write_file
from p2pfleet.config.work import work_document
from p2pfleet.core.errors import P2pfleetError, suggest, usage_error
from p2pfleet.core.model.choice import Choice

_LIMITS: Final = (
    "only_parked", "pause_on_drive", "never_wake_vehicle", "pause_on_user_present",
    "pause_on_climate", "pause_on_update", "pause_on_sentry", "only_plugged", "run_on_battery",
    "min_soc_pct", "reserve_range_km", "max_cabin_celsius", "max_battery_celsius",
    "max_cpu_celsius", "min_outside_celsius", "daily_kwh_cap", "session_kwh_cap", "max_power_w",
    "wifi_only", "daily_mb", "metered_daily_mb", "power_source", "max_price_per_kwh",
    "max_carbon_g_per_kwh", "run_if_user_active", "max_others_cpu_pct", "floor_on_mains", "dwell_s",
)  # fmt: skip
"""With ``windows`` and ``cpu_percent``, the preferences that can pause or slow down a node."""
_OF_CHEAP_POWER: Final = ("max_price_per_kwh", "max_carbon_g_per_kwh")
SECTIONS: Final = {
    "cpu_percent": "",
    "display_name": "",
    "slots": "",
    "total_memory_mb": "",
    "memory_mb": "",
    "unit_cpu_s": "",
    "disk_mb": "",
    "gpu": "",
    "gpu_native": "",
    **dict.fromkeys(_LIMITS, "energy"),
    "windows": "energy",
    "keep_awake": "energy",
    "pause_for_programs": "energy",
    "strangers": "work",
    "allow": "work",
    "deny": "work",
    "subjects": "work",
    "not_subjects": "work",
}
"""The keys that can be changed while the node runs, each with its section."""
_FOLLOWERS: Final = ("memory_mb", "power_source")
_DOTTED = re.compile(r"^\s*energy\s*\.", re.MULTILINE)


def editable_values(config: NodeConfig, work: Choice) -> dict[str, Any]:
    """Return the value of each key of ``SECTIONS`` as the file has it; ``False`` is no limit."""
    energy = config.energy
    limits = {key: getattr(energy, key) for key in _LIMITS}
    if energy.power_source == "any":
        limits |= dict.fromkeys(_OF_CHEAP_POWER)
    return {
        "cpu_percent": energy.cpu_share_pct,
        "display_name": config.display_name,
        "slots": config.slots,
        "total_memory_mb": config.units_memory_mb,
        "memory_mb": config.memory_mb,
        "unit_cpu_s": config.unit_cpu_s,
        "disk_mb": config.disk_mb,
        "gpu": config.devices.gpu,
        "gpu_native": config.devices.gpu_native,
        **{key: False if value is None else value for key, value in limits.items()},
        "windows": energy_document(energy, ()).get("windows", []),
        "keep_awake": energy.keep_awake,
        "pause_for_programs": list(energy.pause_for_programs),
        **{key: value for key, value in work_document(work).items() if key in SECTIONS},
    }


def edited(text: str, changes: Mapping[str, Any], config: NodeConfig) -> str:
    """Return ``text`` with ``changes``, which are not validated. ``config`` is what is in force."""
    unknown = sorted(changes.keys() - SECTIONS.keys())
    if unknown:
        raise usage_error(
            f"{unknown[0][:80]!r} cannot be changed while the node runs.",
            "Edit node.toml and restart the node.",
        )
    try:
        document = tomlkit.parse(text)
        # What follows from one change must not overwrite another that the owner made with it.
        for key, value in sorted(changes.items(), key=lambda one: one[0] in _FOLLOWERS):
            section = SECTIONS[key]
            table: Any = document.setdefault(section, {}) if section else document
            if key == "windows" and not value:
                table.pop(key, None)
            elif key == "windows" and _DOTTED.search(text):
                # Below a dotted key, a [[table]] would capture the top-level keys that follow it.
                table[key] = rows = tomlkit.array()
                rows.extend(value)
            elif section:
                _put(table, key, value)
            else:
                table[key] = value
            _follow(table, key, value, config)
        return tomlkit.dumps(document)
    except (TOMLKitError, TypeError, AttributeError) as error:
        raise _unwritable(error) from error


def with_source(text: str, keys: Mapping[str, Any], replaced: Sequence[int]) -> str:
    """Return ``text`` with one ``[[telemetry]]`` section instead of those at ``replaced``.

    The first of those is changed in place, so its other keys stay. A value of ``None`` removes its
    key. The comments of the others stay too: tomlkit counts all up to the next section as theirs.
    """
    try:
        document = tomlkit.parse(text)
        if "telemetry" not in document:
            given = {key: value for key, value in keys.items() if value is not None}
            ending = "\r\n" if "\r\n" in text else "\n"
            added = "\n\n" + tomlkit.dumps({"telemetry": [given]})
            return text.rstrip("\r\n") + added.replace("\n", ending)
        sections: Any = document["telemetry"]
        if not replaced:
            sections.append({key: value for key, value in keys.items() if value is not None})
            return tomlkit.dumps(document)
        kept = sections[replaced[0]]
        for key, value in keys.items():
            if value is None:
                kept.pop(key, None)
            elif kept.get(key) != value:
                _put(kept, key, value)
        for index in sorted(replaced[1:], reverse=True):
            for _, item in sections.pop(index).value.body:
                if isinstance(item, Comment):
                    kept.add(item)
        return tomlkit.dumps(document)
    except (TOMLKitError, TypeError, AttributeError) as error:
        raise _unwritable(error) from error


def _put(table: Any, key: str, value: Any) -> None:
    """Set a key. A new one goes above the comments that end its table.

    Those often show further sections, which would capture the key once the owner uncomments them.
    """
    if key in table or not isinstance(table, Table) or isinstance(value, list):
        table[key] = value
        return
    body, comments = table.value.body, []
    while body and isinstance(body[-1][1], Comment | Whitespace):
        comments.append(body.pop())
    table[key] = value
    body.extend(reversed(comments))


def _unwritable(error: Exception) -> P2pfleetError:
    return usage_error(
        f"the change cannot be written to node.toml: {str(error)[:200]}.",
        suggest("Run '{}', or edit the file by hand.", "config check"),
    )


def _follow(table: Any, key: str, value: Any, config: NodeConfig) -> None:
    """Adjust the keys without which the new ``value`` would be invalid or have no effect."""
    if key == "gpu" and value is False and table.get("gpu_native"):  # "off" means every way
        table["gpu_native"] = False
    if key == "slots" and config.slots and "total_memory_mb" not in table:
        table["total_memory_mb"] = config.units_memory_mb  # more cores must not mean more memory
    if key == "total_memory_mb" and isinstance(value, int) and value >= 64:
        # A unit's limit follows the total, unless the owner has set it lower.
        follows = config.memory_mb == config.total_memory_mb
        table["memory_mb"] = value if follows else min(value, config.memory_mb)
    if (
        key == "memory_mb"
        and isinstance(value, int)
        and value > table.get("total_memory_mb", value)
    ):
        table["total_memory_mb"] = value
    if key == "disk_mb" and isinstance(value, int) and table.get("custody_mb", 0) > value >= 0:
        table["custody_mb"] = value // 4
    if key == "max_cpu_celsius" and value is not False and config.energy.max_cpu_celsius is None:
        table.setdefault("run_without_cpu_sensor", True)
    if key in _OF_CHEAP_POWER and value is not False and config.energy.power_source == "any":
        table["power_source"] = "cheap"
    resume = table.get("resume_soc_pct") if key == "min_soc_pct" else None
    if resume is not None and value is False:
        table["resume_soc_pct"] = False
    elif resume is not None and isinstance(value, int | float) and resume <= value <= 100:
        table["resume_soc_pct"] = min(100, value + 5)


def set_keys(folder: Path, values: Mapping[str, Any]) -> None:
    """Set top-level keys in a data folder's ``node.toml``, where it shows them as comments if so.

    Raises:
        P2pfleetError: The file would be invalid, or cannot be written. Nothing has changed.
    """
    text, table = read_toml(folder / NODE_FILE)
    for key, value in values.items():
        if key in table:
            document = tomlkit.parse(text)
            document[key] = value
            text = tomlkit.dumps(document)
            continue
        line = tomlkit.dumps({key: value})
        head = re.split(r"(?m)^\s*\[", text, maxsplit=1)[0]
        shown = re.search(rf"(?m)^# {key} = .*\n", head)
        start, end = shown.span() if shown else (0, 0)
        text = text[:start] + line + text[end:]
    replace_if_valid(folder / NODE_FILE, text, partial(load_config, data_dir=folder))


def replace_if_valid(file: Path, text: str, load: Callable[[Path], NodeConfig]) -> NodeConfig:
    """Replace ``file`` atomically with ``text`` if ``load`` accepts it, and return the result."""
    candidate = file.with_name(f".{file.name}.{secrets.token_hex(8)}.new")
    write_file(candidate, text)
    try:
        found = load(candidate)
    except ConfigError as error:
        raise ConfigError(file.name, error.mistakes, "Nothing was changed.") from error
    finally:
        candidate.unlink()
    target = file.resolve()  # a symbolic link stays one
    mode = stat.S_IMODE(target.stat().st_mode) if target.exists() else 0o600
    write_file(target, text)
    with suppress(OSError):  # some volumes refuse it; the file is then for its owner only
        target.chmod(mode)
    return found
