"""Battery limits: plugged in, minimum charge and reserved range.

Resume times are estimated from the charging power, if it is known. There is none if the charge
limit or a departure ends the charging first.
"""

from p2pfleet.core.model.energy import Reason, Way
from p2pfleet.core.rules.energy.situation import Situation, Verdict, is_so, unless

RANGE_BAND_KM = 10.0
"""Hysteresis: the extra range needed to resume."""

CHARGE_SHARE = 0.8
"""The share of the expected charge before a departure that counts, since charging slows down."""

PLAN_LAPSES_MS = 2 * 3600 * 1000
"""How long a planned trip still counts after its departure time."""

TRIP_MAX_KM = 5_000.0

ESTIMATE_MAX_MS = 48 * 3600 * 1000
"""Resume times further away than this are not estimated."""

AWAKE_MS = 10 * 60 * 1000
"""How long a parked car is expected to stay awake without charging."""

HOUR_MS = 3600 * 1000


plugged = unless("only_plugged", "is_cable_connected", True, "unplugged")
"""Pause unless the car is plugged in."""


def mains(situation: Situation) -> Verdict | None:
    """Pause on battery power, unless ``run_on_battery`` is set."""
    if situation.preferences.run_on_battery:
        return None
    on_battery = situation.readings.flag("is_on_battery")
    if on_battery is None:
        return situation.missing("run_on_battery", "is_on_battery")
    if not on_battery:
        return None
    return Verdict(Reason("on_battery", "run_on_battery"), is_so("is_on_battery", False))


def floor(situation: Situation) -> Verdict | None:
    """Pause below ``min_soc_pct`` until ``resume_soc_pct``; on mains only if ``floor_on_mains``."""
    preferences = situation.preferences
    least = preferences.min_soc_pct
    if least is None:
        return None
    if not preferences.floor_on_mains:
        on_battery = situation.readings.flag("is_on_battery")
        if on_battery is None:
            situation.keep_latch("battery")
            return situation.missing("floor_on_mains", "is_on_battery")
        if not on_battery:
            return None
    charge = situation.readings.number("state_of_charge_pct")
    if charge is None:
        situation.keep_latch("battery")
        return situation.missing("min_soc_pct", "state_of_charge_pct")
    back = least if preferences.resume_soc_pct is None else preferences.resume_soc_pct
    if charge >= (back if situation.latched("battery") else least):
        return None
    situation.latch("battery")
    reason = Reason("battery", "min_soc_pct", charge, least, back)
    way = Way("reading", ("state_of_charge_pct",), "at least", back)
    capacity_kwh = _capacity_kwh(situation, charge)
    if capacity_kwh is None or back > _limit_pct(situation):
        return Verdict(reason, way)
    needed_kwh = (back - charge) / 100 * capacity_kwh
    return Verdict(reason, way, _charged_at(situation, needed_kwh), estimated=True)


def reach(situation: Situation) -> Verdict | None:
    """Pause unless the range expected at departure covers the trip and ``reserve_range_km``."""
    reserve_km = situation.preferences.reserve_range_km
    if reserve_km is None:
        return None
    range_km, trip_km = situation.readings.number("range_km"), _trip_km(situation)
    if range_km is None:
        situation.keep_latch("range")
        return situation.missing("reserve_range_km", "range_km")
    if trip_km is None:
        situation.keep_latch("range")
        return Verdict(Reason("unheard", "reserve_range_km"), Way("plan"), missing=True)
    needed_km = reserve_km + trip_km
    back_km = needed_km + RANGE_BAND_KM
    expected_km = range_km + _charge_until_departure_km(situation, range_km)
    if expected_km >= (back_km if situation.latched("range") else needed_km):
        return None
    situation.latch("range")
    reason = Reason("range", "reserve_range_km", range_km, needed_km, back_km)
    way = Way("reading", ("range_km",), "at least", back_km)
    charge = situation.readings.number("state_of_charge_pct")
    if charge and back_km > range_km * _limit_pct(situation) / charge:
        return Verdict(reason, way)
    needed_kwh = (back_km - range_km) * _kwh_per_km(situation, range_km)
    return Verdict(reason, way, _charged_at(situation, needed_kwh), estimated=True)


