"""Sample the cars of one region, with their properties and nine days of trips.

Energy is in whole watt-hours and time in 15-minute steps, so sums are exact in any order. The days
run from a Saturday to the Sunday of the next week; the first two are a warm-up and are not counted.
Every car is at home at midnight.
"""

from functools import lru_cache
from typing import Any

import msgspec
import numpy as np
import numpy.typing as npt

from p2pfleet.core.model.energy import Preferences
from p2pfleet.core.rules.energy.battery import RANGE_BAND_KM
from p2pfleet.sim.fleet.assumptions import Assumptions, Region, Table

STEP_MINUTES = 15
STEPS = 24 * 60 // STEP_MINUTES
"""Steps per day."""
WARM_UP_DAYS = 2
WEEKEND = (True, True, False, False, False, False, False, True, True)
"""Saturday and Sunday to warm up, then Monday to Sunday."""
DAYS = len(WEEKEND)
NEVER = 127
"""The step of a trip that does not take place."""

KM_MAX = 400.0
"""The cap on a day's driving; longer journeys need nights away, which are not modelled."""

FIRST_LEG = 0.35
"""On a day with two tours, each leg of the first has this share of the distance."""

Bytes = npt.NDArray[np.int8]
Bits = npt.NDArray[np.bool_]
Whole = npt.NDArray[np.int32]
Reals = npt.NDArray[np.float32]


class Cars(msgspec.Struct):
    """Arrays whose last axis is the car. The owners of the first ``joining`` cars join.

    Per step, the computer uses ``full_wh`` at full load, a car that stays awake for it uses
    ``awake_wh``, and the charger adds ``charge_wh``. Work stops below ``floor_wh`` and resumes at
    ``resume_wh``. A day has at most two round trips. ``leaves`` and ``arrives`` have the axes day,
    leg (out, back, out, back) and car. ``trip_wh`` is the energy of one leg, by day, tour and car.
    """

    joining: int
    capacity_wh: Whole
    limit_wh: Whole
    topup_wh: Whole
    floor_wh: Whole
    resume_wh: Whole
    plug_in_wh: Whole
    fast_below_wh: Whole
    standby_wh: Whole
    charge_wh: Whole
    full_wh: Whole
    awake_wh: Whole
    day_cap_wh: Whole
    stay_cap_wh: Whole
    wh_per_km: Reals
    energy_wh: Whole
    plugged: Bits
    kept_awake: Bits
    home_charger: Bits
    work_charger: Bits
    delays: Bits
    tou: Bits
    dear_stops: Bits
    """The car has a time-of-use tariff, and computes only off-peak."""
    sun_helps: Bits
    sun_needed: Bits
    outdoors: Bits
    leaves: Bytes
    arrives: Bytes
    trip_wh: Whole
    plugs_in: Bits
    at_work: Bits
    anomaly_celsius: Bytes
    solar_w: npt.NDArray[np.int16]

    def __len__(self) -> int:
        return len(self.capacity_wh)


def together(parts: list[Cars]) -> Cars:
    """Concatenate several samples of cars, with all joining cars first."""

    def joined(name: str) -> Any:
        arrays = [(getattr(part, name), part.joining) for part in parts]
        heads = [array[..., :joining] for array, joining in arrays]
        return np.concatenate([*heads, *(array[..., n:] for array, n in arrays)], axis=-1)

    names = [name for name in Cars.__struct_fields__ if name != "joining"]
    joining = sum(part.joining for part in parts)
    return Cars(joining=joining, **{name: joined(name) for name in names})


def generator(seed: int, *stream: int) -> np.random.Generator:
    """Return one of the independent random streams of ``seed``."""
    return np.random.Generator(np.random.SFC64(np.random.SeedSequence(seed, spawn_key=stream)))


