"""TeslaMate: ``teslamate/[<namespace>/]cars/<number>/...``; retained plain text, sent on change.

``healthy`` is the heartbeat, sent after every poll and never retained. In the state ``suspended``
TeslaMate does not poll for 10 to 21 minutes so that the car can sleep, and may miss a departure:
only "asleep" holds that long. In the state ``offline`` the heartbeat goes on without the car.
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

_RESTING = ("online", "asleep", "charging", "updating", "suspended")


def profile(place: Place) -> Profile:
    """``base`` is ``teslamate`` or ``teslamate/<namespace>``, ``car`` the number of the car."""
    base, car, _ = place
    number = part(car or "1", "the car's number in TeslaMate, such as 1")
    (root,) = under(base_of(base, "teslamate"), f"cars/{number}")

    def on(name: str) -> str:
        return under(root, name)[0]

    return Profile(
        fields=(
            Field(
                topic=on("state"),
                sensor="is_awake",
                yes=("online", "driving", "charging", "updating"),
                no=("asleep", "suspended"),
            ),
            Field(topic=on("state"), sensor="is_moving", yes=("driving",), no=_RESTING),
            Field(
                topic=on("state"),
                sensor="is_updating",
                yes=("updating",),
                no=("online", "driving", "charging", "asleep", "suspended"),
            ),
            Field(topic=on("shift_state"), sensor="is_in_park", yes=("p",), no=("d", "r", "n")),
            Field(topic=on("is_user_present"), sensor="is_user_present"),
            Field(topic=on("is_climate_on"), sensor="is_climate_on"),
            Field(topic=on("sentry_mode"), sensor="is_sentry_on"),
            Field(topic=on("plugged_in"), sensor="is_cable_connected"),
            Field(
                topic=on("charging_state"),
                sensor="is_charging",
                yes=("charging",),
                no=("disconnected", "stopped", "nopower", "complete", "starting"),
            ),
            Field(topic=on("charger_power"), sensor="charging_power_w", scale=1000),
            Field(topic=on("charge_limit_soc"), sensor="charge_limit_pct"),
            Field(topic=on("battery_level"), sensor="state_of_charge_pct"),
            Field(topic=on("est_battery_range_km"), sensor="range_km", zero_is_unknown=True),
            Field(topic=on("rated_battery_range_km"), sensor="range_km"),
            Field(topic=on("inside_temp"), sensor="cabin_celsius"),
            Field(topic=on("outside_temp"), sensor="outside_celsius"),
        ),
        beats=(Beat(topic=on("healthy"), words=("true",)),),
        presence=Presence(topic=on("state"), words=(*_RESTING, "driving")),
        merges=("range_km",),
        retains=True,
        sleeps_s=25 * 60,
        hints={
            "": "TeslaMate sends only changes, and nothing new while it lets the car fall asleep. "
            "If the broker has lost its retained messages, restart TeslaMate."
        },
    )
