"""OpenEVSE: ``<base>/...``; plain text, covering the charger only.

The charger publishes every 30 s, by default without retaining. It cannot read the car: it forwards
``battery_level`` once whenever it is given one. The announcement is retained JSON with a last will.
"""

from p2pfleet.adapters.telemetry.payloads import Field
from p2pfleet.adapters.telemetry.profiles import Presence, Profile, base_of, under
from p2pfleet.adapters.telemetry.topics import check_topic
from p2pfleet.core.rules.energy.words import rule_name

_OTHER_STATES = ("1", "2", "4", "5", "6", "7", "8", "9", "10", "11", "254", "255")


def profile(base: str, car: str, announce: str) -> Profile:
    """``base`` is the charger's base topic, ``announce`` where it announces itself (exact)."""
    if not announce:
        raise ValueError(
            "announce has to be the charger's announcement topic, such as openevse/announce/7a1b; "
            "find it with: mosquitto_sub -v -t 'openevse/announce/#'"
        )
    check_topic(announce, asked="")
    # The firmware's default base ends with the same four characters as the announcement.
    defaults = (f"openevse-{announce.rsplit('/', 1)[-1]}", "openevse")
    fields: list[Field] = []
    signs: list[str] = []
    for root in (base_of(base, "openevse"),) if base else defaults:
        vehicle, state, power, level = under(root, "vehicle", "state", "power", "battery_level")
        fields += [
            Field(vehicle, "is_cable_connected"),
            Field(state, "is_charging", yes=("3",), no=_OTHER_STATES),
            Field(power, "charging_power_w"),
            Field(level, "state_of_charge_pct", while_yes="is_charging"),
        ]
        signs += under(root, "amp", "temp")
    return Profile(
        fields=tuple(fields),
        signs=tuple(signs),
        presence=Presence(topic=announce, words=("connected",), pointer="/state"),
        vouches_for=(),
        restates=True,
        hints={
            "state_of_charge_pct": "OpenEVSE only forwards a charge that it receives by MQTT or "
            f"HTTP. Read that source directly, or turn off {rule_name('min_soc_pct')}."
        },
    )
