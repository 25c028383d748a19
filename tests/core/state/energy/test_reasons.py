"""A pause gives its real reason in plain words, and a resume time only if that time will come."""

from __future__ import annotations

import re
from typing import Any, get_args

import pytest

from p2pfleet.core.model.energy import (
    HOME,
    KINDS,
    VEHICLE,
    Code,
    Decision,
    Order,
    Plan,
    Preferences,
    Reason,
    Stretch,
    Tariff,
    Window,
    recall,
)
from p2pfleet.core.model.ids import Millis
from p2pfleet.core.rules.energy.messages import sentence
from p2pfleet.core.rules.energy.missing_sensors import lacking
from p2pfleet.core.rules.energy.words import RULES
from p2pfleet.resources import resource_path
from tests.core.energy_bench import MONDAY_MS, PARKED, Machine, bare, car, desktop

HOUR_MS = 3_600_000
KEY_NAME = re.compile(r"[a-z]_[a-z]")
TIME = re.compile(r"\d\d:\d\d")
OF_THE_CAR = [name for name in PARKED if KINDS[name].source == "car"]
CHARGING = {"is_charging": True, "charging_power_w": 6_000.0, "battery_energy_kwh": 30.0}


def hours(start: float, end: float) -> tuple[Window, ...]:
    return (Window(start_minute=round(start * 60), end_minute=round(end * 60)),)


def resumes_h(decision: Decision) -> float | None:
    """Return the hour that the sentence promises, counted from Monday."""
    assert decision.action == "pause"
    if decision.expected_ms is None:
        assert not TIME.search(decision.sentence)
        return None
    assert TIME.search(decision.sentence)
    return round((decision.expected_ms - MONDAY_MS) / HOUR_MS, 1)


# ---- words -----------------------------------------------------------------------------------


@pytest.mark.parametrize("code", sorted(get_args(Code)))
def test_no_reason_has_a_key_name_whichever_rule_and_reading_it_is_about(code: Code) -> None:
    clock = bare().clock
    for rule in RULES:
        for sensors in [(), *((name,) for name in KINDS)]:
            decision = Decision("pause", 0, Reason(code, rule, 1, 2, 3, sensors), False)
            assert not KEY_NAME.search(sentence(decision, clock))


def test_every_rule_that_can_lack_a_reading_has_a_name() -> None:
    others: list[dict[str, Any]] = [
        {"pause_on_sentry": True, "run_if_user_active": False, "power_source": "solar"},
        {"daily_mb": 1, "metered_daily_mb": 1, "only_parked": True},
        {"power_source": "cheap", "max_price_per_kwh": 1, "max_carbon_g_per_kwh": 1},
        {"min_soc_pct": 1, "floor_on_mains": False},
        {"session_kwh_cap": 1},
    ]
    every = [VEHICLE, HOME, *(Preferences(**one) for one in others)]
    rules = {rule for preferences in every for rule, _ in lacking(preferences)}
    assert len(rules) > 20
    assert rules <= set(RULES)


def test_the_rules_are_named_as_the_dashboard_labels_them() -> None:
    static = resource_path("nodes").parent / "p2pfleet" / "ui" / "static"
    source = "".join((static / name).read_text("utf-8") for name in ("limits.js", "preferences.js"))
    labels = dict(re.findall(r'\["(\w+)", ["`]([^"`(]+?)(?: \(|")', source))
    cards = re.findall(r'"([^"]+)",\n +data,\n +\{ keys: \["(\w+)"\]', source)
    labels |= {key: title for title, key in cards}
    assert {key: labels.get(key) for key in RULES} == RULES


def test_a_retained_value_is_given_no_age() -> None:
    machine = bare(min_soc_pct=60)
    machine.sensors = recall(machine.sensors, "state_of_charge_pct", 80.0, Millis(machine.now))
    assert machine.decide().sentence == "paused: no recent data on the battery charge"


# ---- absence ---------------------------------------------------------------------------------


@pytest.mark.parametrize("lets_it_sleep", [True, False])
def test_sleep_is_the_reason_for_the_readings_that_stop_with_it(lets_it_sleep: bool) -> None:
    machine = car(never_wake_vehicle=lets_it_sleep)
    assert machine.settle().action == "run"
    machine.silence(*OF_THE_CAR)
    decision = machine.settle(600, is_awake=False, is_updating=None)
    assert (decision.action, decision.reason.code) == ("pause", "asleep")
    assert decision.reason.preference == ("never_wake_vehicle" if lets_it_sleep else "")


def test_sleep_does_not_explain_a_reading_that_never_came_nor_one_of_the_machine() -> None:
    for name in ("battery_celsius", "cpu_celsius"):
        machine = car(never_wake_vehicle=False)
        machine.silence(name)
        assert machine.decide(is_awake=False).reason.sensors == (name,)
    machine = car(never_wake_vehicle=False)
    assert machine.decide(is_awake=False, cpu_celsius=None).reason.sensors == ("cpu_celsius",)


