"""OpenEVSE: ``<base>/...``; plain text, covering the charger only.

Current (mA) and temperature (0.1 degrees) serve only as liveness signals. The announcement is
retained JSON with a last will.
"""

from __future__ import annotations

from p2pfleet.adapters.telemetry.payloads import Field
from p2pfleet.adapters.telemetry.profiles import Place, Presence, Profile, base_of, under
from p2pfleet.adapters.telemetry.topics import check_topic

_CABLE = "is_cable_connected"
_OTHER_STATES = ("1", "2", "4", "5", "6", "7", "8", "9", "10", "11", "254", "255")


def profile(place: Place) -> Profile:
    """``base`` is the charger's base topic, ``announce`` where it announces itself (exact)."""
    base, _, announce = place
    root = base_of(base, "openevse")
    if not announce:
        raise ValueError(
            "announce has to be the charger's announcement topic, such as openevse/announce/7a1b; "
            "find it with: mosquitto_sub -v -t 'openevse/announce/#'"
        )
    check_topic(announce, asked="")

    def on(name: str) -> str:
        return under(root, name)[0]

    return Profile(
        fields=(
            Field(topic=on("vehicle"), sensor=_CABLE),
            Field(topic=on("state"), sensor="is_charging", yes=("3",), no=_OTHER_STATES),
            Field(topic=on("power"), sensor="charging_power_w"),
            Field(topic=on("battery_level"), sensor="state_of_charge_pct", while_yes=_CABLE),
        ),
        signs=(on("amp"), on("temp")),
        presence=Presence(topic=announce, words=("connected",), pointer="/state"),
        restates=True,
    )
