"""TeslaMate: ``teslamate/[<namespace>/]cars/<number>/...``; retained plain text, sent on change.

``healthy`` is the heartbeat, sent after every poll and never retained. In the state ``suspended``
TeslaMate does not poll for 10 to 21 minutes so that the car can sleep, and may miss a departure:
only "asleep" holds that long. In the state ``offline`` the heartbeat goes on without the car. Since
their firmware of 2024, many cars are ``offline`` whenever they sleep.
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

_RESTING = ("online", "asleep", "charging", "updating", "suspended")


def profile(base: str, car: str, announce: str) -> Profile:
    """``base`` is ``teslamate`` or ``teslamate/<namespace>``, ``car`` the number of the car."""
    number = part(car or "1", "the car's number in TeslaMate, such as 1")
    (root,) = under(base_of(base, "teslamate"), f"cars/{number}")

    def on(name: str) -> str:
        return under(root, name)[0]

    return Profile(
        fields=(
            Field(
                on("state"),
                "is_awake",
                yes=("online", "driving", "charging", "updating"),
                no=("asleep", "suspended"),
            ),
            Field(on("state"), "is_moving", yes=("driving",), no=_RESTING),
            Field(
                on("state"),
                "is_updating",
                yes=("updating",),
                no=("online", "driving", "charging", "asleep", "suspended"),
            ),
            Field(on("shift_state"), "is_in_park", yes=("p",), no=("d", "r", "n")),
            Field(on("is_user_present"), "is_user_present"),
            Field(on("is_climate_on"), "is_climate_on"),
            Field(on("sentry_mode"), "is_sentry_on"),
            Field(on("plugged_in"), "is_cable_connected"),
            Field(
                on("charging_state"),
                "is_charging",
                yes=("charging",),
                no=("disconnected", "stopped", "nopower", "complete", "starting"),
            ),
            Field(on("charger_power"), "charging_power_w", scale=1000),
            Field(on("charge_limit_soc"), "charge_limit_pct"),
            Field(on("battery_level"), "state_of_charge_pct"),
            Field(on("est_battery_range_km"), "range_km", zero_is_unknown=True),
            Field(on("rated_battery_range_km"), "range_km"),
            Field(on("inside_temp"), "cabin_celsius"),
            Field(on("outside_temp"), "outside_celsius"),
        ),
        beats=(Beat(topic=on("healthy"), words=("true",)),),
        presence=Presence(
            topic=on("state"), words=(*_RESTING, "driving"), away=("offline", "unavailable")
        ),
        merges=("range_km",),
        retains=True,
        sleeps_s=25 * 60,
        hints={
            "": "TeslaMate sends only changes, and nothing new while it lets the car fall asleep. "
            "If the broker has lost its retained messages, restart TeslaMate."
        },
    )
