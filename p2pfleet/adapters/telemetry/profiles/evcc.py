"""evcc: ``evcc/site/...`` and ``evcc/loadpoints/<n>/...``; retained plain text, nil is empty.

evcc publishes each value that it could read in every cycle, so the home's values need no heartbeat.
The loadpoint's is ``connected``: ``updated`` goes on when the charger or a meter fails. A cycle
serves one loadpoint, and gives only ``chargePower`` for the others. By default evcc polls the car
only while it charges, and otherwise repeats the last charge, or 0.
"""

from p2pfleet.adapters.telemetry.payloads import Field
from p2pfleet.adapters.telemetry.profiles import (
    Beat,
    Presence,
    Profile,
    base_of,
    part,
    under,
)
from p2pfleet.core.rules.energy.words import rule_name

_ONLY_CHARGING = (
    "evcc reads the car only while it charges, and only if a vehicle is configured. Add a source "
    f"that reads the car, or turn off {rule_name('min_soc_pct')} and "
    f"{rule_name('reserve_range_km')}."
)


def profile(base: str, car: str, announce: str) -> Profile:
    """``base`` is ``evcc``, ``car`` the number of the loadpoint at which it charges."""
    loadpoint = part(car or "1", "the number of evcc's loadpoint, such as 1")
    root = base_of(base, "evcc")

    def on(name: str) -> str:
        return under(root, name)[0]

    def at(name: str) -> str:
        return under(root, f"loadpoints/{loadpoint}/{name}")[0]

    def polled(name: str, sensor: str) -> Field:
        return Field(
            at(name), sensor, zero_is_unknown=True, while_yes="is_charging", is_cached=True
        )

    return Profile(
        fields=(
            Field(on("site/grid/power"), "grid_power_w"),
            Field(on("site/battery/power"), "home_battery_power_w"),
            Field(on("site/tariffGrid"), "price_per_kwh"),
            Field(on("site/tariffCo2"), "carbon_g_per_kwh"),
            Field(at("connected"), "is_cable_connected"),
            Field(at("charging"), "is_charging"),
            Field(at("chargePower"), "charging_power_w"),
            Field(at("effectiveLimitSoc"), "charge_limit_pct", zero_is_unknown=True),
            polled("vehicleSoc", "state_of_charge_pct"),
            polled("vehicleRange", "range_km"),
            Field(at("effectivePlanTime"), "plan"),
        ),
        beats=(Beat(topic=at("connected"), cycle=at("chargePower"), devices=on("loadpoints")),),
        presence=Presence(topic=on("status"), words=("online",)),
        vouches_for=(),
        restates=True,
        retains=True,
        hints={
            "": "Check evcc's log for a meter, tariff or charger that fails.",
            "state_of_charge_pct": _ONLY_CHARGING,
            "range_km": _ONLY_CHARGING,
        },
    )
