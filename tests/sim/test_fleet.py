"""The fleet model: its invariants under any assumptions, and its report."""

from __future__ import annotations

import json
import time
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest

from p2pfleet.cli.dev.sim import _scenarios
from p2pfleet.cli.main import cli
from p2pfleet.cli.output import Output
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.sim.fleet.assumptions import (
    Assumptions,
    Figure,
    figures,
    is_fleet,
    load_fleet,
    parse_fleet,
)
from p2pfleet.sim.fleet.calendar import calendar
from p2pfleet.sim.fleet.cars import NEVER, STEPS, together
from p2pfleet.sim.fleet.claim import held, needs
from p2pfleet.sim.fleet.report import HEADLINES, document, lines, report
from p2pfleet.sim.fleet.uncertainty import drawn, headlines, uncertainty
from p2pfleet.sim.fleet.week import Moment, Week, live
from p2pfleet.sim.fleet.whole import FleetWeek, fleet_week, shared
from p2pfleet.sim.fleet.work import _job_h, durations, spent_h, unit_cost
from p2pfleet.sim.scenario import ScenarioError
from p2pfleet.testnet.scenarios.scenario import load_network_scenario
from tests.sim.fleets import PATH, assumed, crowd, toml

BUSY: dict[str, float] = {
    "fleet__joins_share": 1.0,
    "computer__kept_awake_share": 0.6,
    "computer__compute_w": 240.0,
    "regions__us__mean_celsius": 19.0,
    "regions__us__spread_celsius": 12.0,
    "regions__us__pv_share": 0.5,
    "driving__daily_km": 70.0,
}
"""Assumptions under which every rule of the policy takes effect."""


def lived(assumptions: Assumptions, count: int, **how: Any) -> tuple[Week, Any, int]:
    """Simulate ``count`` cars; return their week, the cars and their initial energy."""
    cars = crowd(assumptions, count)
    began_wh = int(cars.energy_wh.sum(dtype=np.int64))
    day_of = calendar(assumptions, assumptions.regions["us"])
    return live(cars, day_of, assumptions.preferences, **how), cars, began_wh


# ---- the cars --------------------------------------------------------------------------------


@pytest.mark.parametrize("joins", [0.0, 0.3, 1.0])
def test_energy_is_conserved(joins: float) -> None:
    week, cars, began_wh = lived(assumed(**{**BUSY, "fleet__joins_share": joins}), 3_000)
    came = week.charged_wh + week.fast_charged_wh
    went = week.driven_wh + week.standby_wh + week.packs_wh
    assert int(cars.energy_wh.sum(dtype=np.int64)) - began_wh == came - went
    assert min(came, week.driven_wh) > 0
    assert (week.packs_wh > 0) == (joins > 0)
    assert (cars.energy_wh >= 0).all()
    assert (cars.energy_wh <= cars.capacity_wh).all()


def test_no_car_computes_below_its_floor_or_without_a_cable_or_asleep_or_driving() -> None:
    assumptions = assumed(**BUSY)
    ran = 0
    cars = crowd(assumptions, 2_000)
    used_wh = np.zeros(len(cars), np.int64)
    day = -1

    def watch(moment: Moment) -> None:
        nonlocal ran, day
        if moment.day != day:
            day = moment.day
            used_wh[:] = 0
        runs = moment.runs
        ran += int(runs.sum())
        assert not (runs & moment.driving).any()
        assert not (runs & ~moment.plugged).any()
        assert not (runs & ~(moment.charging | cars.kept_awake)).any()
        assert not (runs & (moment.energy_wh < cars.floor_wh)).any()
        assert not (runs & (moment.cabin_celsius >= 35)).any()
        assert not (runs & (moment.outside_celsius <= -10)).any()
        assert not (runs & cars.sun_needed & ~moment.sunny).any()
        if not moment.cheap:
            assert not (runs & cars.dear_stops & ~(cars.sun_helps & moment.sunny)).any()
        assert not moment.node_wh[~runs].any()
        assert (moment.node_wh[runs] > 0).all()
        np.add(used_wh, moment.node_wh, out=used_wh)
        assert used_wh.max() <= 1_000, "the cap of a day"

    live(cars, calendar(assumptions, assumptions.regions["us"]), assumptions.preferences,
         watch=watch)  # fmt: skip
    assert ran > 10_000, "and yet they compute"


