"""Label the values that sources report, for set-up and for ``telemetry watch``."""

from typing import Final

from p2pfleet.core.rules.energy.messages import number

LABELS: Final = {
    "state_of_charge_pct": ("Battery", "%"),
    "range_km": ("Range", "km"),
    "is_awake": ("Awake", ""),
    "is_in_park": ("In park", ""),
    "speed_km_per_h": ("Speed", "km/h"),
    "is_moving": ("Driving", ""),
    "is_ignition_on": ("Switched on", ""),
    "is_cable_connected": ("Plugged in", ""),
    "is_charging": ("Charging", ""),
    "charging_power_w": ("Charging power", "W"),
    "charge_limit_pct": ("Charge limit", "%"),
    "battery_energy_kwh": ("Energy in the battery", "kWh"),
    "is_user_present": ("Someone inside", ""),
    "is_climate_on": ("Climate control on", ""),
    "is_updating": ("Installing an update", ""),
    "is_sentry_on": ("Sentry mode on", ""),
    "battery_celsius": ("Battery temperature", "°C"),
    "cabin_celsius": ("Cabin temperature", "°C"),
    "outside_celsius": ("Outside temperature", "°C"),
    "grid_power_w": ("Power from the grid", "W"),
    "home_battery_power_w": ("Power from the home battery", "W"),
    "price_per_kwh": ("Price", "per kWh"),
    "carbon_g_per_kwh": ("CO2", "g per kWh"),
    "cpu_celsius": ("Processor temperature", "°C"),
    "cpu_critical_celsius": ("Critical temperature", "°C"),
    "others_cpu_pct": ("Other programs", "% of the processor"),
    "idle_s": ("Idle for", "s"),
    "is_on_battery": ("On battery", ""),
    "is_on_wifi": ("On Wi-Fi or cable", ""),
    "is_metered": ("Metered network", ""),
    "own_power_w": ("This node's power", "W"),
    "own_energy_kwh": ("This node's energy", "kWh"),
    "own_traffic_mb": ("This node's traffic", "MB"),
}
"""The label and the unit of each sensor, in the order of display."""


def value_text(sensor: str, value: float | bool) -> str:
    """Format a sensor's value with its unit."""
    if isinstance(value, bool):
        return "yes" if value else "no"
    return f"{number(value)} {LABELS[sensor][1]}"
