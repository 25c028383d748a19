"""Format the fleet model's results as JSON and as text."""

from typing import Any

import msgspec
import numpy as np
import numpy.typing as npt

from p2pfleet.sim.fleet.assumptions import Assumptions, figures
from p2pfleet.sim.fleet.claim import Held, Needs, held
from p2pfleet.sim.fleet.uncertainty import Range, Uncertainty, headlines, uncertainty
from p2pfleet.sim.fleet.whole import DAYS_COUNTED, FleetWeek, Hours, News, fleet_week
from p2pfleet.sim.fleet.work import Durations, UnitCost, durations, unit_cost

WEEKDAYS = ("Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun")
CURRENCY = "{currency}"

HEADLINES: dict[str, tuple[str, str, float]] = {
    "joined": ("owners who join", "vehicles", 1),
    "computing_mean": ("cars computing, mean", "vehicles", 1),
    "computing_most": ("  in the best hour of the day", "vehicles", 1),
    "computing_least": ("  in the worst hour", "vehicles", 1),
    "hours_a_day": ("computing time per joined car", "h a day", 1),
    "power_mean_gw": ("power of the computers, mean", "GW", 1),
    "power_most_gw": ("  in the best hour", "GW", 1),
    "energy_gwh_a_week": ("  energy", "GWh a week", 1),
    "all_join_power_gw": ("power if every owner joined", "GW", 1),
    "watts_a_computing_car": ("  per computing car", "W", 1),
    "node_kwh_a_day": ("energy per joined car: computer", "kWh a day", 1),
    "wire_kwh_a_day": ("  from the mains", "kWh a day", 1),
    "pack_kwh_a_day": ("  of which through the battery", "kWh a day", 1),
    "cycles_a_year": ("  battery, full cycles", "a year", 1),
    "wear_a_year": ("  battery wear", "{currency} a year", 1),
    "electricity_a_year": ("  electricity", "{currency} a year", 1),
    "unit_wire_wh": ("per unit: energy from the mains", "Wh", 1),
    "unit_money": ("  electricity and wear", "{currency}", 1),
    "unit_carbon_g": ("  CO2", "g", 1),
    "unit_median_h": ("  time without queueing, median", "min", 60),
    "cut_off_share": ("  executions interrupted", "%", 100),
    "job_median_h": ("a job using the whole fleet, median", "h", 1),
}
"""The label, the unit and the display factor of each headline figure."""


class Report(msgspec.Struct, frozen=True):
    """A fleet's week and the results derived from it."""

    assumptions: Assumptions
    seed: int
    week: FleetWeek
    central: dict[str, float | None]
    unsure: Uncertainty
    took: Durations
    cost: UnitCost | None
    claim: Held


def report(assumptions: Assumptions, vehicles: int, seed: int, news: News | None = None) -> Report:
    """Simulate a week of ``vehicles``, and derive all results."""
    week = fleet_week(assumptions, vehicles, seed, news=news)
    return Report(
        assumptions=assumptions,
        seed=seed,
        week=week,
        central=headlines(assumptions, week, seed),
        unsure=uncertainty(assumptions, vehicles, seed),
        took=durations(assumptions, week.hours, seed),
        cost=unit_cost(assumptions, week),
        claim=held(assumptions, week),
    )


# ---- JSON ------------------------------------------------------------------------------------


def document(found: Report) -> dict[str, Any]:
    """Return the report as plain types. Hours are in UTC, from Monday 0:00."""
    hours, sums = found.week.hours, found.week.sums
    return {
        "scenario": found.assumptions.name,
        "about": found.assumptions.about,
        "estimate": True,
        "seed": found.seed,
        "vehicles": sums.vehicles,
        "joined": sums.joined,
        "computed_at_all": sums.computed,
        "currency": found.assumptions.currency,
        "headlines": {
            name: {
                "low": found.unsure.ranges[name].low,
                "central": value,
                "high": found.unsure.ranges[name].high,
                "unit": _plain_unit(found, name),
            }
            for name, value in found.central.items()
        },
        "hours_utc": {
            "computing": _rounded(hours.computing, 1),
            "gigawatts": _rounded(hours.node_w / 1e9, 9),
            "gigawatt_hours": _rounded(hours.node_w / 1e9, 9),
            "plugged_share": _rounded(hours.plugged / sums.vehicles, 4),
            "parked_share": _rounded(1 - hours.driving / sums.vehicles, 4),
            "drive_offs": _rounded(hours.drive_offs, 0),
            "pauses": _rounded(hours.pauses, 0),
        },
        "owners": {
            "node_kwh_a_day": _kwh_a_day(found.week.node_wh),
            "pack_kwh_a_day": _kwh_a_day(found.week.pack_wh),
            "solar_share": sums.sunny_wh / sums.node_wh if sums.node_wh else None,
        },
        "durations": msgspec.to_builtins(found.took),
        "unit_cost": msgspec.to_builtins(found.cost),
        "claim": msgspec.to_builtins(found.claim),
        "uncertainty": {
            "draws": found.unsure.draws,
            "cars_a_zone_and_draw": found.unsure.cars,
            "range": "5th to 95th percentile",
            "movers": [
                {"assumption": place, "correlation": round(correlation, 2)}
                for place, correlation in found.unsure.movers
            ],
        },
        "assumptions": {
            place: {"low": each.range[0], "value": each.value, "high": each.range[2],
                    "source": each.source}
            for place, each in figures(found.assumptions)
        },
    }  # fmt: skip