def test_a_parking_session_stays_within_its_energy_cap() -> None:
    assumptions = assumed(**BUSY)
    cars = crowd(assumptions, 500)
    stay_wh = np.zeros(len(cars), np.int64)

    def watch(moment: Moment) -> None:
        away = moment.driving | ~moment.plugged
        stay_wh[away] = 0
        np.add(stay_wh, moment.node_wh, out=stay_wh)
        # A trip shorter than a step also ends a stay but is invisible here, so allow twice the cap.
        assert stay_wh.max() <= 2 * 500

    live(cars, calendar(assumptions, assumptions.regions["us"]), assumptions.preferences,
         watch=watch)  # fmt: skip
    assert stay_wh.max() > 0


def test_looser_preferences_never_give_less_computing() -> None:
    less = assumed(**BUSY)
    caps = {"daily_kwh_cap": None, "session_kwh_cap": None, "min_soc_pct": None}
    more = msgspec.structs.replace(
        less,
        preferences=msgspec.structs.replace(less.preferences, **caps, resume_soc_pct=None),
    )
    awake = msgspec.structs.replace(
        more, preferences=msgspec.structs.replace(more.preferences, never_wake_vehicle=False)
    )
    spent = [int(lived(each, 1_000)[0].node_wh.sum()) for each in (less, more, awake)]
    assert spent[0] < spent[1] < spent[2]


def test_cars_park_and_drive_as_much_as_assumed() -> None:
    assumptions = load_fleet(PATH)
    week, cars, _ = lived(assumptions, 8_000)
    parked = 1 - week.driving.mean() / len(cars)
    low, _, high = assumptions.driving.parked_share.range
    assert low <= parked <= high
    km = week.driven_wh / float(cars.wh_per_km.mean()) / len(cars) / 9
    assert km == pytest.approx(assumptions.driving.daily_km.value, rel=0.08)
    assert cars.home_charger.mean() == pytest.approx(
        assumptions.regions["us"].home_charging_share.value, abs=0.02
    )
    assert 0.2 < week.plugged.mean() / len(cars) < 0.8
    assert (cars.leaves <= cars.arrives).all(), "nobody arrives before leaving"
    known = cars.arrives[cars.arrives != NEVER]
    assert known.max() < STEPS, "everybody is home at midnight"


