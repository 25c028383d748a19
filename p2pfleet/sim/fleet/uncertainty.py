"""Monte Carlo uncertainty of the fleet model.

Each draw samples every figure independently between its low and high, with its value as the median
and a density that falls with distance. A draw simulates a few hundred cars whose owners all join,
and is scaled by the share who do. The result is the 5th and 95th percentile over the draws. Tables,
tariff hours, the daily temperature swing, solar heating of the cabin, household consumption and the
policy are not varied.
"""

import msgspec
import numpy as np

from p2pfleet.sim.fleet.assumptions import Assumptions, Figure, figures, with_values
from p2pfleet.sim.fleet.calendar import calendar
from p2pfleet.sim.fleet.cars import draw, generator, together
from p2pfleet.sim.fleet.week import live
from p2pfleet.sim.fleet.whole import (
    DAYS_COUNTED,
    FleetWeek,
    Hours,
    Sums,
    from_wire,
    hourly,
    money,
    utc_steps,
    wear_a_kwh,
)
from p2pfleet.sim.fleet.work import Reals, durations, unit_cost

DRAWS = 100
CARS = 96
"""Cars per zone in each draw."""

NOISE = 3.3
"""The threshold for a correlation, in standard deviations; chance exceeds it once in 1,000."""


class Range(msgspec.Struct, frozen=True):
    """The 5th and 95th percentile over the draws; ``None`` stands for "never"."""

    low: float | None
    high: float | None


class Uncertainty(msgspec.Struct, frozen=True):
    """The range of each headline figure, and the assumptions that matter most.

    ``movers`` has the key of each assumption whose Spearman correlation with a joined car's energy
    exceeds the noise, and that correlation, strongest first.
    """

    draws: int
    cars: int
    ranges: dict[str, Range]
    movers: tuple[tuple[str, float], ...]


def headlines(assumptions: Assumptions, week: FleetWeek, seed: int) -> dict[str, float | None]:
    """Return a fleet's headline figures by name."""
    hours, sums = week.hours, week.sums
    took = durations(assumptions, hours, seed)
    cost = unit_cost(assumptions, week)
    joined = max(sums.joined, 1)
    a_day = 1 / 1000 / DAYS_COUNTED / joined
    capacity_kwh = max(sums.capacity_wh / 1000 / joined, 1e-9)
    pack_kwh = sums.pack_wh * a_day
    computing = float(hours.computing.mean())
    watts = float(hours.node_w.mean())
    return {
        "joined": float(sums.joined),
        "computing_mean": computing,
        "computing_most": float(_by_hour(hours.computing).max()),
        "computing_least": float(_by_hour(hours.computing).min()),
        "power_mean_gw": watts / 1e9,
        "power_most_gw": float(_by_hour(hours.node_w).max()) / 1e9,
        "energy_gwh_a_week": sums.node_wh / 1e9,
        "all_join_power_gw": watts / 1e9 * sums.vehicles / joined,
        "watts_a_computing_car": watts / max(computing, 1e-9),
        "hours_a_day": 24 * computing / joined,
        "node_kwh_a_day": sums.node_wh * a_day,
        "wire_kwh_a_day": from_wire(assumptions, sums.node_wh * a_day),
        "pack_kwh_a_day": pack_kwh,
        "cycles_a_year": 365.25 * pack_kwh / capacity_kwh,
        "wear_a_year": 365.25 * pack_kwh * wear_a_kwh(assumptions),
        "electricity_a_year": 365.25 / DAYS_COUNTED * sums.cost / joined,
        "unit_wire_wh": None if cost is None else cost.wire_wh,
        "unit_money": None if cost is None else cost.money,
        "unit_carbon_g": None if cost is None else cost.carbon_g,
        "unit_median_h": took.unit_median_h,
        "cut_off_share": took.cut_off_share,
        "job_median_h": took.job_median_h,
    }


def uncertainty(
    assumptions: Assumptions, vehicles: int, seed: int, draws: int = DRAWS, cars: int = CARS
) -> Uncertainty:
    """Ranges of the headlines for a fleet of ``vehicles``."""
    random = generator(seed, 998)
    ranged = [each for each in figures(assumptions) if each[1].range[0] < each[1].range[2]]
    values = {place: drawn(each, draws, random) for place, each in ranged}
    worlds = [
        with_values(assumptions, {place: float(each[n]) for place, each in values.items()})
        for n in range(draws)
    ]
    joins = [world.fleet.joins_share.value for world in worlds]
    all_join = [with_values(world, {"fleet.joins_share": 1.0}) for world in worlds]
    weeks = _weeks(all_join, vehicles, joins, seed, cars)
    found = [headlines(world, week, seed) for world, week in zip(worlds, weeks, strict=True)]
    power = np.array([each["node_kwh_a_day"] for each in found], float)
    ranges = {name: _range([each[name] for each in found]) for name in found[0]}
    movers = [(place, _correlation(each, power)) for place, each in values.items()]
    movers.sort(key=lambda mover: (-abs(mover[1]), mover[0]))
    told = [mover for mover in movers if abs(mover[1]) > NOISE / np.sqrt(draws - 1)]
    return Uncertainty(draws, cars, ranges, tuple(told[:6]))


