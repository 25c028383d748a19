"""The limits that can pause or throttle computing, one function each.

Each function takes the situation and returns a verdict with its resume condition, or ``None`` if
the limit does not apply. A disabled limit reads no sensor. An enabled limit whose sensor is missing
or stale pauses computing. See ``battery`` and ``supply`` for the other limits.
"""

from p2pfleet.core.model.energy import Clock, Code, Order, Reason, Way
from p2pfleet.core.rules.energy.readings import Readings
from p2pfleet.core.rules.energy.situation import Situation, Verdict, is_so, unless
from p2pfleet.core.rules.energy.week import midnight, next_time

HEAT_BAND_CELSIUS = 3.0
"""Hysteresis: how far a temperature must recover before work resumes."""
BELOW_CRITICAL_CELSIUS = 5.0

# ---- the state of the car -------------------------------------------------------------------

DRIVE = ("is_in_park", "is_moving", "speed_km_per_h", "is_ignition_on", "is_cable_connected")
"""The sensors that can show that the car is stationary."""


def has_car(readings: Readings) -> bool:
    """Whether any of the ``DRIVE`` sensors has ever reported."""
    return any(map(readings.heard, DRIVE))


def driven(readings: Readings) -> Way | None:
    """Return the resume condition if the car is known to be driven, else ``None``."""
    if readings.flag("is_in_park") is False:
        return is_so("is_in_park", True)
    if readings.flag("is_moving"):
        return is_so("is_moving", False)
    if readings.number("speed_km_per_h"):
        return Way("reading", ("speed_km_per_h",), "at most", 0.0)
    if readings.flag("is_ignition_on") and not stands(readings):  # all that OVMS says of a drive
        return is_so("is_ignition_on", False)
    return None


def stands(readings: Readings) -> bool:
    """Whether a car that is not :func:`driven` is known to be stationary."""
    return bool(
        readings.flag("is_in_park")
        or readings.flag("is_ignition_on") is False
        or readings.flag("is_moving") is False
        or readings.number("speed_km_per_h") is not None
        or readings.flag("is_cable_connected")
    )


def driving(situation: Situation) -> Verdict | None:
    """Pause while the car is out of park or moving."""
    if not situation.preferences.pause_on_drive:
        return None
    way = driven(situation.readings)
    if way is not None:
        return Verdict(Reason("driving", "pause_on_drive"), way)
    return None if stands(situation.readings) else situation.missing("pause_on_drive", *DRIVE)


def parked(situation: Situation) -> Verdict | None:
    """Pause unless the car is in park or, without that sensor, switched off or stationary."""
    if not situation.preferences.only_parked:
        return None
    readings = situation.readings
    way = driven(readings)
    in_park, ignition = readings.flag("is_in_park"), readings.flag("is_ignition_on")
    if way is None and not in_park and ignition:
        way = is_so("is_ignition_on", False)
    if way is not None:
        return Verdict(Reason("not_parked", "only_parked"), way)
    return None if stands(readings) else situation.missing("only_parked", *DRIVE)


asleep = unless("never_wake_vehicle", "is_awake", True, "asleep")
"""Pause while the car sleeps: keeping it awake costs more than computing."""
user_present = unless("pause_on_user_present", "is_user_present", False, "user_present")
updating = unless("pause_on_update", "is_updating", False, "updating")


def absence(readings: Readings) -> Verdict | None:
    """Return a source's own word on why it has no values of the car: it sleeps or has left."""
    if readings.flag("is_awake") is False:
        return Verdict(Reason("asleep"), is_so("is_awake", True))
    if readings.flag("is_cable_connected") is False and not stands(readings):  # a charger's view
        return Verdict(Reason("unplugged"), is_so("is_cable_connected", True))
    return None


# ---- manual orders --------------------------------------------------------------------------


def ordered(order: Order, clock: Clock) -> str:
    """Return the kind of order in force: ``auto`` once it has expired."""
    over = order.until_ms is not None and order.until_ms <= clock.utc_ms
    return "auto" if over else order.kind