def _plain_unit(found: Report, name: str) -> str:
    """Return a headline's unit in the JSON document, which has no display factor."""
    _, unit, factor = HEADLINES[name]
    return _unit(found, unit) if factor == 1 else {"min": "h", "%": "share"}[unit]


def _rounded(values: np.ndarray[Any, Any], places: int) -> list[float]:
    return [round(float(value), places) for value in values]


def _kwh_a_day(week_wh: npt.NDArray[np.int32]) -> dict[str, float]:
    """Return the mean and percentiles of the cars' kWh per day; ``week_wh`` must be sorted."""
    if not len(week_wh):
        return {}
    scale = 1 / (1000 * DAYS_COUNTED)
    last = len(week_wh) - 1
    places = {"median": 0.5, "p90": 0.9, "p99": 0.99, "most": 1.0}
    found = {name: float(week_wh[round(last * at)]) * scale for name, at in places.items()}
    return {"mean": float(week_wh.mean()) * scale} | found


# ---- text ------------------------------------------------------------------------------------


def lines(found: Report, table: Any) -> list[str]:
    """Format the report as text; ``table`` aligns columns."""
    sums, hours = found.week.sums, found.week.hours
    parked = 1 - float(hours.driving.mean()) / sums.vehicles
    plugged = float(hours.plugged.mean()) / sums.vehicles
    movers = [f"{place} {correlation:+.2f}" for place, correlation in found.unsure.movers]
    return [
        f"{_count(sums.vehicles)} vehicles, one week, seed {found.seed}.",
        found.assumptions.about,
        "AN ESTIMATE: a statistical model based on assumptions, not measured on cars. Low and",
        f"high are the 5th and 95th percentile over {found.unsure.draws} draws of the assumptions.",
        f"Cars are parked {_percent(parked)} of the time, and plugged in {_percent(plugged)}.",
        "",
        *table(("", "low", "central", "high", "unit"), _headline_rows(found)),
        "",
        "Power scales with participation. Main drivers of the power per car (rank correlation):",
        f"  {', '.join(movers) or 'nothing that stands out'}",
        "",
        "Vehicles computing, by hour of the week (UTC), and the mean day's power and energy:",
        *table(("hour", *WEEKDAYS, "mean", "GW", "GWh"), _hour_rows(hours)),
        "",
        *_work_lines(found),
        "",
        *_owner_lines(found),
        "",
        *_claim_lines(found, table),
    ]


def _headline_rows(found: Report) -> list[tuple[str, ...]]:
    rows = []
    for name, (label, unit, factor) in HEADLINES.items():
        spread: Range = found.unsure.ranges[name]
        texts = [_number(value, factor) for value in (spread.low, found.central[name], spread.high)]
        rows.append((label, *texts, _unit(found, unit)))
    return rows


def _hour_rows(hours: Hours) -> list[tuple[str, ...]]:
    computing, watts = hours.computing.reshape(7, 24), hours.node_w.reshape(7, 24)
    return [
        (
            f"{hour:02}",
            *(f"{value:.0f}" for value in computing[:, hour]),
            f"{computing[:, hour].mean():.0f}",
            _number(watts[:, hour].mean() / 1e9),
            _number(watts[:, hour].mean() / 1e9),
        )
        for hour in range(24)
    ]


def _work_lines(found: Report) -> list[str]:
    took, work = found.took, found.assumptions.work
    if took.job_median_h is None or took.job_worst_h is None:
        job = "would not finish in ten years."
    else:
        job = (
            f"takes {_number(took.job_median_h)} h (median over start times; "
            f"{_number(took.job_worst_h)} h at worst)."
        )
    return [
        f"A unit: {work.unit_minutes.value:g} min on each of {work.quorum} cars that agree, and "
        f"{_percent(work.checks_share.value)} checks: {took.executions_a_unit:.2f} executions.",
        f"{_percent(took.leaves_share)} of executions are interrupted by a departure, "
        f"{_percent(took.cut_off_share)} by a departure or a pause; they restart on another "
        "car.",
        f"Without queueing it is settled after {60 * took.unit_median_h:.0f} min (median), "
        f"{60 * took.unit_95_h:.0f} min (95 %).",
        f"A job of {_count(took.job_units)} units using the whole fleet {job}",
        f"The fleet settles {_count(took.units_a_week)} such units a week.",
    ]


