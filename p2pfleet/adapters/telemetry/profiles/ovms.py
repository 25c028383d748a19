"""OVMS v3: ``ovms/<user>/<vehicle>/metric/...``; retained plain text, sent per ``updatetime``.

``s/v3/connected`` is the last will. Parking time and the 12 V battery change constantly, so a
non-retained value of either is the liveness signal.
"""

from __future__ import annotations

from p2pfleet.adapters.telemetry.payloads import Field
from p2pfleet.adapters.telemetry.profiles import Place, Presence, Profile, base_of, part, under


def profile(place: Place) -> Profile:
    """``base`` is ``ovms``, ``car`` the user and the vehicle: ``<user>/<vehicle>``."""
    base, car, _ = place
    named = part(car, "the broker's user and the vehicle's id, such as joe/EV1", parts=2)
    root = f"{base_of(base, 'ovms')}/{named}"

    def on(name: str) -> str:
        return under(root, f"metric/{name}")[0]

    return Profile(
        fields=(
            Field(topic=on("v/e/on"), sensor="is_ignition_on"),
            Field(topic=on("v/e/awake"), sensor="is_awake"),
            Field(topic=on("v/e/hvac"), sensor="is_climate_on"),
            Field(topic=on("v/d/cp"), sensor="is_cable_connected"),
            Field(topic=on("v/c/charging"), sensor="is_charging"),
            Field(topic=on("v/c/power"), sensor="charging_power_w", scale=1000),
            Field(topic=on("v/c/limit/soc"), sensor="charge_limit_pct"),
            Field(topic=on("v/b/soc"), sensor="state_of_charge_pct"),
            Field(topic=on("v/b/range/est"), sensor="range_km"),
            Field(topic=on("v/b/temp"), sensor="battery_celsius"),
            Field(topic=on("v/e/cabintemp"), sensor="cabin_celsius"),
            Field(topic=on("v/e/temp"), sensor="outside_celsius"),
        ),
        signs=(on("v/e/parktime"), on("v/b/12v/voltage")),
        presence=Presence(topic=on("s/v3/connected"), words=("yes",)),
    )
