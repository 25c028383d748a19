"""Supply limits: electricity price, carbon intensity and solar surplus."""

from bisect import bisect_right
from collections.abc import Iterator
from operator import attrgetter

from p2pfleet.core.model.energy import Code, Preferences, Reason, Stretch, Tariff, Way, plausible
from p2pfleet.core.model.ids import Millis
from p2pfleet.core.rules.energy.readings import Readings
from p2pfleet.core.rules.energy.situation import Situation, Solar, Verdict

_START = attrgetter("start_ms")


def surplus_w(readings: Readings) -> float | None:
    """Return the solar surplus as it would be without this node; ``None`` if unknown.

    Discharge of the home battery is no surplus. A battery that never reported, and an unknown draw
    of this node, count as 0.
    """
    grid = readings.number("grid_power_w")
    battery = readings.number("home_battery_power_w")
    if grid is None or (battery is None and readings.heard("home_battery_power_w")):
        return None
    own = readings.number("own_power_w") or 0.0
    return max(0.0, own - grid - max(0.0, battery or 0.0))


def sunshine(solar: Solar, surplus: float | None, preferences: Preferences, now: Millis) -> Solar:
    """Update the solar state, with hysteresis and delays. An unknown surplus resets it at once."""
    if surplus is None:
        return Solar()
    if solar.enough:
        changing = surplus <= preferences.solar_disable_w
        delay_s = preferences.solar_disable_delay_s
    else:
        changing = surplus >= preferences.solar_enable_w
        delay_s = preferences.solar_enable_delay_s
    if not changing:
        return Solar(solar.enough)
    since = now if solar.since is None else solar.since
    if now - since >= delay_s * 1000:
        return Solar(not solar.enough)
    return Solar(solar.enough, since)


def source(situation: Situation) -> Verdict | None:
    """Apply ``power_source``. Cheap power is within the price and carbon limits that are set."""
    wanted = situation.preferences.power_source
    if wanted == "any" or (wanted != "cheap" and situation.past.solar.enough):
        return None
    if wanted == "solar":
        return _sun(situation)
    dear = _dear(situation)
    if dear is not None and dear.missing and wanted == "solar-or-cheap":
        return _sun(situation)
    return dear


def _sun(situation: Situation) -> Verdict:
    preferences, past, readings = situation.preferences, situation.past, situation.readings
    surplus = surplus_w(readings)
    if surplus is None:
        lacking = "grid_power_w"
        if readings.number(lacking) is not None:
            lacking = "home_battery_power_w"
        return situation.missing("power_source", lacking)
    back = preferences.solar_enable_w
    reason = Reason("solar", "power_source", surplus, preferences.solar_disable_w, back)
    if past.solar.since is not None:
        left_ms = preferences.solar_enable_delay_s * 1000 - (situation.clock.now - past.solar.since)
        return Verdict(reason, Way("time"), situation.clock.utc_ms + round(left_ms), True)
    own = readings.number("own_power_w") or 0.0
    stored = max(0.0, readings.number("home_battery_power_w") or 0.0)
    return Verdict(reason, Way("reading", ("grid_power_w",), "at most", own - stored - back))


def _dear(situation: Situation) -> Verdict | None:
    """Return the verdict if price or carbon intensity is too high or unknown."""
    preferences, tariff = situation.preferences, situation.tariff
    found: Verdict | None = None
    for code, preference, name, most, stretches in _prices(preferences, tariff):
        told = situation.readings.number(name)
        value = value_at(stretches, situation.clock.utc_ms, name) if told is None else told
        if value is not None and value <= most:
            continue
        if value is None:
            verdict = situation.missing(preference, name)
        else:
            reason = Reason(code, preference, value, most, most)
            way = Way("reading", (name,), "at most", most)
            verdict = Verdict(reason, way, estimated=told is not None)
        if found is None or (found.missing and not verdict.missing):
            found = verdict
    if found is None:
        return None
    ends_ms = cheap_at(preferences, tariff, situation.clock.utc_ms)
    return Verdict(found.reason, found.way, ends_ms, found.estimated, found.missing)


def _prices(
    preferences: Preferences, tariff: Tariff
) -> Iterator[tuple[Code, str, str, float, tuple[Stretch, ...]]]:
    if preferences.max_price_per_kwh is not None:
        most = preferences.max_price_per_kwh
        yield "price", "max_price_per_kwh", "price_per_kwh", most, tariff.price
    if preferences.max_carbon_g_per_kwh is not None:
        most = preferences.max_carbon_g_per_kwh
        yield "carbon", "max_carbon_g_per_kwh", "carbon_g_per_kwh", most, tariff.carbon


def is_dear(preferences: Preferences, tariff: Tariff, utc_ms: int) -> bool:
    """Whether the tariff is known to exceed a limit that is in force at ``utc_ms``."""
    return preferences.power_source in ("cheap", "solar-or-cheap") and any(
        (value := value_at(stretches, utc_ms, name)) is not None and value > most
        for _, _, name, most, stretches in _prices(preferences, tariff)
    )


def cheap_at(preferences: Preferences, tariff: Tariff, after_ms: int) -> int | None:
    """Return when the tariff next meets all limits (UTC); ``None`` if unknown or it does now."""
    limits = [
        (name, most, stretches) for _, _, name, most, stretches in _prices(preferences, tariff)
    ]
    at, agreed, turn = after_ms, 0, 0
    while agreed < len(limits):  # until no limit postpones it further
        name, most, stretches = limits[turn % len(limits)]
        found = _kept_at(stretches, name, most, at)
        if found is None:
            return None
        at, agreed, turn = found, agreed + 1 if found == at else 1, turn + 1
    return None if at == after_ms else at


def _kept_at(stretches: tuple[Stretch, ...], name: str, most: float, from_ms: int) -> int | None:
    """Return the first time from ``from_ms`` on at which the value is at most ``most``."""
    place = bisect_right(stretches, from_ms, key=_START)
    for stretch in stretches[max(0, place - 1) :]:
        if stretch.value <= most and stretch.end_ms > from_ms and plausible(name, stretch.value):
            return max(from_ms, stretch.start_ms)
    return None


def next_change(tariff: Tariff, after_ms: int) -> int | None:
    """Return when a period of the tariff next begins or ends (UTC)."""
    edges = []
    for stretches in (tariff.price, tariff.carbon):
        place = bisect_right(stretches, after_ms, key=_START)
        if place and stretches[place - 1].end_ms > after_ms:
            edges.append(stretches[place - 1].end_ms)
        if place < len(stretches):
            edges.append(stretches[place].start_ms)
    return min(edges, default=None)


def value_at(stretches: tuple[Stretch, ...], utc_ms: int, name: str) -> float | None:
    """Return the tariff's value for the sensor ``name`` at ``utc_ms``, if it is plausible."""
    place = bisect_right(stretches, utc_ms, key=_START)
    if place == 0:
        return None
    stretch = stretches[place - 1]
    return stretch.value if utc_ms < stretch.end_ms and plausible(name, stretch.value) else None