def test_trip_starts_follow_the_survey() -> None:
    cars = crowd(load_fleet(PATH), 8_000)
    weekdays = cars.leaves[2:7]
    hours = np.bincount(weekdays[weekdays != NEVER] // 4, minlength=24)
    survey = np.array(load_fleet(PATH).driving.weekday_starts.hours)
    assert np.corrcoef(hours, survey)[0, 1] > 0.75


# ---- the fleet -------------------------------------------------------------------------------


def same(one: FleetWeek, other: FleetWeek) -> bool:
    hours = all(
        np.array_equal(getattr(one.hours, name), getattr(other.hours, name))
        for name in one.hours.__struct_fields__
    )
    cars = np.array_equal(one.node_wh, other.node_wh)
    return hours and cars and one.sums == other.sums


@pytest.mark.long
def test_a_seed_gives_the_same_numbers_whatever_the_chunk() -> None:
    assumptions = assumed(fleet__joins_share=0.3)
    small, large = (fleet_week(assumptions, 30_000, 7, chunk) for chunk in (1, 1_000_000))
    assert same(small, large)
    assert not same(large, fleet_week(assumptions, 30_000, 8))


def test_a_thousand_vehicles_take_less_than_three_seconds(latency) -> None:
    began = time.process_time()
    week = fleet_week(load_fleet(PATH), 1_000, 0)
    latency(time.process_time() - began, 3)
    assert week.sums.vehicles == 1_000


def test_the_zones_vehicle_counts_add_up_to_the_fleet() -> None:
    zones = load_fleet(PATH).zones
    for vehicles in (1, 7, 1_000, 7_200_000):
        counts = shared(zones, vehicles)
        assert sum(counts) == vehicles
        assert all(abs(n - z.share * vehicles) < 1 for n, z in zip(counts, zones, strict=True))


def test_hours_are_reported_in_utc() -> None:
    there = load_fleet(PATH)
    zone = msgspec.structs.replace(there.zones[0], share=1.0, utc_offset_h=0.0)
    weeks = [
        fleet_week(
            msgspec.structs.replace(
                there, zones=(msgspec.structs.replace(zone, utc_offset_h=hours),)
            ),
            4_000,
            3,
        )
        for hours in (0.0, 8.0)
    ]
    # What happens at 8:00 on a Monday eight hours ahead of UTC happens at 0:00 UTC.
    assert np.array_equal(weeks[1].hours.driving, np.roll(weeks[0].hours.driving, -8))
    assert weeks[0].hours.driving.reshape(7, 24)[:5, 8].min() > 0


def test_groups_simulated_together_equal_groups_simulated_alone() -> None:
    assumptions = assumed(**BUSY)
    parts = [crowd(assumptions, 200, seed) for seed in (1, 2, 3)]
    alone = [crowd(assumptions, 200, seed) for seed in (1, 2, 3)]
    day_of = calendar(assumptions, assumptions.regions["us"])
    at_once = live(together(parts), day_of, assumptions.preferences, groups=3)
    for number, cars in enumerate(alone):
        week = live(cars, day_of, assumptions.preferences)
        for name in ("driving", "plugged", "computing", "node_wh", "work", "drive_offs", "pauses"):
            assert np.array_equal(getattr(at_once, name)[number], getattr(week, name)[0]), name


# ---- units, jobs, the claim ------------------------------------------------------------------


def test_the_formula_for_interrupted_work_matches_sampling() -> None:
    random = np.random.default_rng(1)
    rate, unit_h = 1.5, 0.5
    total = np.zeros(40_000)
    running = np.ones(len(total), bool)
    while running.any():
        until = random.exponential(1 / rate, len(total))
        total += np.where(running, np.minimum(until, unit_h), 0)
        running &= until < unit_h
    assert total.mean() == pytest.approx(float(spent_h(rate, unit_h)), rel=0.03)
    assert float(spent_h(0.0, unit_h)) == pytest.approx(unit_h)


def test_a_job_takes_as_long_as_the_fleet_needs_for_its_units() -> None:
    an_hour = np.array([10.0, 0.0, 20.0, 0.0])
    assert _job_h(an_hour, 5, 0) == pytest.approx(0.5)
    assert _job_h(an_hour, 5, 1) == pytest.approx(1.25)
    assert _job_h(an_hour, 20, 0) == pytest.approx(2.5)
    assert _job_h(an_hour, 45, 0) == pytest.approx(6.25), "a week and more"
    assert _job_h(np.zeros(4), 1, 0) is None


def test_a_larger_quorum_and_longer_units_cost_more() -> None:
    assumptions = assumed(fleet__joins_share=1.0)
    week = fleet_week(assumptions, 2_000, 0)
    work = assumptions.work
    dearer = msgspec.structs.replace(assumptions, work=msgspec.structs.replace(work, quorum=4))
    longer = assumed(fleet__joins_share=1.0, work__unit_minutes=30.0)
    costs = [unit_cost(each, week) for each in (assumptions, dearer, longer)]
    assert costs[0] is not None and costs[1] is not None and costs[2] is not None  # noqa: PT018
    assert costs[1].wire_wh == pytest.approx(2 * costs[0].wire_wh)
    assert costs[2].wire_wh > 3 * costs[0].wire_wh, "and more of it is cut off"
    took = [durations(each, week.hours, 0) for each in (assumptions, dearer, longer)]
    assert took[0].cut_off_share < took[2].cut_off_share
    assert took[0].leaves_share < took[0].cut_off_share
    assert took[0].unit_median_h < took[2].unit_median_h
    assert took[0].units_a_week == pytest.approx(2 * took[1].units_a_week)
    # By hand: all work, at the rate of a mean hour, in units of two replicas and some checks.
    rough = week.hours.work_h.sum() / (10 / 60 * 2 * 1.05)
    assert 0.7 * rough < took[0].units_a_week < rough


def test_the_demands_of_the_100_gw_claim_match_a_calculation_by_hand() -> None:
    assumptions = load_fleet(PATH)
    need = needs(assumptions, 7_200_000)
    assert need.kilowatts == pytest.approx(13.889, rel=1e-4)
    assert need.kwh_a_day == pytest.approx(333.3, rel=1e-3)
    assert need.pack_empty_h == pytest.approx(70 / 13.889, rel=1e-3)
    week = fleet_week(assumptions, 3_000, 0)
    claim = held(assumptions, week)
    assert claim.a_kilowatt.vehicles == 100_000_000
    assert claim.fleet_at_claimed_kw_gw == pytest.approx(0.003)
    powers = [rung.gigawatts for rung in claim.rungs]
    assert powers == sorted(powers), "each allows more than the one before it"
    assert claim.times == pytest.approx(100e9 / week.hours.node_w.mean())


def test_electricity_cost_and_wear_follow_from_the_energy() -> None:
    assumptions = assumed(fleet__joins_share=1.0)
    week = fleet_week(assumptions, 2_000, 0)
    sums = week.sums
    kwh = sums.node_wh / 1000 / assumptions.battery.charge_efficiency.value
    prices = [
        getattr(region, name).value
        for region in assumptions.regions.values()
        for name in ("offpeak_price", "peak_price")
    ]
    assert min(prices) * kwh < sums.cost < max(prices) * kwh
    assert week.hours.node_w.sum() == pytest.approx(sums.node_wh)
    told = headlines(assumptions, week, 0)
    wear = told["pack_kwh_a_day"] * 365.25 * 115 / 1500  # type: ignore[operator]
    assert told["wear_a_year"] == pytest.approx(wear)


# ---- how sure it is --------------------------------------------------------------------------


@pytest.mark.long
def test_every_headline_has_an_ordered_uncertainty_range() -> None:
    assumptions = load_fleet(PATH)
    unsure = uncertainty(assumptions, 100_000, 0, draws=24, cars=24)
    assert set(unsure.ranges) == set(HEADLINES)
    for name, spread in unsure.ranges.items():
        if spread.low is not None and spread.high is not None:
            assert spread.low <= spread.high, name
    joined = unsure.ranges["joined"]
    assert joined.low is not None
    assert joined.high is not None
    assert joined.low < 5_000 < joined.high
    assert all(place != "fleet.joins_share" for place, _ in unsure.movers)
    assert unsure == uncertainty(assumptions, 100_000, 0, draws=24, cars=24)


def test_a_figures_value_is_the_median_of_its_samples() -> None:
    figure = Figure(value=2.0, source="a test", low=1.0, high=10.0)
    values = drawn(figure, 20_000, np.random.default_rng(1))
    assert values.min() >= 1
    assert values.max() <= 10
    assert np.median(values) == pytest.approx(2, abs=0.05)
    assert (values > 8).mean() < (values < 4).mean() / 4


def test_every_figure_has_a_source_and_a_range() -> None:
    listed = dict(figures(load_fleet(PATH)))
    assert len(listed) > 60
    assert all(len(each.source) >= 10 for each in listed.values())
    fixed = [place for place, each in listed.items() if each.range[0] == each.range[2]]
    assert all(place.startswith("claim.") for place in fixed)


# ---- mistakes, and the command ---------------------------------------------------------------


def test_every_mistake_is_named_at_once() -> None:
    table = toml()
    table["kind"] = "herd"
    table["more"] = 1
    table["driving"]["daily_km"]["value"] = 1_000
    table["driving"]["km"] = 3
    table["battery"]["cycle_life"].pop("source")
    table["computer"]["compute_w"] |= {"low": 90, "value": 80, "high": 100}
    table["owners"]["solar_share"]["high"] = float("nan")
    table["regions"]["us"]["offpeak_from_h"] = 24
    table["zones"][0]["share"] = 0.9
    table["zones"][1]["region"] = "mars"
    table["policy"]["min_soc_pct"] = 200.0
    del table["work"], table["fleet"]["vehicles"]
    with pytest.raises(ScenarioError) as caught:
        parse_fleet(table, "wrong")
    places = {mistake.split(":")[0] for mistake in caught.value.mistakes}
    assert places == {
        "kind", "more", "driving.daily_km", "driving.km", "battery.cycle_life",
        "computer.compute_w", "owners.solar_share", "regions.us.offpeak_from_h", "zones",
        "zones[1].region", "policy", "work", "fleet.vehicles",
    }  # fmt: skip


def test_a_section_of_the_wrong_type_and_invalid_toml_are_refused(tmp_path: Path) -> None:
    for key in ("regions", "zones", "fleet", "policy", "driving", "about"):
        with pytest.raises(ScenarioError, match=key):
            parse_fleet({**toml(), key: 7}, "wrong")
    path = tmp_path / "f.toml"
    path.write_bytes(b"kind = ")
    assert not is_fleet(path)
    with pytest.raises(ScenarioError, match="not valid TOML"):
        load_fleet(path)


def test_the_files_policy_applies_to_the_cars() -> None:
    table = toml()
    table["policy"] = {"min_soc_pct": 30.0, "resume_soc_pct": 40.0, "never_wake_vehicle": False}
    assumptions = parse_fleet(table, "kind")
    assert assumptions.preferences.min_soc_pct == 30
    cars = crowd(assumptions, 100)
    assert cars.kept_awake.all()
    assert (cars.floor_wh >= 0.3 * cars.capacity_wh - 1).all()
    assert (cars.floor_wh < 0.5 * cars.capacity_wh).all()


def run(capsys: pytest.CaptureFixture[str], *arguments: str) -> tuple[int, str, str]:
    with pytest.raises(SystemExit) as end:
        cli.main(list(arguments))
    said = capsys.readouterr()
    return int(end.value.code or 0), said.out, said.err


@pytest.fixture
def few_draws(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the uncertainty analysis, which takes most of a report's time."""
    monkeypatch.setattr(
        "p2pfleet.sim.fleet.report.uncertainty", partial(uncertainty, draws=8, cars=8)
    )


@pytest.mark.long
def test_the_command_reports_a_fleet_as_json_and_as_text(
    capsys: pytest.CaptureFixture[str], request: pytest.FixtureRequest
) -> None:
    code, out, _ = run(capsys, "sim", "fleet", "--vehicles", "2000", "--seed", "3", "--json")
    assert code == 0
    told = json.loads(out)
    assert told["vehicles"] == 2_000
    assert told["estimate"] is True
    assert len(told["hours_utc"]["computing"]) == 168
    assert set(told["headlines"]) == set(HEADLINES)
    assert told["assumptions"]["fleet.joins_share"]["source"]
    assert told["claim"]["whole_fleet"]["kilowatts"] == pytest.approx(50_000)
    request.getfixturevalue("few_draws")
    code, out, _ = run(capsys, "sim", str(PATH), "--vehicles", "2000", "--seed", "3")
    assert code == 0
    for part in ("AN ESTIMATE", "100 GW", "accelerator stays idle", "no carmaker", "hour  Mon"):
        assert part in out


def test_the_most_extreme_allowed_temperatures_fit_int8() -> None:
    for mean, swing, heat in ((40.0, 15.0, 40.0), (-30.0, 15.0, 0.0)):
        assumptions = assumed(
            **{**BUSY, "owners__cabin_heat_celsius": heat, "regions__us__mean_celsius": mean},
            regions__us__swing_celsius=swing,
        )
        extreme = []

        def watch(moment: Moment, extreme: list[int] = extreme) -> None:
            cabin, outside = moment.cabin_celsius.astype(int), moment.outside_celsius.astype(int)
            extreme.append(int((cabin - outside).min()))
            assert not (moment.runs & (cabin >= 35)).any()
            assert not (moment.runs & (outside <= -10)).any()

        cars = crowd(assumptions, 200)
        day_of = calendar(assumptions, assumptions.regions["us"])
        live(cars, day_of, assumptions.preferences, watch=watch)
        assert min(extreme) >= 0, "no cabin is colder than what is outside"


@pytest.mark.usefixtures("few_draws")
def test_a_fleet_that_nobody_joins_still_gets_a_report(capsys: pytest.CaptureFixture[str]) -> None:
    found = report(assumed(fleet__joins_share=0.0), 50, 0)
    assert "Nobody joined." in lines(found, lambda _, rows: [str(row) for row in rows])
    assert json.loads(json.dumps(document(found)))["unit_cost"] is None
    code, _, _ = run(capsys, "sim", "fleet", "--vehicles", "1")
    assert code == 0


@pytest.mark.parametrize(
    "arguments",
    [
        ("sim", "honest", "--vehicles", "5"),
        ("sim", "all", "--vehicles", "5"),
        ("sim", "--scale", "32", "--vehicles", "5"),
        ("sim", "fleet", "--seeds", "2"),
        ("sim", "fleet", "--story", "1"),
        ("sim", "fleet", "--vehicles", "0"),
        ("testnet", "run", "fleet"),
    ],
)
def test_incompatible_options_are_refused(
    arguments: tuple[str, ...], capsys: pytest.CaptureFixture[str]
) -> None:
    code, _, err = run(capsys, *arguments)
    assert code == 2
    assert "error: " in err


def test_sim_all_skips_fleet_models(capsys: pytest.CaptureFixture[str]) -> None:
    names = [name for name, _ in _scenarios("all", Output())]
    assert "honest" in names
    assert "fleet" not in names
    assert "skipped fleet models: fleet.toml" in capsys.readouterr().err
    with pytest.raises(P2pfleetError, match="describes a fleet"):
        load_network_scenario(PATH)
