"""Name each rule and each reading in plain words, for owners who never see ``node.toml``."""

RULES: dict[str, str] = {
    "only_parked": "Only when parked",
    "pause_on_drive": "Pause while driving",
    "never_wake_vehicle": "Let the car sleep",
    "pause_on_user_present": "Pause with someone in the car",
    "pause_on_climate": "Pause while it heats or cools",
    "pause_on_update": "Pause during its updates",
    "pause_on_sentry": "Pause in sentry mode",
    "only_plugged": "Only when plugged in",
    "run_on_battery": "Only on mains",
    "min_soc_pct": "Battery floor",
    "floor_on_mains": "Battery floor on mains too",
    "reserve_range_km": "Range to keep",
    "max_cabin_celsius": "Cabin heat",
    "max_battery_celsius": "Battery heat",
    "max_cpu_celsius": "Heat",
    "min_outside_celsius": "Cold outside",
    "daily_kwh_cap": "Energy a day",
    "session_kwh_cap": "Energy a stay",
    "max_power_w": "Power",
    "cpu_percent": "Processor share",
    "wifi_only": "Not on a mobile network",
    "daily_mb": "Data a day",
    "metered_daily_mb": "Metered data a day",
    "power_source": "Power source",
    "max_price_per_kwh": "Price limit",
    "max_carbon_g_per_kwh": "CO₂ limit",
    "windows": "Hours",
    "run_if_user_active": "Only when I am away",
    "max_others_cpu_pct": "Other programs",
    "pause_for_programs": "Pause for programs",
    "dwell_s": "Wait after a pause",
}
"""The name of each setting that can pause or slow down a node: its label in the dashboard."""

READINGS: dict[str, str] = {
    "is_moving": "whether the car is moving",
    "speed_km_per_h": "the car's speed",
    "is_in_park": "whether the car is parked",
    "is_ignition_on": "whether the car is switched on",
    "is_awake": "whether the car is awake",
    "is_user_present": "whether someone is in the car",
    "is_climate_on": "whether the car's climate control is on",
    "is_updating": "whether the car is installing an update",
    "is_sentry_on": "whether the car's sentry mode is on",
    "is_cable_connected": "whether the car is plugged in",
    "is_charging": "whether the battery is charging",
    "charging_power_w": "the charging power",
    "charge_limit_pct": "the charge limit",
    "state_of_charge_pct": "the battery charge",
    "battery_energy_kwh": "the energy in the battery",
    "range_km": "the car's range",
    "battery_celsius": "the battery temperature",
    "cabin_celsius": "the cabin temperature",
    "outside_celsius": "the outside temperature",
    "grid_power_w": "the home's grid power",
    "home_battery_power_w": "the home battery's power",
    "price_per_kwh": "the electricity price",
    "carbon_g_per_kwh": "the carbon intensity of electricity",
    "cpu_celsius": "the CPU temperature",
    "cpu_critical_celsius": "the CPU's critical temperature",
    "own_power_w": "this node's power",
    "own_energy_kwh": "this node's energy use",
    "own_traffic_mb": "this node's network traffic",
    "is_on_battery": "whether the machine is on battery power",
    "is_on_wifi": "the network type",
    "is_metered": "whether the network is metered",
    "idle_s": "whether the machine is in use",
    "others_cpu_pct": "the CPU use of other programs",
}
"""Each sensor, worded to follow "no data on"."""


def rule_name(preference: str) -> str:
    """Return the quoted name of a key of ``RULES``."""
    return f'"{RULES[preference]}"'


def reading_name(sensors: tuple[str, ...]) -> str:
    """Name what a rule reads. The first of several alternative ``sensors`` stands for all."""
    return READINGS[sensors[0]] if sensors else "the length of the next trip"
