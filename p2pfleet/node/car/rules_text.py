"""Put a car's rules into words, and find those that its sources cannot serve."""

from collections.abc import Collection
from typing import Any, Final

import msgspec

from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core.model.energy import KINDS, VEHICLE, Preferences
from p2pfleet.core.rules.energy.messages import number
from p2pfleet.core.rules.energy.missing_sensors import lacking
from p2pfleet.core.rules.energy.words import reading_name, rule_name
from p2pfleet.node.telemetry_setup import CAR_SENSORS, reportable, tells
from p2pfleet.ports.replies.car import Terms

CONDITIONS: Final = {
    "only_parked": "the car is parked",
    "pause_on_drive": "the car is not being driven",
    "only_plugged": "the car is plugged in",
    "never_wake_vehicle": "the car is awake anyway",
    "pause_on_user_present": "nobody is in the car",
    "pause_on_climate": "the climate control is off",
    "pause_on_update": "no update is being installed",
    "pause_on_sentry": "sentry mode is off",
    "min_soc_pct": "the battery has at least {} %",
    "reserve_range_km": "{} km of range remain beyond the next trip",
    "max_cabin_celsius": "the cabin is below {} °C",
    "max_battery_celsius": "the battery is below {} °C",
    "min_outside_celsius": "it is above {} °C outside",
    "max_cpu_celsius": "this computer's processor is below {} °C",
    "run_on_battery": "this computer is on mains",
    "wifi_only": "this computer is not on a mobile network",
    "daily_kwh_cap": "less than {} kWh went into computing today",
    "session_kwh_cap": "less than {} kWh went into computing at this stop",
    "daily_mb": "less than {} MB were transferred today",
    "metered_daily_mb": "less than {} MB were transferred on metered networks today",
    "max_price_per_kwh": "a kWh costs at most {}",
    "max_carbon_g_per_kwh": "a kWh causes at most {} g of CO2",
    "run_if_user_active": "nobody uses this computer",
    "max_others_cpu_pct": "other programs use at most {} % of the processor",
}
"""Each rule that can be turned off, as the condition under which it allows computing."""

_OFF: Final = Preferences()
_OF_CHEAP_POWER: Final = ("max_price_per_kwh", "max_carbon_g_per_kwh")


def is_on(energy: Preferences, rule: str) -> bool:
    """Whether a rule of ``CONDITIONS`` can pause the node."""
    if rule in _OF_CHEAP_POWER and energy.power_source not in ("cheap", "solar-or-cheap"):
        return False
    return bool(getattr(energy, rule) != getattr(_OFF, rule))


def setting(rule: str, on: bool) -> Any:
    """Return the value that turns a rule off in ``node.toml``, or on as in the vehicle profile."""
    value = getattr(VEHICLE if on else _OFF, rule)
    return False if value is None else value


def condition(energy: Preferences, rule: str) -> str:
    """Return a rule's condition, with its limit in ``energy``."""
    text = CONDITIONS[rule].format(number(getattr(energy, rule)))
    if rule == "min_soc_pct" and (energy.resume_soc_pct or 0) > (energy.min_soc_pct or 0):
        text += f" ({number(energy.resume_soc_pct or 0)} % after it was lower)"
    if rule in _OF_CHEAP_POWER and energy.power_source == "solar-or-cheap":
        text += ", or there is a solar surplus"
    return text


def is_car(config: NodeConfig) -> bool:
    """Whether a rule or a source is about a car."""
    return bool(car_sources(config)) or any(
        CAR_SENSORS.intersection(names) for _, names in lacking(config.energy)
    )


def car_sources(config: NodeConfig) -> list[Any]:
    """Return the sources that report on a car."""
    return [one for one in config.sources if tells(one) & CAR_SENSORS]


def unserved(energy: Preferences, told: Collection[str]) -> dict[str, tuple[str, ...]]:
    """Return each rule that is on and has none of the sensors ``told``, with those it could use."""
    found: dict[str, tuple[str, ...]] = {}
    # ``lacking`` names only the first of the rules that share their sensors.
    while more := {rule: names for rule, names in lacking(energy, told) if rule in CONDITIONS}:
        found |= more
        off = {rule: getattr(_OFF, rule) for rule in more}
        off |= {"resume_soc_pct": None} if "min_soc_pct" in off else {}
        energy = msgspec.structs.replace(energy, **off)
    return {rule: found[rule] for rule in CONDITIONS if rule in found}


def never_sent(source: str, names: tuple[str, ...]) -> str:
    """Say that a value cannot come. ``source`` names the car's source."""
    if KINDS[names[0]].source == "machine":
        return f"This computer has no sensor for {reading_name(names)}."
    return f"{source} never reports {reading_name(names)}."


def terms(config: NodeConfig, source: str) -> Terms:
    """Describe the rules in ``config``. ``source`` names the car's source."""
    energy = config.energy
    never = unserved(energy, reportable(config)) if car_sources(config) else {}
    if energy.run_without_cpu_sensor and "cpu_celsius" not in reportable(config):
        energy = msgspec.structs.replace(energy, max_cpu_celsius=None)
    # A parked car is not being driven, so the second rule adds nothing to the first.
    rules = [rule for rule in CONDITIONS if rule != "pause_on_drive" or not energy.only_parked]
    on = [rule for rule in rules if is_on(energy, rule)]
    conditions = [condition(energy, rule) for rule in on]
    conditions += ["there is a solar surplus"] if energy.power_source == "solar" else []
    conditions += ["it is within your hours"] if energy.windows else []
    conditions += [f"{name} is not running" for name in energy.pause_for_programs]
    return {
        "conditions": conditions,
        "off": [condition(VEHICLE, r) for r in rules if is_on(VEHICLE, r) and r not in on],
        "obstacles": [
            f"{never_sent(source, names)} The car does not compute until you turn off the rule "
            f"{rule_name(rule)}."
            for rule, names in never.items()
        ],
    }
