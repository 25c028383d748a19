"""evcc: ``evcc/site/...`` and ``evcc/loadpoints/<n>/...``; retained plain text, nil is empty.

``updated`` is the heartbeat and ``status`` the last will. evcc reports the home, the charger and
the car's last known charge, which is repeated only while the cable is plugged in and evcc polls it.
"""

from __future__ import annotations

from p2pfleet.adapters.telemetry.payloads import Field
from p2pfleet.adapters.telemetry.profiles import (
    Beat,
    Place,
    Presence,
    Profile,
    base_of,
    part,
    under,
)

_CABLE = "is_cable_connected"


def profile(place: Place) -> Profile:
    """``base`` is ``evcc``, ``car`` the number of the loadpoint at which it charges."""
    base, car, _ = place
    loadpoint = part(car or "1", "the number of evcc's loadpoint, such as 1")
    root = base_of(base, "evcc")

    def on(name: str) -> str:
        return under(root, name)[0]

    def at(name: str) -> str:
        return under(root, f"loadpoints/{loadpoint}/{name}")[0]

    return Profile(
        fields=(
            Field(topic=on("site/grid/power"), sensor="grid_power_w"),
            Field(topic=on("site/battery/power"), sensor="home_battery_power_w"),
            Field(topic=on("site/tariffGrid"), sensor="price_per_kwh"),
            Field(topic=on("site/tariffCo2"), sensor="carbon_g_per_kwh"),
            Field(topic=at("connected"), sensor=_CABLE),
            Field(topic=at("charging"), sensor="is_charging"),
            Field(topic=at("chargePower"), sensor="charging_power_w"),
            Field(topic=at("vehicleSoc"), sensor="state_of_charge_pct", while_yes=_CABLE),
            Field(topic=at("vehicleRange"), sensor="range_km", while_yes=_CABLE),
            Field(topic=at("effectivePlanTime"), sensor="plan"),
        ),
        beats=(Beat(topic=on("updated")),),
        presence=Presence(topic=on("status"), words=("online",)),
        vouches_for=("house",),
        restates=True,
    )