def asked(situation: Situation) -> Verdict | None:
    """Pause on the order ``pause``, or on ``finish`` once no unit runs."""
    order = situation.order
    kind = ordered(order, situation.clock)
    if kind == "auto" or (kind == "finish" and situation.past.units > 0):
        return None
    code: Code = "asked" if kind == "pause" else "finished"
    return Verdict(Reason(code), Way("person"), order.until_ms)


# ---- temperatures ----------------------------------------------------------------------------


def below_critical(limit: float, critical: float | None) -> float:
    """Return ``max_cpu_celsius``, lowered to stay clear of the sensor's critical temperature."""
    return limit if critical is None else min(limit, critical - BELOW_CRITICAL_CELSIUS)


def heat_limit(situation: Situation, preference: str) -> float | None:
    """Return the temperature at which ``preference`` pauses work; ``None`` if it is off."""
    most: float | None = getattr(situation.preferences, preference)
    if most is None or preference != "max_cpu_celsius":
        return most
    return below_critical(most, situation.readings.number("cpu_critical_celsius"))


def _too_hot(situation: Situation, preference: str, name: str, code: Code) -> Verdict | None:
    most = heat_limit(situation, preference)
    if most is None:
        return None
    value = situation.readings.number(name)
    if value is None:
        situation.keep_latch(code)
        return situation.missing(preference, name)
    back = most - HEAT_BAND_CELSIUS
    if value <= back or (value < most and not situation.latched(code)):
        return None
    situation.latch(code)
    reason = Reason(code, preference, value, most, back)
    return Verdict(reason, Way("reading", (name,), "at most", back))


def cabin(situation: Situation) -> Verdict | None:
    return _too_hot(situation, "max_cabin_celsius", "cabin_celsius", "cabin_hot")


def pack(situation: Situation) -> Verdict | None:
    return _too_hot(situation, "max_battery_celsius", "battery_celsius", "battery_hot")


def processor(situation: Situation) -> Verdict | None:
    """Pause at ``max_cpu_celsius``. A sensor that is stale, or failed while hot, is not absent."""
    absent = situation.readings.silent_ms(("cpu_celsius",)) is None
    if absent and situation.preferences.run_without_cpu_sensor and not situation.latched("cpu_hot"):
        return None
    return _too_hot(situation, "max_cpu_celsius", "cpu_celsius", "cpu_hot")


def outside(situation: Situation) -> Verdict | None:
    least = situation.preferences.min_outside_celsius
    if least is None:
        return None
    value = situation.readings.number("outside_celsius")
    if value is None:
        situation.keep_latch("outside_cold")
        return situation.missing("min_outside_celsius", "outside_celsius")
    back = least + HEAT_BAND_CELSIUS
    if value >= back or (value > least and not situation.latched("outside_cold")):
        return None
    situation.latch("outside_cold")
    reason = Reason("outside_cold", "min_outside_celsius", value, least, back)
    return Verdict(reason, Way("reading", ("outside_celsius",), "at least", back))


# ---- caps ------------------------------------------------------------------------------------


def _cap(
    situation: Situation, preference: str, name: str, used: float, code: Code, way: Way
) -> Verdict | None:
    most: float | None = getattr(situation.preferences, preference)
    if most is None:
        return None
    if situation.readings.number(name) is None:
        return situation.missing(preference, name)
    if used < most:
        return None
    ends_ms = midnight(situation.clock) if way.kind == "time" else None
    return Verdict(Reason(code, preference, used, most), way, ends_ms)


def _unseen_kwh(situation: Situation) -> float:
    outlook = situation.past.outlook
    return 0.0 if outlook is None else outlook.kwh