def sleeps_before(situation: Situation, utc_ms: int) -> bool:
    """Whether a car that is left to sleep may do so before ``utc_ms``, which would pause work."""
    beyond_ms = utc_ms - situation.clock.utc_ms - AWAKE_MS
    if beyond_ms <= 0 or not situation.preferences.never_wake_vehicle:
        return False
    readings, power_kw = situation.readings, _charging_kw(situation)
    charge, range_km = readings.number("state_of_charge_pct"), readings.number("range_km") or 0.0
    if power_kw is None or not charge:
        return True
    by_range_kwh = range_km * _kwh_per_km(situation, range_km) * 100 / charge
    capacity_kwh = _capacity_kwh(situation, charge) or by_range_kwh
    return capacity_kwh * (_limit_pct(situation) - charge) / 100 < power_kw * beyond_ms / HOUR_MS


def _trip_km(situation: Situation) -> float | None:
    plan = situation.plan
    if plan is None or plan.departs_ms + PLAN_LAPSES_MS <= situation.clock.utc_ms:
        return 0.0
    return plan.trip_km if 0 <= plan.trip_km <= TRIP_MAX_KM else None


def _kwh_per_km(situation: Situation, range_km: float) -> float:
    energy_kwh = situation.readings.number("battery_energy_kwh")
    if energy_kwh is not None and range_km >= 10 and 0.05 <= energy_kwh / range_km <= 1:
        return energy_kwh / range_km
    return situation.preferences.kwh_per_100_km / 100


def _capacity_kwh(situation: Situation, charge_pct: float) -> float | None:
    energy_kwh = situation.readings.number("battery_energy_kwh")
    if energy_kwh is not None and charge_pct >= 5 and energy_kwh > 0:
        return energy_kwh / charge_pct * 100
    return situation.preferences.battery_kwh


def _limit_pct(situation: Situation) -> float:
    """Return the charge at which the car stops charging."""
    limit = situation.readings.number("charge_limit_pct")
    return 100.0 if limit is None else limit


def _charging_kw(situation: Situation) -> float | None:
    """Return the charging power; ``None`` if not charging or unknown."""
    if not situation.readings.flag("is_charging"):
        return None
    power_w = situation.readings.number("charging_power_w")
    return power_w / 1000 if power_w is not None and power_w >= 1 else None


def _charge_until_departure_km(situation: Situation, range_km: float) -> float:
    """Estimate the range that charging adds before the departure."""
    plan, readings = situation.plan, situation.readings
    left_ms = 0 if plan is None else plan.departs_ms - situation.clock.utc_ms
    power_kw = _charging_kw(situation)
    charge = readings.number("state_of_charge_pct")
    if left_ms <= 0 or power_kw is None or not charge:
        return 0.0
    room_km = range_km * max(0.0, _limit_pct(situation) / charge - 1)
    hours = min(left_ms, ESTIMATE_MAX_MS) / HOUR_MS
    return min(room_km, CHARGE_SHARE * power_kw * hours / _kwh_per_km(situation, range_km))


def _charged_at(situation: Situation, needed_kwh: float) -> int | None:
    """Estimate when ``needed_kwh`` will have been charged (UTC)."""
    power_kw = _charging_kw(situation)
    if power_kw is None:
        return None
    hours = needed_kwh / power_kw
    if hours * HOUR_MS > ESTIMATE_MAX_MS:
        return None
    plan, now_ms = situation.plan, situation.clock.utc_ms
    charged_ms = now_ms + round(hours * HOUR_MS)
    leaves_first = plan is not None and now_ms < plan.departs_ms < charged_ms
    return None if leaves_first else charged_ms
