"""Sum a whole fleet by UTC hour, over its zones and blocks of cars.

Each block is sampled from the seed, its zone and its number, so the result does not depend on chunk
size or processing order.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import msgspec
import numpy as np
import numpy.typing as npt

from p2pfleet.sim.fleet.assumptions import Assumptions, Region, Zone
from p2pfleet.sim.fleet.calendar import calendar
from p2pfleet.sim.fleet.cars import STEP_MINUTES, Cars, draw, generator, together
from p2pfleet.sim.fleet.week import WEEK_STEPS, WORK, Week, live

BLOCK = 4_096
CHUNK = 32_768
"""Cars simulated at a time; their arrays fit the processor's cache."""
CHUNK_MAX = 131_072
"""With more cars, a step's sum of watt-hours could overflow 32 bits."""

HOURS = WEEK_STEPS * STEP_MINUTES // 60
DAYS_COUNTED = HOURS // 24
_A_HOUR = 60 // STEP_MINUTES
News = Callable[[int, int], None]
Hourly = npt.NDArray[np.float64]


class Hours(msgspec.Struct, frozen=True):
    """The week by UTC hour, from Monday 0:00. Vehicle counts are means over the hour.

    ``node_w`` is the power of all computers, and ``work_h`` their work in hours at full load.
    ``drive_offs`` and ``pauses`` count interruptions.
    """

    driving: Hourly
    plugged: Hourly
    computing: Hourly
    node_w: Hourly
    work_h: Hourly
    drive_offs: Hourly
    pauses: Hourly


class Sums(msgspec.Struct, frozen=True):
    """A week's totals; those about computing cover the joined vehicles."""

    vehicles: int
    joined: int
    computed: int
    """The joined vehicles that computed at all."""
    node_wh: int
    pack_wh: int
    sunny_wh: int
    capacity_wh: int
    cost: float
    """The cost of the mains electricity, in the scenario's currency."""
    carbon_g: float


class FleetWeek(msgspec.Struct, frozen=True):
    """A fleet's week, with each joined computer's energy and its part from the battery, sorted."""

    hours: Hours
    sums: Sums
    node_wh: npt.NDArray[np.int32]
    pack_wh: npt.NDArray[np.int32]


def shared(zones: tuple[Zone, ...], vehicles: int) -> list[int]:
    """Divide ``vehicles`` among the zones by the largest remainder method."""
    exact = [zone.share * vehicles for zone in zones]
    counts = [int(each) for each in exact]
    order = sorted(range(len(zones)), key=lambda n: (counts[n] - exact[n], n))
    for number in range(vehicles - sum(counts)):
        counts[order[number % len(order)]] += 1
    return counts


def fleet_week(
    assumptions: Assumptions,
    vehicles: int,
    seed: int,
    chunk: int = CHUNK,
    news: News | None = None,
) -> FleetWeek:
    """Simulate a week of ``vehicles``, whatever the ``chunk``; ``news`` gets (done, total)."""
    steps: dict[str, npt.NDArray[np.int64]] = {
        name: np.zeros(WEEK_STEPS, np.int64) for name in Hours.__struct_fields__
    }
    nodes: list[npt.NDArray[np.int32]] = []
    packs: list[npt.NDArray[np.int32]] = []
    counts: Counter[str] = Counter()
    cost = carbon_g = 0.0
    done = 0
    for number, (zone, count) in enumerate(
        zip(assumptions.zones, shared(assumptions.zones, vehicles), strict=True)
    ):
        region = assumptions.regions[zone.region]
        day_of = calendar(assumptions, region)
        zone_wh = tou_wh = cheap_tou_wh = 0
        for cars in _chunks(assumptions, region, count, seed, number, chunk):
            week = live(cars, day_of, assumptions.preferences)
            for name, values in utc_steps(week, zone).items():
                steps[name] += values[0]
            node_wh = week.car_node_wh
            nodes.append(node_wh)
            packs.append(week.car_pack_wh)
            zone_wh += int(node_wh.sum(dtype=np.int64))
            tou = cars.tou[: cars.joining]
            tou_wh += int(node_wh[tou].sum(dtype=np.int64))
            cheap_tou_wh += int(week.car_cheap_wh[tou].sum(dtype=np.int64))
            counts["joined"] += cars.joining
            counts["pack_wh"] += int(week.car_pack_wh.sum(dtype=np.int64))
            counts["sunny_wh"] += int(week.car_sunny_wh.sum(dtype=np.int64))
            counts["capacity_wh"] += int(cars.capacity_wh[: cars.joining].sum(dtype=np.int64))
            done += len(cars)
            if news is not None:
                news(done, vehicles)
        counts["node_wh"] += zone_wh
        cost += money(assumptions, region, zone_wh, tou_wh, cheap_tou_wh)
        carbon_g += from_wire(assumptions, zone_wh) / 1000 * region.carbon_g_per_kwh.value
    node, pack = np.concatenate(nodes), np.concatenate(packs)
    node.sort()
    pack.sort()
    sums = Sums(
        vehicles=vehicles, computed=int(np.count_nonzero(node)), cost=cost, carbon_g=carbon_g,
        **counts,
    )  # fmt: skip
    return FleetWeek(hourly(steps), sums, node, pack)