def _owner_lines(found: Report) -> list[str]:
    sums, currency = found.week.sums, found.assumptions.currency
    nodes = _kwh_a_day(found.week.node_wh)
    if not nodes:
        return ["Nobody joined."]
    cap = found.assumptions.preferences.daily_kwh_cap
    solar = sums.sunny_wh / sums.node_wh if sums.node_wh else 0.0
    wear, bill = found.central["wear_a_year"] or 0.0, found.central["electricity_a_year"] or 0.0
    return [
        f"Owners who joined: {_percent(sums.computed / sums.joined)} of their cars computed "
        f"in this week; {_percent(solar)} of the energy was solar surplus.",
        f"kWh per car and day: mean {nodes['mean']:.3f}, median {nodes['median']:.3f}, 90th "
        f"percentile {nodes['p90']:.3f}, maximum {nodes['most']:.3f}"
        + ("." if cap is None else f" (the cap is {cap:g})."),
        f"A year: electricity {bill:.2f} {currency}, battery wear {wear:.2f} {currency} "
        "(throughput x pack price / cycle life).",
        "A parked car is mostly asleep, unplugged or below its minimum charge. The policy wakes",
        "no car unless its owner allows it, and a charging car is awake for a few hours.",
    ]


def _claim_lines(found: Report, table: Any) -> list[str]:
    claim, vehicles = found.claim, _count(found.week.sums.vehicles)
    currency = found.assumptions.currency
    rungs = [(rung.name, _number(rung.gigawatts), rung.what) for rung in claim.rungs]
    needs = [
        (name, *_needs_row(need))
        for name, need in (
            ("this whole fleet, none driving", claim.whole_fleet),
            ("the cars that compute here", claim.computing_only),
            (f"{claim.claimed_kw:g} kW each, as claimed", claim.a_kilowatt),
        )
        if need is not None
    ]
    lacks = []
    if claim.times is not None and claim.at_once is not None and claim.owners is not None:
        lacks = [
            f"That is {_count(claim.times)} times this fleet's mean power. It would take "
            f"{_count(claim.at_once)} such computers",
            f"running at all times, and {_count(claim.owners)} owners whose cars compute as "
            "long as these do.",
        ]
    return [
        f"The claim of {claim.gigawatts:g} GW assumes {_count(claim.claimed_vehicles)} "
f"vehicles with {claim.claimed_kw:g} kW each.",
        f"{vehicles} vehicles with {claim.claimed_kw:g} kW each are "
        f"{_number(claim.fleet_at_claimed_kw_gw)} GW, if all compute at the same time.",
        *lacks,
        "",
        *table(("mean power of", "GW", "what it takes"), rungs),
        "",
        f"What {claim.gigawatts:g} GW at all hours ({_count(claim.terawatt_hours_a_year)} TWh a "
        "year) would mean for each vehicle:",
        *table(
            (
                "from", "vehicles", "kW", "kWh a day", "x household", "of its connection",
                "pack empty after", "cycles a day", f"wear, {currency} a day",
            ),
            needs,
        ),
        "Household and connection: mains power, relative to a home's use and its maximum draw.",
        "Pack, cycles and wear: if it all came from the car's battery.",
        "Units run on the CPU of a computer beside the car: the car's own accelerator stays idle,",
        "and no carmaker opens its computer to others today. Power does not measure work: a GW",
        "of small computers on home networks is not equivalent to a GW data centre.",
    ]  # fmt: skip


def _needs_row(need: Needs) -> tuple[str, ...]:
    return (
        _count(need.vehicles), _number(need.kilowatts), _number(need.kwh_a_day),
        _number(need.households), f"{100 * need.connection_share:.0f} %",
        f"{_number(need.pack_empty_h)} h", _number(need.cycles_a_day), _number(need.wear_a_day),
    )  # fmt: skip


def _unit(found: Report, unit: str) -> str:
    return unit.replace(CURRENCY, found.assumptions.currency)


def _number(value: float | None, factor: float = 1) -> str:
    """Format three significant digits, large numbers in full, and ``None`` as ``-``."""
    if value is None:
        return "-"
    value *= factor
    if value == 0:
        return "0"
    if abs(value) >= 100:
        return _count(value)
    places = max(0, 2 - int(np.floor(np.log10(abs(value)))))
    return f"{value:.{places}f}"


def _percent(share: float) -> str:
    """Format a share as a percentage with one decimal."""
    return f"{100 * share:.1f} %"


def _count(value: float) -> str:
    """Format a whole number with separators: 7,200,000."""
    return f"{value:,.0f}"
