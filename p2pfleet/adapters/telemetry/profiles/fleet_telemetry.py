"""Tesla Fleet Telemetry: ``<base>/<VIN>/v/<Field>``; one JSON value, bare or in an object.

Depending on firmware, a field is a number or a string, with or without its enumeration's name.
Topics contain the VIN and are never shown. Fields are sent on change. ``connectivity`` is per
connection and some events are lost, so any live value also means that the car is awake.
"""

from p2pfleet.adapters.telemetry.payloads import NO, YES, Field
from p2pfleet.adapters.telemetry.profiles import Presence, Profile, base_of, part, under

KM_PER_MILE = 1.609344


def _named(enumeration: str, *words: str) -> tuple[str, ...]:
    """Words as they come with and without the name of what they are of."""
    return tuple(form for word in words for form in (word, enumeration + word))


def profile(base: str, car: str, announce: str) -> Profile:
    """``base`` is the ``topic_base`` of the server, ``car`` the VIN."""
    vin = part(car, "the VIN of the car, which is part of Fleet Telemetry's topics")
    root = f"{base_of(base, 'telemetry')}/{vin}"

    def on(name: str) -> str:
        return under(f"{root}/v", name)[0]

    plugged = _named(
        "DetailedChargeState", "NoPower", "Starting", "Charging", "Complete", "Stopped"
    )
    charging = _named("DetailedChargeState", "Charging")
    unplugged = _named("DetailedChargeState", "Disconnected")
    (connectivity,) = under(root, "connectivity")
    return Profile(
        fields=(
            Field(
                on("Gear"),
                "is_in_park",
                yes=_named("ShiftState", "P"),
                no=_named("ShiftState", "D", "R", "N"),
            ),
            Field(on("DriverSeatOccupied"), "is_user_present"),
            Field(
                on("HvacPower"),
                "is_climate_on",
                yes=(*YES, *_named("HvacPowerState", "On", "Precondition", "OverheatProtect")),
                no=(*NO, *_named("HvacPowerState", "Off")),
            ),
            Field(
                on("SoftwareUpdateInstallationPercentComplete"),
                "is_updating",
                yes_from=11,  # 1 with no update, 10 while a downloaded one waits
                yes_to=99,
            ),
            Field(
                on("SentryMode"),
                "is_sentry_on",
                yes=(*YES, *_named("SentryModeState", "Idle", "Armed", "Aware", "Panic", "Quiet")),
                no=(*NO, *_named("SentryModeState", "Off")),
            ),
            Field(on("DetailedChargeState"), "is_cable_connected", yes=plugged, no=unplugged),
            Field(
                on("DetailedChargeState"),
                "is_charging",
                yes=charging,
                no=unplugged + tuple(word for word in plugged if word not in charging),
            ),
            Field(on("ACChargingPower"), "charging_power_w", scale=1000),
            Field(on("ChargeLimitSoc"), "charge_limit_pct"),
            Field(on("Soc"), "state_of_charge_pct"),
            Field(on("EnergyRemaining"), "battery_energy_kwh"),
            Field(on("EstBatteryRange"), "range_km", scale=KM_PER_MILE, zero_is_unknown=True),
            Field(on("RatedRange"), "range_km", scale=KM_PER_MILE),
            Field(on("ModuleTempMax"), "battery_celsius"),
            Field(on("InsideTemp"), "cabin_celsius"),
            Field(on("OutsideTemp"), "outside_celsius"),
            Field(connectivity, "is_awake"),
        ),
        presence=Presence(
            topic=connectivity,
            words=("connected",),
            pointer="/Status",
            link_pointer="/ConnectionId",
        ),
        merges=("range_km",),
        sleeps_s=float("inf"),
        hints={
            "": 'The car sends a field only when it changes. Set "retained": true in the server\'s '
            "MQTT settings. List the field in the car's configuration, and give at least Soc a "
            "resend_interval_seconds of 60."
        },
    )