def drawn(figure: Figure, draws: int, random: np.random.Generator) -> Reals:
    """Sample a figure: its value is the median, and the density falls linearly to both ends."""
    low, value, high = figure.range
    near = np.sqrt(random.random(draws))
    end = np.where(random.random(draws) < 0.5, low, high)
    return np.asarray(end + (value - end) * near)


def _by_hour(values: Reals) -> Reals:
    """Average a week's hourly values by hour of the day."""
    return np.asarray(values.reshape(DAYS_COUNTED, 24).mean(axis=0))


def _weeks(
    worlds: list[Assumptions], vehicles: int, joins: list[float], seed: int, cars: int
) -> list[FleetWeek]:
    """Simulate the weeks of all draws together, one zone at a time."""
    base, draws = worlds[0], len(worlds)
    steps: dict[str, Reals] = {}
    sums = {
        name: np.zeros(draws)
        for name in ("node_wh", "pack_wh", "sunny_wh", "capacity_wh", "cost", "carbon_g")
    }
    for number, zone in enumerate(base.zones):
        random = generator(seed, 997, number)
        # All draws share a calendar, so each draw's temperature offset goes into its cars.
        mean = float(np.mean([w.regions[zone.region].mean_celsius.value for w in worlds]))
        parts = []
        for world in worlds:
            region = world.regions[zone.region]
            part = draw(world, region, cars, random)
            part.anomaly_celsius += np.int8(round(region.mean_celsius.value - mean))
            parts.append(part)
        crowd = together(parts)
        middle = with_values(base, {f"regions.{zone.region}.mean_celsius": mean})
        day_of = calendar(middle, middle.regions[zone.region])
        week = live(crowd, day_of, base.preferences, groups=draws)
        scale = zone.share * vehicles * np.array(joins) / cars
        for name, local in utc_steps(week, zone).items():
            steps[name] = steps.get(name, 0.0) + local * scale[:, None]
        node = week.car_node_wh.reshape(draws, cars)
        tou = crowd.tou.reshape(draws, cars)
        cheap = week.car_cheap_wh.reshape(draws, cars)
        zone_wh = node.sum(axis=1)
        sums["node_wh"] += zone_wh * scale
        sums["pack_wh"] += week.car_pack_wh.reshape(draws, cars).sum(axis=1) * scale
        sums["sunny_wh"] += week.car_sunny_wh.reshape(draws, cars).sum(axis=1) * scale
        sums["capacity_wh"] += crowd.capacity_wh.reshape(draws, cars).sum(axis=1) * scale
        for n, world in enumerate(worlds):
            region = world.regions[zone.region]
            tou_wh, cheap_wh = float(node[n][tou[n]].sum()), float(cheap[n][tou[n]].sum())
            sums["cost"][n] += scale[n] * money(world, region, float(zone_wh[n]), tou_wh, cheap_wh)
            carbon_g = from_wire(world, float(zone_wh[n])) / 1000 * region.carbon_g_per_kwh.value
            sums["carbon_g"][n] += scale[n] * carbon_g
    all_hours = hourly(steps)
    empty = np.zeros(0, np.int32)
    return [
        FleetWeek(
            hours=Hours(**{f: getattr(all_hours, f)[n] for f in Hours.__struct_fields__}),
            sums=Sums(
                vehicles=vehicles,
                joined=round(vehicles * joins[n]),
                computed=0,
                cost=float(sums["cost"][n]),
                carbon_g=float(sums["carbon_g"][n]),
                **{
                    name: round(float(sums[name][n]))
                    for name in ("node_wh", "pack_wh", "sunny_wh", "capacity_wh")
                },
            ),
            node_wh=empty,
            pack_wh=empty,
        )
        for n in range(draws)
    ]


def _range(values: list[float | None]) -> Range:
    """Return the percentiles, counting ``None`` (never) as the highest value."""
    ordered = np.sort([np.inf if value is None else value for value in values])
    low, high = np.quantile(ordered, (0.05, 0.95), method="nearest")
    return Range(
        float(low) if np.isfinite(low) else None, float(high) if np.isfinite(high) else None
    )


def _correlation(one: Reals, other: Reals) -> float:
    """Return Spearman's rank correlation, without a correction for ties."""
    ranks = [np.argsort(np.argsort(each)).astype(np.float64) for each in (one, other)]
    if len(one) < 3 or not all(rank.std() for rank in ranks):
        return 0.0
    return float(np.corrcoef(ranks[0], ranks[1])[0, 1])