def draw(assumptions: Assumptions, region: Region, count: int, random: np.random.Generator) -> Cars:
    """Sample ``count`` cars of a region. The same generator state gives the same cars."""
    battery, computer, owners = assumptions.battery, assumptions.computer, assumptions.owners
    driving, preferences = assumptions.driving, assumptions.preferences

    def chance(share: float) -> Bits:
        return random.random(count, dtype=np.float32) < np.float32(share)

    def around(value: float, by: float) -> Reals:
        low = np.float32(value * (1 - by))
        return low + np.float32(2 * by * value) * random.random(count, dtype=np.float32)

    capacity = around(battery.capacity_kwh.value * 1000, 0.15)
    limit = capacity * np.float32(battery.charge_limit_pct.value / 100)
    topup = limit - capacity * np.float32(battery.topup_band_pct.value / 100)
    wh_per_km = around(driving.wh_per_km.value, 0.15)
    floor_wh, resume_wh = _floor(preferences, capacity, wh_per_km)
    # In whole quarter hours with a quarter of the processor each: multiples of 16 W.
    compute_w = np.maximum(16, 16 * np.rint(around(computer.compute_w.value, 0.25) / 16))
    awake_w = 4 * np.rint(around(computer.awake_w.value, 0.1) / 4)
    joining = int(random.binomial(count, assumptions.fleet.joins_share.value))
    kept_awake = chance(computer.kept_awake_share.value)
    if not preferences.never_wake_vehicle:
        kept_awake[:] = True
    home_charger = chance(region.home_charging_share.value)
    tou = chance(region.tou_share.value)
    delays = tou & chance(owners.delays_charging_share.value)
    wish = random.random(count, dtype=np.float32)
    edges = np.cumsum([
        owners.cheap_hours_share.value, owners.solar_share.value, owners.solar_or_cheap_share.value
    ])  # fmt: skip
    cheap = wish < edges[0]
    sun_needed = (wish >= edges[0]) & (wish < edges[1])
    either = (wish >= edges[1]) & (wish < edges[2])
    solar = home_charger & chance(region.pv_share.value)
    commuter = chance(driving.commuter_share.value)
    schedule = _schedule(assumptions, commuter, wh_per_km, random)
    plugs_in = random.random((DAYS, count), dtype=np.float32) < region.plugs_in_share.value
    clouds = 0.5 + random.random((DAYS, count), dtype=np.float32)
    peak_w = np.float32(1000 * region.pv_kwp.value * region.sun_share.value)
    anomaly = np.rint(
        random.standard_normal((DAYS, count), dtype=np.float32) * region.spread_celsius.value
    )
    return Cars(
        joining=joining,
        capacity_wh=capacity.astype(np.int32),
        limit_wh=limit.astype(np.int32),
        topup_wh=topup.astype(np.int32),
        floor_wh=floor_wh,
        resume_wh=resume_wh,
        plug_in_wh=(capacity * np.float32(battery.plug_in_below_pct.value / 100)).astype(np.int32),
        fast_below_wh=(capacity * np.float32(battery.fast_charge_below_pct.value / 100)).astype(
            np.int32
        ),
        standby_wh=np.full(count, round(24 * battery.standby_w.value), np.int32),
        charge_wh=(
            around(region.charger_kw.value, 0.2)
            * np.float32(battery.charge_efficiency.value * 1000 * STEP_MINUTES / 60)
        ).astype(np.int32),
        full_wh=(compute_w / 4).astype(np.int32),
        awake_wh=(awake_w / 4).astype(np.int32),
        day_cap_wh=np.full(count, _cap_wh(preferences.daily_kwh_cap), np.int32),
        stay_cap_wh=np.full(count, _cap_wh(preferences.session_kwh_cap), np.int32),
        wh_per_km=wh_per_km,
        energy_wh=(limit * (0.5 + 0.5 * random.random(count, dtype=np.float32))).astype(np.int32),
        plugged=home_charger & plugs_in[0],
        kept_awake=kept_awake,
        home_charger=home_charger,
        work_charger=commuter & chance(region.work_charging_share.value),
        delays=delays,
        tou=tou,
        dear_stops=(cheap | either) & tou,
        sun_helps=either & solar,
        sun_needed=sun_needed,
        outdoors=chance(owners.parks_outdoors_share.value),
        plugs_in=plugs_in,
        anomaly_celsius=np.clip(anomaly, -30, 30).astype(np.int8),
        solar_w=np.where(solar, np.minimum(peak_w * clouds, 32_000), 0).astype(np.int16),
        **schedule,
    )


def _cap_wh(kwh: float | None) -> int:
    return 10_000_000 if kwh is None else round(kwh * 1000)


def _floor(preferences: Preferences, capacity: Reals, wh_per_km: Reals) -> tuple[Whole, Whole]:
    """Return the energy below which work stops, and the energy at which it resumes.

    Each is the stricter of the limits on charge and on range. That equals the policy as long as the
    same limit is the stricter one for both.
    """
    least = preferences.min_soc_pct or 0.0
    back = least if preferences.resume_soc_pct is None else preferences.resume_soc_pct
    reserve = preferences.reserve_range_km
    floor, resume = capacity * np.float32(least / 100), capacity * np.float32(back / 100)
    if reserve is not None:
        floor = np.maximum(floor, wh_per_km * np.float32(reserve))
        resume = np.maximum(resume, wh_per_km * np.float32(reserve + RANGE_BAND_KM))
    return np.ceil(floor).astype(np.int32), np.ceil(resume).astype(np.int32)