def _chunks(
    assumptions: Assumptions, region: Region, count: int, seed: int, zone: int, chunk: int
) -> Iterator[Cars]:
    blocks = -(-count // BLOCK)
    at_a_time = max(1, min(chunk, CHUNK_MAX) // BLOCK)
    for first in range(0, blocks, at_a_time):
        parts = []
        for block in range(first, min(first + at_a_time, blocks)):
            random = generator(seed, zone, block)
            parts.append(draw(assumptions, region, min(BLOCK, count - block * BLOCK), random))
        yield together(parts)


def utc_steps(week: Week, zone: Zone) -> dict[str, npt.NDArray[np.int64]]:
    """Return a zone's steps in UTC by field of :class:`Hours`, wrapping around the week."""
    shift = -round(zone.utc_offset_h * _A_HOUR)
    names = {"node_w": "node_wh", "work_h": "work"}
    return {
        name: np.roll(getattr(week, names.get(name, name)), shift, axis=1)
        for name in Hours.__struct_fields__
    }


def hourly(steps: Mapping[str, npt.NDArray[Any]]) -> Hours:
    """Convert steps to :class:`Hours`. The last axis is time."""
    sums = {
        name: np.asarray(value.reshape(*value.shape[:-1], HOURS, _A_HOUR).sum(axis=-1), float)
        for name, value in steps.items()
    }
    for name in ("driving", "plugged", "computing"):
        sums[name] /= _A_HOUR
    sums["work_h"] /= WORK * _A_HOUR
    return Hours(**sums)


# ---- what it costs ---------------------------------------------------------------------------


def from_wire(assumptions: Assumptions, node_wh: float) -> float:
    """Return the mains energy for ``node_wh``; all of it passes through the car's charger."""
    return node_wh / assumptions.battery.charge_efficiency.value


def money(
    assumptions: Assumptions, region: Region, node_wh: float, tou_wh: float, cheap_tou_wh: float
) -> float:
    """Return the price of ``node_wh``, of which ``tou_wh`` is on a time-of-use tariff.

    ``cheap_tou_wh`` of that is off-peak. Battery and solar energy are priced as if bought when
    used.
    """
    flat_wh, peak_wh = node_wh - tou_wh, tou_wh - cheap_tou_wh
    cost = (
        flat_wh * region.flat_price.value
        + peak_wh * region.peak_price.value
        + cheap_tou_wh * region.offpeak_price.value
    )
    return from_wire(assumptions, cost) / 1000


def wear_a_kwh(assumptions: Assumptions) -> float:
    """Return the wear per kWh from the battery: its price per kWh over its cycle life."""
    return assumptions.battery.pack_price_per_kwh.value / assumptions.battery.cycle_life.value
