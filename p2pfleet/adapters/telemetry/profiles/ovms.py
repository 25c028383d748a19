"""OVMS v3: ``ovms/<user>/<vehicle>/metric/...``; retained plain text, sent per ``updatetime``.

The parking or driving time changes every second, so every update has a live message. The last will
``s/v3/connected`` can be 43 minutes late. ``v.e.awake`` means switched on by the user, and
``v.c.pilot`` is off on some cars that charge with direct current, so charging implies both.
"""

from p2pfleet.adapters.telemetry.payloads import Field
from p2pfleet.adapters.telemetry.profiles import Presence, Profile, base_of, part, under


def profile(base: str, car: str, announce: str) -> Profile:
    """``base`` is ``ovms``, ``car`` the levels after it: ``joe/EV1``, ``/EV1`` or ``EV1``."""
    named = part(car, "the broker's user and the vehicle's id, such as joe/EV1", parts=2)
    has_empty_user = car.startswith("/") and "/" not in named
    root = f"{base_of(base, 'ovms')}/{'/' * has_empty_user}{named}"

    def on(name: str) -> str:
        return under(root, f"metric/{name}")[0]

    return Profile(
        fields=(
            Field(on("v/e/on"), "is_ignition_on"),
            Field(on("v/e/awake"), "is_awake"),
            Field(on("v/e/on"), "is_awake", no=()),
            Field(on("v/c/charging"), "is_awake", no=()),
            Field(on("v/e/hvac"), "is_climate_on"),
            Field(on("v/c/pilot"), "is_cable_connected"),
            Field(on("v/c/charging"), "is_cable_connected", no=()),
            Field(on("v/c/charging"), "is_charging"),
            Field(on("v/c/power"), "charging_power_w", scale=1000),
            Field(on("v/c/limit/soc"), "charge_limit_pct", zero_is_unknown=True),
            Field(on("v/b/soc"), "state_of_charge_pct"),
            Field(on("v/b/range/est"), "range_km", zero_is_unknown=True),
            Field(on("v/b/range/ideal"), "range_km", zero_is_unknown=True),
            Field(on("v/b/temp"), "battery_celsius"),
            Field(on("v/e/cabintemp"), "cabin_celsius"),
            Field(on("v/e/temp"), "outside_celsius"),
        ),
        signs=(on("v/e/parktime"), on("v/e/drivetime"), on("v/b/12v/voltage")),
        presence=Presence(topic=on("s/v3/connected"), words=("yes",), away=("no",)),
        merges=("is_awake", "is_cable_connected", "range_km"),
        retains=True,
        sleeps_s=11 * 60,
        hints={
            "": "On the module, run 'config set server.v3 updatetime.idle 60'. If OVMS does not "
            "read this value from your car, turn off the setting that needs it."
        },
    )