# ---- trips -----------------------------------------------------------------------------------


@lru_cache(maxsize=16)
def _starts(table: Table, first: int, end: int) -> Bytes:
    """Return 4,096 steps on the full hour, distributed as the trip starts in ``table``."""
    weights = np.zeros(24)
    weights[first:end] = table.hours[first:end]
    edges = np.cumsum(weights) / weights.sum()
    points = (np.arange(4096) + 0.5) / 4096
    hours = np.minimum(np.searchsorted(edges, points), 23)
    return (hours * (60 // STEP_MINUTES)).astype(np.int8)


def use_share(assumptions: Assumptions) -> float:
    """The share of days on which a car is used, over a week."""
    driving = assumptions.driving
    commuter, other = driving.commuter_share.value, driving.other_use_share.value
    weekday = commuter * driving.commutes_share.value + (1 - commuter) * other
    return (5 * weekday + 2 * other) / 7


def _schedule(
    assumptions: Assumptions, commuter: Bits, wh_per_km: Reals, random: np.random.Generator
) -> dict[str, Any]:
    """Sample nine days of trips: a round trip, and sometimes a second, shorter one."""
    driving, count = assumptions.driving, len(commuter)
    shape = (DAYS, count)
    weekend = np.array(WEEKEND)[:, None]

    def uniform() -> Reals:
        return random.random(shape, dtype=np.float32)

    working = ~weekend & commuter
    share = np.where(working, driving.commutes_share.value, driving.other_use_share.value)
    used = uniform() < share

    spread = driving.spread.value
    km = np.exp(random.standard_normal(shape, dtype=np.float32) * np.float32(spread))
    mean_km = driving.daily_km.value / max(use_share(assumptions), 1e-6)
    km *= np.float32(mean_km * np.exp(-(spread**2) / 2))
    np.minimum(km, np.float32(KM_MAX), out=km)
    second = used & (uniform() < driving.second_tour_share.value)
    first_leg_km = km * np.where(second, np.float32(FIRST_LEG), np.float32(0.5))
    second_leg_km = km * np.float32(0.5 - FIRST_LEG)
    steps_per_km = np.float32(60 / STEP_MINUTES / driving.speed_km_per_h.value)
    first_steps = (first_leg_km * steps_per_km + uniform()).astype(np.int16)
    second_steps = (second_leg_km * steps_per_km + uniform()).astype(np.int16)

    picks = random.integers(0, 4096, shape, dtype=np.uint16)
    quarter = random.integers(0, 4, shape, dtype=np.int8)
    morning = _starts(driving.weekday_starts, 5, 10)
    day = np.where(
        weekend,
        _starts(driving.weekend_starts, 8, 20)[picks],
        _starts(driving.weekday_starts, 8, 20)[picks],
    )
    out = (np.where(working, morning[picks], day) + quarter).astype(np.int16)
    normal = random.standard_normal(shape, dtype=np.float32)
    visit = np.exp(normal * np.float32(0.7)) * np.float32(4 * driving.visit_h.value)
    work = np.float32(4) * (np.float32(driving.workday_h.value) + normal)
    stay = np.maximum(np.where(working, work, np.minimum(visit, 80)), 1).astype(np.int16)
    last = STEPS - 1
    there = out + first_steps
    back = np.minimum(there + stay, last - first_steps)
    home = back + first_steps
    used &= back > there
    leaves = np.full((DAYS, 4, count), NEVER, np.int8)
    arrives = np.full((DAYS, 4, count), NEVER, np.int8)
    for row, (start, end) in enumerate(((out, there), (back, home))):
        leaves[:, row] = np.where(used, start, NEVER)
        arrives[:, row] = np.where(used, end, NEVER)

    gap = 1 + (-4 * np.log(1 - np.minimum(uniform(), np.float32(0.999)))).astype(np.int16)
    again = home + gap
    there = again + second_steps
    back = there + 1 + (uniform() * 6).astype(np.int16)
    home = back + second_steps
    second &= used & (home <= last)
    for row, (start, end) in enumerate(((again, there), (back, home)), start=2):
        leaves[:, row] = np.where(second, start, NEVER)
        arrives[:, row] = np.where(second, end, NEVER)
    # Where the evening is too short for a second tour, the first takes its energy too.
    first_leg_km = km * np.where(second, np.float32(FIRST_LEG), np.float32(0.5))
    trip_wh = np.stack((first_leg_km * wh_per_km, second_leg_km * wh_per_km), axis=1)
    return {
        "leaves": leaves,
        "arrives": arrives,
        "trip_wh": trip_wh.astype(np.int32),
        "at_work": working & used,
    }