def _traffic_cap(situation: Situation, preference: str, used: float, code: Code) -> Verdict | None:
    outlook = situation.past.outlook
    if outlook is None:  # a preview has only the counter
        return _cap(situation, preference, "own_traffic_mb", used, code, Way("time"))
    most: float | None = getattr(situation.preferences, preference)
    if most is None or outlook.spent != code:
        return None
    return Verdict(Reason(code, preference, most, most), Way("time"), midnight(situation.clock))


def daily_energy(situation: Situation) -> Verdict | None:
    """Pause at ``daily_kwh_cap`` until the next local day."""
    used = situation.past.used.today_kwh + _unseen_kwh(situation)
    return _cap(situation, "daily_kwh_cap", "own_energy_kwh", used, "daily_kwh", Way("time"))


def session_energy(situation: Situation) -> Verdict | None:
    """Pause at ``session_kwh_cap`` until the next parking session or, without a car, day."""
    used = situation.past.used.session_kwh + _unseen_kwh(situation)
    way = Way("session" if has_car(situation.readings) else "time")
    return _cap(situation, "session_kwh_cap", "own_energy_kwh", used, "session_kwh", way)


def daily_traffic(situation: Situation) -> Verdict | None:
    """Pause at ``daily_mb``, over any network, until the next local day."""
    return _traffic_cap(situation, "daily_mb", situation.past.used.today_mb, "daily_mb")


def metered_traffic(situation: Situation) -> Verdict | None:
    """Pause on a metered network at ``metered_daily_mb``, until the next local day."""
    if situation.preferences.metered_daily_mb is None:
        return None
    metered = situation.readings.flag("is_metered")
    if metered is None:
        return situation.missing("metered_daily_mb", "is_metered")
    if not metered:
        return None
    return _traffic_cap(situation, "metered_daily_mb", situation.past.used.metered_mb, "metered_mb")


# ---- schedule and other use of the machine --------------------------------------------------


def listed_program(situation: Situation) -> Verdict | None:
    """Pause while one of ``pause_for_programs`` runs."""
    name = situation.past.program
    if name not in situation.preferences.pause_for_programs:
        return None
    return Verdict(Reason("program", "pause_for_programs", program=name), Way("program"))


def hours(situation: Situation) -> Verdict | None:
    """Pause outside the owner's ``windows``."""
    windows, clock = situation.preferences.windows, situation.clock
    if situation.window_pct:
        return None
    ends_ms = next_time(windows, clock, bool, clock.utc_ms)
    return Verdict(Reason("window", "windows"), Way("time"), ends_ms)


def user_active(situation: Situation) -> Verdict | None:
    """Pause after recent user input, unless ``run_if_user_active`` is set.

    There is no resume time, because every key that is pressed would postpone it.
    """
    preferences = situation.preferences
    if preferences.run_if_user_active:
        return None
    idle_s, wanted_s = situation.readings.number("idle_s"), preferences.idle_before_running_s
    if idle_s is None:
        return situation.missing("run_if_user_active", "idle_s")
    if idle_s >= wanted_s:
        return None
    reason = Reason("user_active", "run_if_user_active", idle_s, wanted_s, wanted_s)
    return Verdict(reason, Way("reading", ("idle_s",), "at least", wanted_s))


def others_cpu(situation: Situation) -> Verdict | None:
    """Pause while other programs use more than ``max_others_cpu_pct``."""
    most = situation.preferences.max_others_cpu_pct
    if most is None:
        return None
    value = situation.readings.number("others_cpu_pct")
    if value is None:
        return situation.missing("max_others_cpu_pct", "others_cpu_pct")
    if value <= most:
        return None
    reason = Reason("others_cpu", "max_others_cpu_pct", value, most, most)
    return Verdict(reason, Way("reading", ("others_cpu_pct",), "at most", most))


climate = unless("pause_on_climate", "is_climate_on", False, "climate")
sentry = unless("pause_on_sentry", "is_sentry_on", False, "sentry")
network = unless("wifi_only", "is_on_wifi", True, "wifi")
"""Pause on a mobile network if ``wifi_only`` is set."""