def test_a_charger_without_a_car_says_unplugged() -> None:
    machine = Machine(VEHICLE, {"is_cable_connected": False})
    assert machine.decide().reason.code == "unplugged"


def test_the_cable_does_not_explain_what_a_parked_car_fails_to_say() -> None:
    decision = car(only_plugged=False).decide(is_cable_connected=False, cabin_celsius=None)
    assert decision.reason.sensors == ("cabin_celsius",)


@pytest.mark.parametrize(("plugged", "code"), [(False, "driving"), (True, "not_parked")])
def test_a_car_that_is_switched_on_is_driven_unless_it_is_plugged_in(
    plugged: bool, code: Code
) -> None:
    machine = Machine(VEHICLE, {"is_ignition_on": True, "is_cable_connected": plugged})
    assert machine.decide().reason.code == code


# ---- resume times ----------------------------------------------------------------------------


def test_charging_gives_a_time_only_if_it_goes_on_for_long_enough() -> None:
    low = {**CHARGING, "state_of_charge_pct": 50.0}
    assert resumes_h(car().decide(**low, charge_limit_pct=65.0)) == 1.5
    assert resumes_h(car().decide(**low, charge_limit_pct=60.0)) is None
    for departs_h, expected in ((1, None), (2, 1.5)):
        machine = car()
        machine.plan = Plan(MONDAY_MS + departs_h * HOUR_MS)
        assert resumes_h(machine.decide(**low)) == expected


@pytest.mark.parametrize(("limit_pct", "expected"), [(100.0, 0.7), (85.0, None)])
def test_a_range_beyond_the_charge_limit_has_no_time(
    limit_pct: float, expected: float | None
) -> None:
    decision = car(reserve_range_km=330).decide(**CHARGING, charge_limit_pct=limit_pct)
    assert (decision.reason.code, resumes_h(decision)) == ("range", expected)


def test_a_pause_that_ends_outside_the_allowed_hours_lasts_until_they_begin() -> None:
    machine = desktop(10, windows=hours(9, 17), daily_kwh_cap=0.5)
    machine.decide()
    assert resumes_h(machine.decide(1, own_energy_kwh=0.6)) == 24 + 9
    machine = desktop(16, windows=hours(9, 17))
    machine.order = Order("pause", MONDAY_MS + 18 * HOUR_MS)
    assert resumes_h(machine.decide()) == 24 + 9
    machine = desktop(17 - 30 / 3600, windows=hours(9, 17))
    machine.decide(is_on_battery=True)
    settling = machine.decide(1, is_on_battery=False)
    assert (settling.reason.code, resumes_h(settling)) == ("settling", 24 + 9)


@pytest.mark.parametrize(("last_price", "expected"), [(0.1, 23.0), (0.5, None)])
def test_hours_that_begin_with_dear_power_wait_for_the_cheap(
    last_price: float, expected: float | None
) -> None:
    machine = desktop(12, windows=hours(18, 6), max_price_per_kwh=0.2)
    periods = ((0, 17, 0.1), (17, 23, 0.5), (23, 48, last_price))
    machine.tariff = Tariff(
        tuple(Stretch(MONDAY_MS + a * HOUR_MS, MONDAY_MS + b * HOUR_MS, v) for a, b, v in periods)
    )
    assert resumes_h(machine.decide()) == expected


def test_a_car_that_will_fall_asleep_first_is_promised_no_time() -> None:
    for said, lets_it_sleep, expected in (
        ({}, True, None),
        ({}, False, 18),
        ({**CHARGING, "charging_power_w": 11_000.0}, True, None),
        ({**CHARGING, "charging_power_w": 2_000.0}, True, 18),
    ):
        machine = car(16, windows=hours(18, 6), never_wake_vehicle=lets_it_sleep)
        assert resumes_h(machine.decide(**said)) == expected


def test_no_time_is_shown_while_another_reason_has_no_end() -> None:
    machine = desktop(12, windows=hours(18, 6))
    assert resumes_h(machine.decide()) == 18
    decision = machine.decide(1, others_cpu_pct=None)
    assert (decision.reason.code, resumes_h(decision)) == ("window", None)


def test_the_end_of_the_owners_own_pause_is_shown_as_a_lower_bound() -> None:
    machine = desktop(12)
    machine.order = Order("pause", MONDAY_MS + 14 * HOUR_MS)
    decision = machine.decide(is_on_battery=True)
    assert decision.sentence.endswith("resumes not before 14:00")


def test_a_machine_in_use_promises_no_time() -> None:
    decision = desktop(run_if_user_active=False).decide(idle_s=5.0)
    assert (decision.reason.code, resumes_h(decision)) == ("user_active", None)
