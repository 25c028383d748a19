"""OVMS v3: ``ovms/<user>/<vehicle>/metric/...``; retained plain text, sent per ``updatetime``.

Parking time changes every second, so every update has a live message. The last will
``s/v3/connected`` can be 43 minutes late. ``v.e.awake`` means switched on by the user, and
``v.c.pilot`` is off on some cars that charge with direct current, so charging implies both.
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
            Field(topic=on("v/e/on"), sensor="is_awake", no=()),
            Field(topic=on("v/c/charging"), sensor="is_awake", no=()),
            Field(topic=on("v/e/hvac"), sensor="is_climate_on"),
            Field(topic=on("v/c/pilot"), sensor="is_cable_connected"),
            Field(topic=on("v/c/charging"), sensor="is_cable_connected", no=()),
            Field(topic=on("v/c/charging"), sensor="is_charging"),
            Field(topic=on("v/c/power"), sensor="charging_power_w", scale=1000),
            Field(topic=on("v/c/limit/soc"), sensor="charge_limit_pct", zero_is_unknown=True),
            Field(topic=on("v/b/soc"), sensor="state_of_charge_pct"),
            Field(topic=on("v/b/range/est"), sensor="range_km", zero_is_unknown=True),
            Field(topic=on("v/b/range/ideal"), sensor="range_km", zero_is_unknown=True),
            Field(topic=on("v/b/temp"), sensor="battery_celsius"),
            Field(topic=on("v/e/cabintemp"), sensor="cabin_celsius"),
            Field(topic=on("v/e/temp"), sensor="outside_celsius"),
        ),
        signs=(on("v/e/parktime"), on("v/b/12v/voltage")),
        presence=Presence(topic=on("s/v3/connected"), words=("yes",)),
        merges=("is_awake", "is_cable_connected", "range_km"),
        retains=True,
        sleeps_s=11 * 60,
        hints={
            "": "On the module, run 'config set server.v3 updatetime.idle 60'. If OVMS does not "
            "read this value from your car, turn off the preference that needs it."
        },
    )
