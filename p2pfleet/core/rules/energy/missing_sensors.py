"""Find preferences that need a sensor which no source provides, and so would pause forever."""

from collections.abc import Iterable

from p2pfleet.core.model.energy import KINDS, Clock, Order, Preferences, Sensors, Tariff, hear
from p2pfleet.core.model.ids import Millis
from p2pfleet.core.rules.energy.policy import judge
from p2pfleet.core.rules.energy.readings import Readings
from p2pfleet.core.rules.energy.situation import Past, Situation

HARMLESS: dict[str, float | bool] = {
    "is_moving": False, "speed_km_per_h": 0.0, "is_in_park": True, "is_ignition_on": False,
    "is_awake": True, "is_user_present": False, "is_climate_on": False, "is_updating": False,
    "is_sentry_on": False, "is_cable_connected": True, "is_charging": True,
    "charging_power_w": 0.0, "charge_limit_pct": 100.0, "state_of_charge_pct": 100.0,
    "battery_energy_kwh": 100.0, "range_km": 3_000.0, "battery_celsius": 20.0,
    "cabin_celsius": 20.0, "outside_celsius": 20.0, "grid_power_w": -1e6,
    "home_battery_power_w": 0.0, "price_per_kwh": -1e4, "carbon_g_per_kwh": 0.0,
    "cpu_celsius": 20.0, "own_power_w": 0.0, "own_energy_kwh": 0.0, "own_traffic_mb": 0.0,
    "is_on_battery": False, "is_on_wifi": True, "is_metered": False, "idle_s": 1e9,
    "others_cpu_pct": 0.0, "cpu_critical_celsius": 150.0,
}  # fmt: skip
"""For each sensor, a value that triggers no limit."""

_NOW = Clock(Millis(0), 0)


def lacking(
    preferences: Preferences, told: Iterable[str] = ()
) -> list[tuple[str, tuple[str, ...]]]:
    """Return each preference that the sensors ``told`` cannot serve, with sensors that would."""
    sensors = Sensors()
    for name in sorted(told):
        sensors = hear(sensors, name, HARMLESS[name], _NOW.now)
    found: list[tuple[str, tuple[str, ...]]] = []
    for _ in KINDS:
        readings = Readings(sensors, round(preferences.stale_after_s * 1000), _NOW.now)
        situation = Situation(readings, preferences, _NOW, Past(), None, Tariff(), Order())
        missing = [one.reason for one in judge(situation).verdicts if one.missing]
        if not missing:
            break
        for reason in missing:
            if not any(set(names) == set(reason.sensors) for _, names in found):
                found.append((reason.preference, reason.sensors))
            for name in reason.sensors:
                sensors = hear(sensors, name, HARMLESS[name], _NOW.now)
    return found
