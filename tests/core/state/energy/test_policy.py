"""Test the energy policy's decisions to compute or pause.

The tests cover each limit with its reason and remedy, missing readings, hysteresis, departures,
weekly schedules, caps, solar power, prices and the owner's overrides.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, get_args

import msgspec
import pytest

from p2pfleet.core.model.energy import (
    DEFAULT_HEAT,
    EVERY_DAY,
    HOME,
    KINDS,
    VEHICLE,
    Action,
    Clock,
    Code,
    Decision,
    Flag,
    Order,
    Plan,
    Preferences,
    Reading,
    Reason,
    Sensors,
    Stretch,
    Sure,
    Tariff,
    Used,
    Way,
    Window,
    hear,
)
from p2pfleet.core.model.ids import Millis
from p2pfleet.core.model.permission import Permission
from p2pfleet.core.rules.energy.messages import (
    SENTENCES,
    clock_text,
    duration,
    number,
    sentence,
)
from p2pfleet.core.rules.energy.policy import LEVELS, SOFT, TIMED, open_until, permission
from p2pfleet.core.rules.energy.situation import Outlook
from p2pfleet.core.rules.energy.week import midnight, next_time, share_at, timetable
from p2pfleet.core.rules.energy.words import READINGS
from p2pfleet.core.state.energy.policy import Energy
from tests.core.energy_bench import AT_HOME, HOUR_S, MONDAY_MS, PARKED, Machine, bare, car, desktop

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
NIGHT = Window(EVERY_DAY, 22 * 60, 6 * 60)


def code(decision: Decision) -> str:
    """What was decided, and why: ``run``, or the code of the reason."""
    return "run" if decision.action == "run" else decision.reason.code


def pause(decision: Decision) -> tuple[str, tuple[str, int, int] | None]:
    """The code of a pause, and its end: how sure, and the hours and minutes since Monday 00:00."""
    assert decision.action == "pause"
    if decision.resume_ms is None:
        return code(decision), None
    return code(decision), (decision.sure, *divmod((decision.resume_ms - MONDAY_MS) // 60_000, 60))


def values(decision: Decision) -> tuple[float | None, ...]:
    """The reading, its limit, and the threshold for resuming."""
    return decision.reason.value, decision.reason.limit, decision.reason.back


def lacks_parking(decision: Decision) -> tuple[str, str]:
    """The code and the preference of a pause that several sensors, such as the gear, could end."""
    assert {"is_in_park"} < set(decision.reason.sensors)
    return pause(decision)[0], decision.reason.preference


def test_a_parked_car_with_which_all_is_well_computes() -> None:
    decision = car().decide()
    assert (decision.action, decision.share_pct, decision.takes_units) == ("run", 100, True)
    assert decision.reason == Reason("free")
    assert decision.way is None


def test_a_desktop_that_nobody_uses_computes() -> None:
    assert desktop().decide().action == "run"


def test_a_machine_whose_owner_asks_for_nothing_needs_no_sensor() -> None:
    assert bare().decide().action == "run"


# What is said, why that pauses, and what is said then that ends it; of a car and of a desktop.
PAUSES: list[tuple[str, dict[str, Any], dict[str, Any], dict[str, Any]]] = [
    ("driving", {}, {"is_in_park": False}, {"is_in_park": True}),
    ("driving", {}, {"is_moving": True}, {"is_moving": False}),
    ("driving", {}, {"speed_km_per_h": 7.0}, {"speed_km_per_h": 0.0}),
    ("not_parked", {"pause_on_drive": False}, {"is_moving": True}, {"is_moving": False}),
    ("asleep", {}, {"is_awake": False}, {"is_awake": True}),
    ("user_present", {}, {"is_user_present": True}, {"is_user_present": False}),
    ("updating", {}, {"is_updating": True}, {"is_updating": False}),
    ("unplugged", {}, {"is_cable_connected": False}, {"is_cable_connected": True}),
    ("battery", {}, {"state_of_charge_pct": 59.9}, {"state_of_charge_pct": 65.0}),
    ("range", {}, {"range_km": 79.0}, {"range_km": 90.0}),
    ("battery_hot", {}, {"battery_celsius": 40.0}, {"battery_celsius": 37.0}),
    ("cabin_hot", {}, {"cabin_celsius": 35.0}, {"cabin_celsius": 32.0}),
    ("cpu_hot", {}, {"cpu_celsius": 85.0}, {"cpu_celsius": 82.0}),
    ("outside_cold", {}, {"outside_celsius": -10.0}, {"outside_celsius": -7.0}),
    ("climate", {}, {"is_climate_on": True}, {"is_climate_on": False}),
    ("sentry", {"pause_on_sentry": True}, {"is_sentry_on": True}, {"is_sentry_on": False}),
    ("wifi", {}, {"is_on_wifi": False}, {"is_on_wifi": True}),
    ("price", {"max_price_per_kwh": 0.25}, {"price_per_kwh": 0.3}, {"price_per_kwh": 0.25}),
    (
        "carbon",
        {"max_carbon_g_per_kwh": 200},
        {"carbon_g_per_kwh": 350.0},
        {"carbon_g_per_kwh": 200.0},
    ),
    ("solar", {"power_source": "solar"}, {"grid_power_w": 50.0}, {"grid_power_w": -100.0}),
]
HOME_PAUSES: list[tuple[str, dict[str, Any], dict[str, Any], dict[str, Any]]] = [
    ("on_battery", {}, {"is_on_battery": True}, {"is_on_battery": False}),
    ("user_active", {"run_if_user_active": False}, {"idle_s": 0.0}, {"idle_s": 180.0}),
    ("others_cpu", {}, {"others_cpu_pct": 26.0}, {"others_cpu_pct": 25.0}),
]
CASES = [(VEHICLE, PARKED, *case) for case in PAUSES]
CASES += [(HOME, AT_HOME, *case) for case in HOME_PAUSES]


@pytest.mark.parametrize(
    ("preferences", "said", "why", "prefer", "bad", "good"),
    CASES,
    ids=[f"{case[2]}-{next(iter(case[4]))}" for case in CASES],
)
def test_a_limit_pauses_work_and_names_what_ends_it(
    preferences: Preferences,
    said: dict[str, Any],
    why: str,
    prefer: dict[str, Any],
    bad: dict[str, Any],
    good: dict[str, Any],
) -> None:
    machine = Machine(preferences, said, **prefer)
    paused = machine.settle(300, **bad)
    assert (paused.action, paused.reason.code, paused.share_pct) == ("pause", why, 0)
    assert not paused.takes_units
    assert paused.sentence.startswith("paused: ")
    assert paused.way is not None
    assert paused.way.kind == "reading"
    ((name, value),) = good.items()
    assert (paused.way.sensors, paused.way.value) == ((name,), float(value))
    assert machine.settle(**good).action in ("run", "throttle")


@pytest.mark.parametrize(
    ("preferences", "said", "why", "prefer", "bad", "good"),
    CASES,
    ids=[f"{case[2]}-{next(iter(case[4]))}" for case in CASES],
)
def test_a_limit_that_is_off_pauses_nothing(
    preferences: Preferences,
    said: dict[str, Any],
    why: str,
    prefer: dict[str, Any],
    bad: dict[str, Any],
    good: dict[str, Any],
) -> None:
    machine = Machine(preferences, said, **prefer)
    asks = machine.settle(300, **bad).reason.preference
    machine.preferences = msgspec.structs.replace(
        machine.preferences, **{asks: getattr(Preferences(), asks)}, **_tied(asks)
    )
    decision = machine.settle()
    assert decision.reason.preference != asks


def _tied(preference: str) -> dict[str, Any]:
    """What cannot stay when a preference is turned off."""
    return {"resume_soc_pct": None} if preference == "min_soc_pct" else {}


# ---- what is not known -----------------------------------------------------------------------

NEEDED = [
    (VEHICLE, PARKED, {}, "is_awake", "never_wake_vehicle"),
    (VEHICLE, PARKED, {}, "is_user_present", "pause_on_user_present"),
    (VEHICLE, PARKED, {}, "is_climate_on", "pause_on_climate"),
    (VEHICLE, PARKED, {}, "is_updating", "pause_on_update"),
    (VEHICLE, PARKED, {"pause_on_sentry": True}, "is_sentry_on", "pause_on_sentry"),
    (VEHICLE, PARKED, {}, "is_cable_connected", "only_plugged"),
    (VEHICLE, PARKED, {}, "state_of_charge_pct", "min_soc_pct"),
    (VEHICLE, PARKED, {}, "range_km", "reserve_range_km"),
    (VEHICLE, PARKED, {}, "battery_celsius", "max_battery_celsius"),
    (VEHICLE, PARKED, {}, "cabin_celsius", "max_cabin_celsius"),
    (VEHICLE, PARKED, {}, "cpu_celsius", "max_cpu_celsius"),
    (VEHICLE, PARKED, {}, "outside_celsius", "min_outside_celsius"),
    (VEHICLE, PARKED, {"session_kwh_cap": None}, "own_energy_kwh", "daily_kwh_cap"),
    (VEHICLE, PARKED, {"daily_kwh_cap": None}, "own_energy_kwh", "session_kwh_cap"),
    (VEHICLE, PARKED, {"daily_mb": 10}, "own_traffic_mb", "daily_mb"),
    (VEHICLE, PARKED, {"metered_daily_mb": 10}, "is_metered", "metered_daily_mb"),
    (
        VEHICLE, PARKED | {"is_metered": True}, {"metered_daily_mb": 10},
        "own_traffic_mb", "metered_daily_mb",
    ),
    (VEHICLE, PARKED, {}, "is_on_wifi", "wifi_only"),
    (
        VEHICLE, PARKED | {"price_per_kwh": 0.1}, {"max_price_per_kwh": 0.25},
        "price_per_kwh", "max_price_per_kwh",
    ),
    (
        VEHICLE, PARKED | {"carbon_g_per_kwh": 90.0}, {"max_carbon_g_per_kwh": 200},
        "carbon_g_per_kwh", "max_carbon_g_per_kwh",
    ),
    (
        VEHICLE, PARKED | {"grid_power_w": -900.0}, {"power_source": "solar"},
        "grid_power_w", "power_source",
    ),
    (HOME, AT_HOME, {}, "is_on_battery", "run_on_battery"),
    (HOME, AT_HOME, {"run_on_battery": True}, "is_on_battery", "floor_on_mains"),
    (HOME, AT_HOME, {}, "others_cpu_pct", "max_others_cpu_pct"),
    (HOME, AT_HOME, {"run_if_user_active": False}, "idle_s", "run_if_user_active"),
]  # fmt: skip


@pytest.mark.parametrize(
    ("preferences", "said", "prefer", "name", "preference"),
    NEEDED,
    ids=[f"{each[3]}-{each[4]}" for each in NEEDED],
)
def test_a_sensor_that_a_preference_needs_pauses_when_it_falls_silent(
    preferences: Preferences,
    said: dict[str, Any],
    prefer: dict[str, Any],
    name: str,
    preference: str,
) -> None:
    machine = Machine(preferences, said, **prefer)
    assert machine.settle().action == "run"
    machine.silence(name)
    assert machine.settle(110).action == "run"
    stale = machine.decide(10)
    assert (stale.action, stale.reason.code) == ("pause", "stale")
    assert (stale.reason.preference, stale.reason.sensors) == (preference, (name,))
    assert stale.reason.value == 120
    assert stale.way == Way("heard", (name,))

    never = Machine(preferences, said, **prefer)
    never.silence(name)
    unheard = never.decide()
    assert (unheard.reason.code, unheard.reason.preference) == ("unheard", preference)
    assert unheard.reason.sensors == (name,)

    unknown = Machine(preferences, {**said, name: None}, **prefer)
    assert unknown.decide().reason.code == "unheard"

    never.said[name] = said[name]
    assert never.settle().action == "run"


@pytest.mark.parametrize("preference", ["only_parked", "pause_on_drive"])
def test_a_car_of_which_nothing_is_heard_is_not_taken_for_a_parked_one(preference: str) -> None:
    machine = bare(**{preference: True})
    assert lacks_parking(machine.decide()) == ("unheard", preference)
    assert machine.settle(is_in_park=True).action == "run"
    machine.silence("is_in_park")
    stale = machine.settle(120)
    assert (lacks_parking(stale), stale.reason.value) == (("stale", preference), 120)


@pytest.mark.parametrize(
    ("said", "parked"),
    [
        ({"is_in_park": True}, True),
        ({"is_in_park": True, "is_ignition_on": True}, True),
        ({"is_in_park": False, "is_ignition_on": False}, False),
        ({"is_ignition_on": False}, True),
        ({"is_ignition_on": True, "is_moving": False}, False),
        ({"is_moving": False}, True),
        ({"is_moving": False, "speed_km_per_h": 3.0}, False),
        ({"speed_km_per_h": 0.0}, True),
        ({"is_cable_connected": True}, True),
        ({"is_cable_connected": False}, False),
        ({"speed_km_per_h": float("nan")}, False),
    ],
)
def test_whether_a_car_is_parked_is_told_by_what_it_says_of_it(
    said: dict[str, Any], parked: bool
) -> None:
    assert (bare(said=said, only_parked=True).decide().action == "run") is parked


@pytest.mark.parametrize(
    ("said", "reason"),
    [({"is_cable_connected": False}, "unplugged"), ({"is_ignition_on": True}, "driving")],
)
def test_what_does_not_tell_that_a_car_stands_lets_nothing_run(
    said: dict[str, Any], reason: Code
) -> None:
    assert pause(bare(said=said, pause_on_drive=True).decide()) == (reason, None)


@pytest.mark.parametrize("name", sorted(KINDS))
@pytest.mark.parametrize("value", [float("nan"), float("inf"), -float("inf"), 1e300, -1e300])
def test_what_cannot_be_counts_as_unknown(name: str, value: float) -> None:
    kind = Flag if name.startswith("is_") else Reading
    machine = car()
    machine.silence(name)
    machine.sensors = msgspec.structs.replace(machine.sensors, **{name: kind(value, machine.now)})  # type: ignore[arg-type]
    needless = {"is_sentry_on", "is_metered", "own_traffic_mb"}  # and whatever only home needs
    optional = name not in PARKED or name in needless or name in (
        "is_moving", "speed_km_per_h", "is_in_park", "is_ignition_on", "is_charging"
    )  # fmt: skip
    assert machine.decide().reason.code == ("free" if optional else "unheard")


def test_a_heat_limit_that_needs_no_sensor_still_obeys_one() -> None:
    machine = bare(**DEFAULT_HEAT, dwell_s=0)
    assert machine.decide().reason.code == "free"
    assert machine.decide(cpu_celsius=None).reason.code == "free"
    machine.now += 1
    assert machine.decide(cpu_celsius=76.0).reason.code == "free"
    hot = machine.decide(cpu_critical_celsius=80.0).reason
    assert (hot.code, hot.limit) == ("cpu_hot", 75)
    machine.now += 1
    assert machine.decide(cpu_celsius=None).action == "pause", "the sensor failed while hot"


@pytest.mark.parametrize(
    ("outlook", "code", "action"),
    [
        (Outlook(), "free", "run"),
        (Outlook(spent="daily_mb"), "daily_mb", "leave"),
        (Outlook(kwh=0.001), "daily_kwh", "pause"),
    ],
)
def test_a_running_node_stops_before_a_cap(outlook: Outlook, code: str, action: str) -> None:
    preferences, clock = Preferences(daily_mb=5, daily_kwh_cap=1), Clock(Millis(0), 0)
    sensors = hear(Sensors(), "own_energy_kwh", 0.0, clock.now)
    energy = Energy(used=Used(0, today_kwh=0.9995))
    decision = energy.decide(sensors, preferences, clock, outlook=outlook)
    assert (decision.reason.code, permission(decision, None).action) == (code, action)


def test_a_reading_of_the_future_counts_as_unknown() -> None:
    machine = bare(max_cpu_celsius=80.0)
    machine.sensors = hear(machine.sensors, "cpu_celsius", 20.0, Millis(machine.now + 900))
    assert machine.decide().action == "run"
    machine.sensors = hear(machine.sensors, "cpu_celsius", 20.0, Millis(machine.now + 5_000))
    assert machine.decide().reason.code == "unheard"


def test_a_source_that_is_alive_need_not_say_again_what_has_not_changed() -> None:
    machine = bare(min_soc_pct=60)
    machine.decide(state_of_charge_pct=80.0)
    machine.silence("state_of_charge_pct")
    for _ in range(30):
        alive = Millis(machine.now + 60_000)
        machine.sensors = msgspec.structs.replace(machine.sensors, car_alive_at=alive)
        assert machine.decide(60).action == "run"
    assert machine.settle(120).reason.code == "stale"


def test_the_house_is_not_alive_because_the_car_is() -> None:
    machine = bare(power_source="cheap", max_price_per_kwh=1)
    machine.decide(price_per_kwh=0.5)
    machine.silence("price_per_kwh")
    machine.sensors = msgspec.structs.replace(
        machine.sensors, car_alive_at=Millis(machine.now + 300_000)
    )
    assert machine.decide(300).reason.code == "stale"
    machine.sensors = msgspec.structs.replace(machine.sensors, house_alive_at=Millis(machine.now))
    assert machine.settle(100).action == "run"


def test_the_later_word_of_a_sensor_counts_and_of_two_at_once_the_one_to_be_careful_about() -> None:
    now = Millis(5_000)
    both = [("state_of_charge_pct", 70.0), ("state_of_charge_pct", 50.0), ("is_moving", False)]
    both += [("is_moving", True), ("cabin_celsius", 20.0), ("cabin_celsius", float("nan"))]
    one, other = Sensors(), Sensors()
    for name, value in both:
        one = hear(one, name, value, now)
    for name, value in reversed(both):
        other = hear(other, name, value, now)
    assert one == other
    assert one.state_of_charge_pct == Reading(50.0, now)
    assert one.is_moving == Flag(True, now)
    assert one.cabin_celsius == Reading(None, now)
    assert hear(one, "is_moving", False, Millis(4_999)) == one
    assert hear(one, "is_moving", False, Millis(5_001)).is_moving == Flag(False, Millis(5_001))
    with pytest.raises(KeyError):
        hear(one, "latitude", 1.0, now)


def test_a_number_that_is_no_number_and_a_flag_that_is_none_are_not_believed() -> None:
    sensors = hear(Sensors(), "is_moving", 1.0, Millis(1))
    sensors = hear(sensors, "range_km", True, Millis(1))
    assert sensors.is_moving == Flag(None, Millis(1))
    assert sensors.range_km == Reading(None, Millis(1))


def test_a_car_that_sleeps_is_told_before_what_it_does_not_say_asleep() -> None:
    machine = car()
    machine.silence(*PARKED)
    machine.said |= {"is_awake": False}
    assert pause(machine.decide()) == ("asleep", None)


# ---- the strongest reason --------------------------------------------------------------------


def test_the_strongest_reason_is_told() -> None:
    machine = car(hour=12, windows=(NIGHT,), max_price_per_kwh=0.2)
    machine.order = Order("pause")
    machine.decide()
    told = []
    bad: dict[str, Any] = {
        "is_in_park": False, "is_user_present": True, "is_updating": True, "is_awake": False,
        "is_cable_connected": False, "state_of_charge_pct": 10.0, "range_km": 20.0,
        "battery_celsius": 60.0, "cabin_celsius": 60.0, "cpu_celsius": 99.0,
        "outside_celsius": -30.0, "own_energy_kwh": 5.0, "price_per_kwh": 0.5,
        "is_climate_on": True, "is_on_wifi": False,
    }  # fmt: skip
    good = PARKED | {"price_per_kwh": 0.1}
    machine.preferences = msgspec.structs.replace(machine.preferences, only_parked=False)
    machine.said["price_per_kwh"] = 0.1
    machine.decide(10, **bad)
    for name in bad:
        decision = machine.decide(10)
        told.append(decision.reason.code)
        if decision.reason.code == "asked":
            machine.order = Order()
            told.append(machine.decide(10).reason.code)
        if name == "own_energy_kwh":
            machine.preferences = msgspec.structs.replace(
                machine.preferences, daily_kwh_cap=None, session_kwh_cap=None
            )
            machine.decide(10)
        machine.said[name] = good[name]
    assert told == [
        "driving", "user_present", "updating", "asleep", "asked", "unplugged", "battery", "range",
        "battery_hot", "cabin_hot", "cpu_hot", "outside_cold", "daily_kwh", "price", "window",
        "window",
    ]  # fmt: skip


def test_the_levels_are_in_the_order_that_owners_were_told() -> None:
    assert [name for name, _ in LEVELS] == [
        "safety", "person", "battery", "temperature", "caps", "price", "convenience",
    ]  # fmt: skip
    limits = [limit for _, level in LEVELS for limit in level]
    assert len(limits) == len(set(limits)) == 26


# ---- battery, departures ---------------------------------------------------------------------


def test_a_battery_that_charges_tells_when_it_will_be_full_enough() -> None:
    machine = car(hour=1, battery_kwh=60.0)
    decision = machine.decide(state_of_charge_pct=58.0, is_charging=True, charging_power_w=2_570.0)
    # 7 % of 60 kWh are 4.2 kWh: 98 minutes at 2.57 kW, and a minute to be sure.
    assert pause(decision) == ("battery", ("about", 2, 39))
    assert (decision.reason.value, decision.reason.back) == (58, 65)
    told = machine.decide(battery_energy_kwh=29.0)  # of 50 kWh: sooner
    assert told.resume_ms is not None
    assert decision.resume_ms is not None
    assert told.resume_ms < decision.resume_ms


@pytest.mark.parametrize(
    "said",
    [
        {"is_charging": False, "charging_power_w": 2_500.0},
        {"is_charging": True},
        {"is_charging": True, "charging_power_w": 0.0},
        {"is_charging": True, "charging_power_w": 1.0},
        {"is_charging": True, "charging_power_w": 5e-324},
    ],
)
def test_a_battery_of_which_nobody_knows_how_fast_it_charges_tells_no_time(
    said: dict[str, Any],
) -> None:
    decision = car(battery_kwh=60.0).decide(state_of_charge_pct=58.0, **said)
    assert (code(decision), decision.reason.value, decision.reason.back) == ("battery", 58, 65)
    assert (decision.resume_ms, decision.sure) == (None, "")


def test_between_floor_and_resume_it_goes_on_as_it_was() -> None:
    machine = car()
    assert machine.settle(state_of_charge_pct=62.0).action == "run"
    assert machine.decide(10, state_of_charge_pct=60.0).action == "run"
    assert code(machine.decide(10, state_of_charge_pct=59.0)) == "battery"
    assert code(machine.settle(state_of_charge_pct=64.9)) == "battery"
    machine.silence("state_of_charge_pct")
    assert code(machine.settle(130)) == "stale"
    assert code(machine.decide(state_of_charge_pct=64.0)) == "battery"
    assert machine.settle(state_of_charge_pct=65.0).action == "run"


def test_a_laptop_on_its_battery_keeps_to_the_floor_only_if_it_may_run_at_all() -> None:
    machine = desktop(run_on_battery=True)
    assert machine.settle(is_on_battery=True, state_of_charge_pct=60.0).action == "run"
    assert code(machine.decide(10, state_of_charge_pct=39.0)) == "battery"
    assert machine.settle(is_on_battery=False).action == "run"
    strict = desktop(run_on_battery=True, floor_on_mains=True)
    assert code(strict.decide(state_of_charge_pct=39.0)) == "battery"


def test_the_next_trip_and_the_reserve_stay_in_the_battery() -> None:
    machine = car()
    machine.plan = Plan(machine.utc_ms + 8 * HOUR_MS, trip_km=150)
    decision = machine.decide(range_km=220.0)
    assert (pause(decision), values(decision)) == (("range", None), (220, 230, 240))
    assert machine.settle(range_km=240.0).action == "run"
    assert machine.decide(10, range_km=231.0).action == "run"
    assert code(machine.decide(10, range_km=229.0)) == "range"
    machine.plan = None
    assert machine.settle().action == "run"


def test_what_is_charged_until_the_departure_counts_and_stops_counting_when_charging_stops() -> (
    None
):
    machine = car()
    machine.plan = Plan(machine.utc_ms + 4 * HOUR_MS, trip_km=220)
    charging = {"range_km": 250.0, "is_charging": True, "charging_power_w": 11_000.0}
    assert machine.settle(**charging).action == "run"
    # The charge limit leaves no room: nothing more is to be expected.
    assert code(machine.decide(10, charge_limit_pct=80.0)) == "range"
    machine.said["charge_limit_pct"] = 100.0
    assert machine.settle().action == "run"
    assert code(machine.decide(10, is_charging=False)) == "range"


def test_a_range_that_is_charged_tells_when_it_will_be_enough() -> None:
    machine = car(hour=2, min_soc_pct=None, resume_soc_pct=None)
    machine.said["state_of_charge_pct"] = 20.0
    decision = machine.decide(range_km=60.0, is_charging=True, charging_power_w=3_000.0)
    # 30 km at 15 kWh for 100 are 4.5 kWh: an hour and a half.
    assert (pause(decision), decision.reason.back) == (("range", ("about", 3, 31)), 90)
    exact = machine.decide(battery_energy_kwh=12.0)  # this car needs 20 kWh for 100 km: 6 kWh
    assert pause(exact) == ("range", ("about", 4, 1))


def test_a_plan_that_has_passed_counts_for_two_more_hours() -> None:
    machine = car()
    machine.plan = Plan(machine.utc_ms, trip_km=300)
    assert code(machine.decide(2 * HOUR_S - 1)) == "range"
    assert machine.decide(1).reason.code == "settling"
    assert machine.settle().action == "run"


@pytest.mark.parametrize("trip_km", [float("nan"), -1.0, float("inf"), 1e9])
def test_a_plan_of_which_nobody_knows_how_far_it_goes_pauses(trip_km: float) -> None:
    machine = car()
    machine.plan = Plan(machine.utc_ms + HOUR_MS, trip_km)
    decision = machine.decide()
    assert decision.reason == Reason("unheard", "reserve_range_km")
    assert decision.way == Way("plan")
    assert decision.action == "pause"


# ---- temperatures ----------------------------------------------------------------------------


def test_heat_takes_shares_of_the_processor_before_it_pauses_and_gives_them_back_later() -> None:
    machine = bare(max_cabin_celsius=35.0)
    assert machine.settle(cabin_celsius=29.0).action == "run"
    steps = [(29.1, 75), (31.1, 50), (33.1, 25), (35.0, 0)]
    for celsius, share in steps:
        assert machine.decide(1, cabin_celsius=celsius).share_pct == share
    assert code(machine.settle(cabin_celsius=32.5)) == "cabin_hot"
    assert machine.decide(10, cabin_celsius=32.0).reason.code == "settling"
    warm = machine.settle()
    assert (warm.action, warm.share_pct, warm.reason.code) == ("throttle", 50, "cabin_warm")
    assert (warm.reason.value, warm.resume_ms) == (32, None)
    assert warm.way == Way("reading", ("cabin_celsius",), "at most", 29.0)
    held = machine.decide(10, cabin_celsius=20.0)
    assert (held.share_pct, held.reason.code) == (50, "settling")
    assert held.resume_ms == machine.utc_ms + 60_000
    assert machine.decide(59).share_pct == 50
    assert machine.decide(1).share_pct == 100


@pytest.mark.parametrize(
    ("name", "limit"),
    [("cpu_celsius", "max_cpu_celsius"), ("battery_celsius", "max_battery_celsius")],
)
def test_whatever_is_warm_takes_shares(name: str, limit: str) -> None:
    decision = bare(said={name: 59.0}, **{limit: 60.0}).decide()
    assert (decision.action, decision.share_pct) == ("throttle", 25)
    assert decision.reason.preference == limit


# ---- against flapping ------------------------------------------------------------------------


def test_a_price_has_to_stay_up_for_a_dwell_before_work_is_paused() -> None:
    machine = bare(power_source="cheap", max_price_per_kwh=0.2, said={"price_per_kwh": 0.1})
    machine.settle()
    assert machine.decide(10, price_per_kwh=0.3).action == "run"
    assert machine.energy.deadline() == machine.now + 60_000
    assert machine.decide(30, price_per_kwh=0.1).action == "run"
    assert machine.decide(30, price_per_kwh=0.3).action == "run"
    assert machine.decide(59).action == "run"
    paused = machine.decide(1)
    assert (paused.action, paused.reason.code) == ("pause", "price")
    assert (values(paused), paused.resume_ms) == ((0.3, 0.2, 0.2), None)


def test_after_a_pause_it_has_to_be_quiet_for_a_dwell() -> None:
    machine = car(hour=1)
    assert machine.decide().action == "run"
    assert machine.decide(1, is_moving=True).action == "pause"
    assert machine.decide(1, is_moving=False).reason.code == "settling"
    assert machine.decide(40, is_moving=True).reason.code == "driving"
    settling = machine.decide(1, is_moving=False)
    assert (pause(settling), settling.reason.limit) == (("settling", ("at", 1, 1)), 60)
    assert settling.resume_ms == machine.utc_ms + 60_000
    assert machine.energy.deadline() == machine.now + 60_000
    assert machine.decide(59.9).action == "pause"
    assert machine.decide(0.1).action == "run"


@pytest.mark.parametrize(
    "bad",
    [
        {"is_in_park": False}, {"is_user_present": True}, {"battery_celsius": 41.0},
        {"cabin_celsius": 36.0}, {"cpu_celsius": 86.0}, {"state_of_charge_pct": 59.0},
        {"is_cable_connected": False}, {"is_on_wifi": False}, {"own_energy_kwh": 2.0},
    ],
)  # fmt: skip
def test_what_an_owner_fears_acts_at_once(bad: dict[str, Any]) -> None:
    machine = car()
    assert machine.decide().action == "run"
    assert machine.decide(0.001, **bad).action == "pause"


def test_a_clock_that_began_anew_makes_it_wait_but_not_for_ever() -> None:
    machine = car()
    machine.settle()
    machine.now = 5_000
    machine.sensors = Sensors()
    assert machine.decide().reason.code == "settling"
    assert machine.decide(60).action == "run"


# ---- the owner's week ------------------------------------------------------------------------


def test_a_window_over_midnight_belongs_to_the_day_on_which_it_begins() -> None:
    windows = (Window((4,), 22 * 60, 6 * 60),)  # Friday evening to Saturday morning
    friday, saturday = 4 * DAY_MS, 5 * DAY_MS

    def share(local_ms: int) -> int:
        return share_at(windows, MONDAY_MS + local_ms, Clock(Millis(0), MONDAY_MS))

    assert share(friday + 22 * HOUR_MS - 1) == 0
    assert share(friday + 22 * HOUR_MS) == 100
    assert share(saturday + 6 * HOUR_MS - 1) == 100
    assert share(saturday + 6 * HOUR_MS) == 0
    assert share(friday + 3 * HOUR_MS) == 0


def test_a_window_over_the_end_of_the_week_goes_on_in_the_next() -> None:
    windows = (Window((6,), 23 * 60, 60),)
    assert timetable(windows) == ((0, 60, 6 * 1440 + 23 * 60), (100, 0, 100))


def test_where_windows_overlap_the_larger_share_holds() -> None:
    windows = (Window(share_pct=30), Window((0,), 60, 120, share_pct=80), Window((0,), 90, 150, 50))
    assert timetable(windows) == ((0, 60, 120, 150), (30, 80, 50, 30))
    assert timetable(()) == ((0,), (100,))
    assert timetable((Window(EVERY_DAY, 300, 300),)) == ((0,), (100,))


def test_outside_its_hours_a_machine_waits_for_them_to_the_minute() -> None:
    machine = bare(hour=12, windows=(NIGHT,))
    decision = machine.decide()
    assert pause(decision) == ("window", ("at", 22, 0))
    assert machine.energy.deadline() == machine.now + 10 * HOUR_MS
    assert machine.decide(10 * HOUR_S - 1).action == "pause"
    assert machine.decide(1).action == "run"
    assert machine.decide(8 * HOUR_S - 1).action == "run"
    assert code(machine.decide(1)) == "window"


def test_hours_may_leave_a_share_of_the_processor() -> None:
    windows = (NIGHT, Window((0,), 12 * 60, 13 * 60, share_pct=40))
    decision = bare(hour=12, windows=windows).decide()
    assert (decision.action, decision.share_pct) == ("throttle", 40)
    assert (code(decision), decision.resume_ms) == ("window_share", MONDAY_MS + 22 * HOUR_MS)


def test_hours_of_another_day_are_told_with_the_day() -> None:
    machine = bare(hour=12, windows=(Window((5,), 6 * 60, 8 * 60),))
    assert pause(machine.decide()) == ("window", ("at", 5 * 24 + 6, 0))


SUMMER = MONDAY_MS + 10 * HOUR_MS
"""A moment at which clocks change, for tests: 03:00 local time where it was 02:00, or back."""


def wall(at: int, spring: bool) -> Clock:
    """Local midnight lies two or three hours before ``SUMMER``."""
    before, after = (-8 * 3600, -7 * 3600) if spring else (-7 * 3600, -8 * 3600)
    return Clock(Millis(0), at, before, SUMMER, after)


def test_hours_that_the_clock_skips_in_spring_begin_at_the_change() -> None:
    clock = wall(SUMMER - HOUR_MS, spring=True)  # 01:00; 02:00 is 03:00
    half_past_two = (Window(EVERY_DAY, 150, 300),)
    assert next_time(half_past_two, clock, bool, clock.utc_ms) == SUMMER
    assert share_at(half_past_two, SUMMER, clock) == 100
    end = next_time(half_past_two, clock, lambda share: share == 0, SUMMER)
    assert end == SUMMER + 2 * HOUR_MS  # 05:00
    skipped = (Window(EVERY_DAY, 120, 180),)
    assert next_time(skipped, clock, bool, clock.utc_ms) == SUMMER + 23 * HOUR_MS  # tomorrow 02:00


def test_hours_that_come_twice_in_autumn_are_open_twice() -> None:
    clock = wall(SUMMER - HOUR_MS, spring=False)  # 02:00; at 03:00 it is 02:00 once more
    twice = (Window(EVERY_DAY, 120, 150),)
    half = HOUR_MS // 2
    edges, at = [], clock.utc_ms
    for wanted in (0, 100, 0):
        found = next_time(twice, clock, lambda share, wanted=wanted: share == wanted, at)
        assert found is not None
        at = found
        edges.append(at - SUMMER)
    assert edges == [-half, 0, half]
    shares = [share_at(twice, SUMMER + step, clock) for step in (-half, -1, 0, half - 1, half)]
    assert shares == [0, 0, 100, 100, 0]


def test_a_pause_over_a_change_of_the_clocks_ends_when_the_clock_on_the_wall_says_so() -> None:
    machine = bare(windows=(Window(EVERY_DAY, 6 * 60, 8 * 60),))
    machine.utc_ms, machine.offset_s = SUMMER - HOUR_MS, -8 * 3600
    machine.change = (SUMMER, -7 * 3600)
    decision = machine.decide()  # 01:00, in spring: 06:00 is four hours away
    assert decision.resume_ms == SUMMER + 3 * HOUR_MS
    assert "06:00" in decision.sentence
    assert machine.decide(4 * HOUR_S).action == "run"
    machine.offset_s, machine.change = -7 * 3600, None  # the caller has learnt of the change
    assert machine.decide(60).action == "run"


def test_the_day_on_which_clocks_change_ends_at_midnight_all_the_same() -> None:
    assert midnight(wall(SUMMER - HOUR_MS, spring=True)) == SUMMER + 21 * HOUR_MS
    assert midnight(wall(SUMMER - HOUR_MS, spring=False)) == SUMMER + 22 * HOUR_MS
    assert midnight(wall(SUMMER + HOUR_MS, spring=False)) == SUMMER + 22 * HOUR_MS


# ---- caps ------------------------------------------------------------------------------------


def test_a_day_has_its_kilowatt_hours_and_the_next_day_new_ones() -> None:
    machine = car(hour=20, session_kwh_cap=None, never_wake_vehicle=False)
    machine.decide(own_energy_kwh=700.0)  # what the meter had counted before is not ours
    assert machine.decide(60, own_energy_kwh=700.9).action == "run"
    paused = machine.decide(60, own_energy_kwh=701.0)
    assert (pause(paused), paused.reason.limit) == (("daily_kwh", ("at", 24, 0)), 1)
    assert machine.energy.deadline() == machine.now + 120_000  # the readings grow stale before
    assert machine.decide(4 * HOUR_S - 121).action == "pause"
    assert machine.decide(1).action == "run"
    assert machine.energy.used.today_kwh == 0


def test_a_meter_that_begins_anew_loses_nothing_that_was_counted() -> None:
    machine = car(session_kwh_cap=None)
    for count in (10.0, 10.5, 0.0, 0.4):
        machine.decide(60, own_energy_kwh=count)
    assert machine.energy.used.today_kwh == pytest.approx(0.9)
    kept = msgspec.json.decode(msgspec.json.encode(machine.energy.used), type=Used)
    machine.energy = Energy(used=kept)
    assert machine.decide(60, own_energy_kwh=0.55).reason.code == "daily_kwh"


def test_a_stay_has_its_kilowatt_hours_until_the_car_is_driven_or_plugged_in_anew() -> None:
    machine = car()
    machine.decide()
    paused = machine.decide(60, own_energy_kwh=0.5)
    assert (pause(paused), paused.reason.limit) == (("session_kwh", None), 0.5)
    assert paused.way == Way("session")
    assert paused.way == Way("session")
    assert code(machine.settle(25 * HOUR_S, 60)) == "session_kwh"
    machine.decide(60, is_cable_connected=False)
    assert machine.settle(is_cable_connected=True).action == "run"
    machine.decide(60, own_energy_kwh=1.0)
    assert machine.settle().reason.code == "session_kwh"
    machine.decide(60, is_in_park=False)
    assert machine.settle(is_in_park=True).action == "run"


def test_a_machine_without_a_car_begins_a_session_every_day() -> None:
    machine = desktop(hour=23, session_kwh_cap=0.5)
    machine.decide()
    paused = machine.decide(60, own_energy_kwh=0.6)
    assert (pause(paused), paused.reason.limit) == (("session_kwh", ("at", 24, 1)), 0.5)
    assert machine.settle(2 * HOUR_S, 60).action == "run"


def test_traffic_has_a_cap_a_day_and_metered_traffic_another() -> None:
    machine = desktop(hour=23, daily_mb=100, metered_daily_mb=10)
    machine.decide()
    assert machine.decide(60, own_traffic_mb=50.0).action == "run"
    assert machine.decide(60, is_metered=True).action == "run"
    paused = machine.decide(60, own_traffic_mb=60.0)
    assert (pause(paused)[0], paused.reason.limit) == ("metered_mb", 10)
    assert machine.settle(is_metered=False).action == "run"
    paused = machine.decide(60, own_traffic_mb=100.0)
    assert (pause(paused), paused.reason.limit) == (("daily_mb", ("at", 24, 0)), 100)
    assert machine.settle(2 * HOUR_S, 60).action == "run"


def test_a_clock_that_is_set_back_over_midnight_gives_no_second_day() -> None:
    machine = car(hour=24, session_kwh_cap=None)
    machine.decide()
    machine.decide(60, own_energy_kwh=0.9)
    machine.utc_ms -= HOUR_MS
    machine.settle(2 * HOUR_S, 60)
    assert machine.energy.used.today_kwh == pytest.approx(0.9)
    machine.utc_ms -= 30 * DAY_MS  # it had been wrong altogether
    machine.decide()
    machine.utc_ms += DAY_MS
    machine.decide()
    assert machine.energy.used.today_kwh == 0


def test_power_is_kept_by_a_share_of_the_processor() -> None:
    decision = bare(max_power_w=25.0, full_power_w=60.0).decide()
    assert (decision.share_pct, decision.reason.code) == (41, "max_power")
    assert (decision.action, decision.reason.limit) == ("throttle", 25)
    assert bare(max_power_w=90.0, full_power_w=60.0).decide().action == "run"


def test_of_several_shares_the_least_holds() -> None:
    machine = bare(
        cpu_share_pct=50, max_power_w=30.0, full_power_w=100.0, windows=(Window(share_pct=40),)
    )
    assert machine.decide().reason.code == "max_power"
    machine.preferences = msgspec.structs.replace(machine.preferences, cpu_share_pct=20)
    decision = machine.decide()
    assert (decision.action, decision.share_pct, code(decision)) == ("throttle", 20, "cpu_share")


# ---- sun and prices --------------------------------------------------------------------------


def test_the_sun_has_to_shine_for_a_while_and_may_hide_for_a_while() -> None:
    machine = bare(hour=10, power_source="solar", dwell_s=0, said={"grid_power_w": -50.0})
    dull = machine.decide()
    assert (pause(dull), dull.reason.value, dull.reason.back) == (("solar", None), 50, 100)
    shining = machine.decide(10, grid_power_w=-150.0)
    assert pause(shining) == ("solar", ("about", 10, 1))
    assert (shining.reason.value, shining.reason.back) == (150, 100)
    assert machine.energy.deadline() == machine.now + 60_000
    assert machine.decide(59).action == "pause"
    assert machine.decide(1).action == "run"
    assert machine.decide(10, grid_power_w=5.0, own_power_w=60.0).action == "run"
    assert machine.decide(10, grid_power_w=10.0).action == "run"
    assert machine.energy.deadline() == machine.now + 120_000  # before the delay: readings
    assert machine.decide(179).action == "run"
    assert machine.decide(1).reason.code == "solar"


def test_what_this_node_draws_counts_as_surplus_and_what_the_house_battery_gives_does_not() -> None:
    machine = bare(power_source="solar", said={"grid_power_w": -20.0, "own_power_w": 60.0})
    assert machine.decide().reason.value == 80
    assert machine.decide(1, home_battery_power_w=50.0).reason.value == 30
    assert machine.decide(1, home_battery_power_w=-500.0).reason.value == 80
    assert machine.decide(1, home_battery_power_w=500.0).reason.value == 0
    assert machine.decide(1, home_battery_power_w=0.0, grid_power_w=45.0).reason.value == 15
    machine.silence("home_battery_power_w")
    assert machine.settle(130).reason.sensors == ("home_battery_power_w",)


def test_a_sun_of_which_nothing_is_heard_shines_no_more() -> None:
    machine = bare(power_source="solar", said={"grid_power_w": -500.0})
    machine.settle()
    machine.silence("grid_power_w")
    assert code(machine.settle(120)) == "stale"
    machine.said["grid_power_w"] = -500.0
    assert machine.decide().reason.code == "solar"
    assert machine.settle().action == "run"


PRICES = Tariff(
    price=(
        Stretch(MONDAY_MS, MONDAY_MS + 2 * HOUR_MS, 0.4),
        Stretch(MONDAY_MS + 2 * HOUR_MS, MONDAY_MS + 4 * HOUR_MS, 0.2),
        Stretch(MONDAY_MS + 6 * HOUR_MS, MONDAY_MS + 7 * HOUR_MS, 0.1),
    ),
    carbon=(
        Stretch(MONDAY_MS, MONDAY_MS + 3 * HOUR_MS, 500.0),
        Stretch(MONDAY_MS + 3 * HOUR_MS, MONDAY_MS + 9 * HOUR_MS, 100.0),
    ),
)


def test_a_tariff_tells_when_power_will_be_cheap() -> None:
    machine = bare(hour=1, power_source="cheap", max_price_per_kwh=0.25)
    machine.tariff = PRICES
    paused = machine.decide()
    assert (pause(paused), values(paused)) == (("price", ("at", 2, 1)), (0.4, 0.25, 0.25))
    assert machine.energy.deadline() == machine.now + HOUR_MS
    machine.decide(HOUR_S)
    assert machine.decide(60).action == "run"


def test_where_a_tariff_has_a_gap_nobody_knows_the_price() -> None:
    machine = bare(hour=3, power_source="cheap", max_price_per_kwh=0.25)
    machine.tariff = PRICES
    assert machine.decide().action == "run"
    gap = machine.decide(HOUR_S)
    assert (gap.action, gap.reason.code, gap.reason.preference) == (
        "pause", "unheard", "max_price_per_kwh",
    )  # fmt: skip
    assert (pause(gap), gap.reason.sensors) == (("unheard", ("at", 6, 1)), ("price_per_kwh",))
    assert machine.decide(4 * HOUR_S).resume_ms is None  # nor what comes after


def test_price_and_carbon_have_to_be_right_at_the_same_time() -> None:
    machine = bare(hour=1, power_source="cheap", max_price_per_kwh=0.25, max_carbon_g_per_kwh=200)
    machine.tariff = PRICES
    assert machine.decide().resume_ms == MONDAY_MS + 3 * HOUR_MS + 60_000
    second = machine.decide(1.5 * HOUR_S)
    assert (pause(second), values(second)) == (("carbon", ("at", 3, 1)), (500, 200, 200))


def test_what_the_house_says_now_counts_more_than_the_tariff() -> None:
    machine = bare(hour=3, power_source="cheap", max_price_per_kwh=0.25)
    machine.tariff = PRICES
    told = machine.decide(price_per_kwh=0.3)
    assert (pause(told), told.reason.value) == (("price", None), 0.3)  # the tariff allows it now
    both = machine.decide(HOUR_S)
    assert (pause(both), values(both)) == (("price", ("about", 6, 1)), (0.3, 0.25, 0.25))
    assert machine.settle(price_per_kwh=-0.05).action == "run"


def test_cheap_limits_nothing_where_no_limit_is_set_and_any_heeds_none() -> None:
    assert bare(power_source="cheap").decide().action == "run"
    assert bare(power_source="any", max_price_per_kwh=0.1).decide(price_per_kwh=9.0).action == "run"


def test_solar_or_cheap_needs_one_of_the_two() -> None:
    machine = bare(power_source="solar-or-cheap", max_price_per_kwh=0.2)
    dear = machine.decide(price_per_kwh=0.5, grid_power_w=10.0)
    assert dear.reason.code == "price"
    assert machine.settle(grid_power_w=-500.0).action == "run"
    assert machine.settle(400, grid_power_w=10.0).reason.code == "price"
    assert machine.settle(price_per_kwh=0.1).action == "run"
    machine.silence("price_per_kwh")
    assert machine.settle(400).reason.code == "solar"


def test_a_tariff_in_disorder_is_refused() -> None:
    late, early = Stretch(10, 20, 1.0), Stretch(5, 11, 1.0)
    for stretches in ((late, early), (early, late), (Stretch(5, 5, 1.0),)):
        with pytest.raises(ValueError, match="in order"):
            Tariff(price=stretches)
    assert Tariff(price=(Stretch(5, 10, 1.0), late)).price[1] == late


# ---- a home machine --------------------------------------------------------------------------


def test_a_machine_waits_until_its_user_has_left() -> None:
    machine = desktop(hour=12, run_if_user_active=False)
    paused = machine.decide(idle_s=30.0)
    assert (pause(paused), paused.reason.back) == (("user_active", None), 180)
    assert machine.settle(idle_s=200.0).action == "run"
    assert machine.decide(1, idle_s=0.0).action == "pause"


def test_other_programs_have_to_take_the_processor_for_a_while() -> None:
    machine = desktop()
    machine.settle()
    assert machine.decide(10, others_cpu_pct=90.0).action == "run"
    assert machine.decide(50, others_cpu_pct=5.0).action == "run"
    machine.decide(10, others_cpu_pct=90.0)
    paused = machine.decide(60)
    assert (pause(paused), values(paused)) == (("others_cpu", None), (90, 25, 25))


# ---- a person's word -------------------------------------------------------------------------


def test_a_person_pauses_and_lets_go_on_at_once() -> None:
    machine = car()
    machine.decide()
    machine.order = Order("pause")
    paused = machine.decide(1)
    assert pause(paused) == ("asked", None)
    assert paused.way == Way("person")
    machine.order = Order()
    assert machine.decide(1).action == "run"


def test_a_pause_for_eight_hours_ends_by_itself() -> None:
    machine = car(hour=1, never_wake_vehicle=False)
    machine.order = Order("pause", machine.utc_ms + 8 * HOUR_MS)
    assert pause(machine.decide()) == ("asked", ("at", 9, 0))
    assert machine.decide(8 * HOUR_S - 1).action == "pause"
    assert machine.decide(1).action == "run"


def test_finish_lets_end_what_runs_begins_nothing_and_then_stops() -> None:
    machine = car()
    machine.units = 2
    machine.decide()
    machine.order = Order("finish")
    finishing = machine.decide(1)
    assert (finishing.action, finishing.takes_units) == ("run", False)
    assert finishing.reason.code == "finishing"
    assert machine.decide(1, cabin_celsius=34.0).share_pct == 25
    machine.units = 0
    stopped = machine.decide(1)
    assert (stopped.action, stopped.reason.code) == ("pause", "finished")
    assert (stopped.resume_ms, stopped.way) == (None, Way("person"))


def test_finish_is_no_leave_to_empty_the_battery_or_to_drive_on() -> None:
    machine = car()
    machine.units = 1
    machine.order = Order("finish")
    machine.decide()
    assert code(machine.decide(1, state_of_charge_pct=50.0)) == "battery"
    assert code(machine.decide(1, is_in_park=False)) == "driving"
    machine.order = Order("pause")
    assert code(machine.decide(1)) == "driving"
    assert code(machine.decide(1, is_in_park=True)) == "asked"


# ---- several reasons -------------------------------------------------------------------------


def test_work_resumes_when_the_last_of_several_reasons_has_ended() -> None:
    machine = car(hour=12, battery_kwh=60.0, windows=(NIGHT,), never_wake_vehicle=False)
    charging = {"state_of_charge_pct": 50.0, "is_charging": True, "charging_power_w": 9_000.0}
    paused = machine.decide(**charging)
    assert pause(paused) == ("battery", ("about", 22, 0))
    assert (paused.reason.value, paused.reason.back) == (50, 65)
    machine.said["is_climate_on"] = True
    paused = machine.decide(1)
    assert pause(paused) == ("battery", ("not before", 22, 0))
    machine.said["is_user_present"] = True
    assert pause(machine.decide(1)) == ("user_present", None)


# ---- leases ----------------------------------------------------------------------------------


def test_what_is_begun_has_to_be_done_before_the_departure() -> None:
    clock = car().clock
    assert open_until(VEHICLE, clock) is None
    assert open_until(VEHICLE, clock, Plan(clock.utc_ms + HOUR_MS)) == clock.utc_ms + HOUR_MS
    passed = clock.utc_ms - 1
    assert open_until(VEHICLE, clock, Plan(passed)) == passed, "it may leave at any moment"
    assert open_until(VEHICLE, clock, Plan(clock.utc_ms - 2 * HOUR_MS)) is None


def test_what_is_begun_has_to_be_done_before_the_hours_end() -> None:
    preferences = Preferences(windows=(NIGHT, Window((0,), 6 * 60, 7 * 60, share_pct=50)))
    at_five = bare(hour=5).clock
    assert open_until(preferences, at_five) == at_five.utc_ms + 2 * HOUR_MS
    soon = Plan(at_five.utc_ms + HOUR_MS)
    assert open_until(preferences, at_five, soon) == soon.departs_ms
    at_noon = bare(hour=12).clock
    assert open_until(preferences, at_noon) == at_noon.utc_ms


def test_a_decision_allows_the_node_to_run_to_wait_or_to_go() -> None:
    run = Decision("run", 100, Reason("free"), True)
    assert permission(run, Millis(7)) == Permission(ends_at=Millis(7))
    finishing = Decision("run", 100, Reason("finishing"), False, sentence="finishing")
    assert permission(finishing, None) == Permission("run", False, None, "finishing")
    cold = Decision("pause", 0, Reason("outside_cold"), False, sentence="paused: it is cold")
    assert permission(cold, Millis(7)) == Permission("pause", False, None, "paused: it is cold")
    for code in ("driving", "not_parked", "user_present"):
        found = permission(Decision("pause", 0, Reason(code), False), None)
        assert found.action == "leave"


# ---- sentences -------------------------------------------------------------------------------


PARKING = ("is_in_park", "is_moving")
BATTERY = Reason("battery", "min_soc_pct", 58.0, 60.0, 65.0)


@pytest.mark.parametrize(
    ("action", "reason", "end", "phrases"),
    [
        ("pause", BATTERY, "about", ("58 %", "resumes at 65 %, about 22:00")),
        ("pause", BATTERY, "not before", ("resumes at 65 %",)),
        ("pause", Reason("window"), "at", ("resumes at 22:00",)),
        ("throttle", Reason("window_share"), "at", ("with 40 %", "until 22:00")),
        ("pause", Reason("range", "", 220, 230, 240), "", ("range 220", "230 km", "at 240")),
        ("pause", Reason("user_active", back=180), "", ("after 3 min",)),
        ("pause", Reason("settling", limit=60), "", ("waiting 1 min",)),
        ("pause", Reason("asked"), Way("person"), ("p2pfleet resume",)),
        ("pause", Reason("session_kwh", limit=0.5), Way("session"), ("0.5 kWh", "plugged in")),
        ("pause", Reason("stale", value=120, sensors=PARKING), "", ("the car for 2 min",)),
        ("pause", Reason("unheard", "only_parked", sensors=PARKING), "", ("is parked", "when p")),
        ("pause", Reason("unheard", sensors=("price_per_kwh",)), "", ("electricity price",)),
        ("pause", Reason("unheard", "reserve_range_km"), "", ("next trip", "Range to keep")),
    ],
)
def test_a_sentence_gives_the_values_and_the_end_of_its_decision(
    action: Action, reason: Reason, end: Way | Sure, phrases: tuple[str, ...]
) -> None:
    decision = Decision(action, 40, reason, False)
    if isinstance(end, Way):
        decision = msgspec.structs.replace(decision, way=end)
    elif end:
        decision = msgspec.structs.replace(decision, resume_ms=MONDAY_MS + 22 * HOUR_MS, sure=end)
    told = sentence(decision, bare().clock)
    assert [phrase for phrase in phrases if phrase not in told] == []


@pytest.mark.parametrize("name", sorted(get_args(Code)))
def test_every_code_has_a_sentence(name: Code) -> None:
    reason = Reason(name, "max_cabin_celsius", 12.5, 250.0, 7.25, ("cabin_celsius",))
    action = "run" if name in ("free", "finishing") else "pause"
    told = sentence(Decision(action, 0, reason, False), bare().clock)
    assert told.startswith(("paused: ", "running: "))
    assert "{" not in told
    assert "?" not in told
    assert sorted(SENTENCES) == sorted(get_args(Code))


def test_every_sensor_can_be_missed_in_words() -> None:
    assert sorted(READINGS) == sorted(KINDS)
    fields = set(Sensors.__struct_fields__)
    assert fields - set(KINDS) == {"car_alive_at", "house_alive_at"}


def test_numbers_and_lengths_of_time_are_told_as_people_say_them() -> None:
    numbers = [58.0, 58.04, 0.254, 1.0, 123.4, -0.0, -0.001, -12.34]
    assert list(map(number, numbers)) == ["58", "58", "0.25", "1", "123", "0", "0", "-12.3"]
    assert list(map(duration, [5, 60, 120, 3 * 3600, 5 * 86400])) == [
        "5 s", "1 min", "2 min", "3 h", "5 days",
    ]  # fmt: skip


def test_times_are_told_by_the_clock_on_the_wall() -> None:
    clock = Clock(Millis(0), MONDAY_MS, 3600)
    assert clock_text(MONDAY_MS + 100 * 60_000, clock) == "02:40"
    assert clock_text(MONDAY_MS + DAY_MS, clock) == "Tuesday 01:00"
    assert clock_text(MONDAY_MS + 9 * DAY_MS, clock) == "in 9 days at 01:00"


# ---- what may be configured ------------------------------------------------------------------


@pytest.mark.parametrize(
    "wrong",
    [
        {"min_soc_pct": 101}, {"min_soc_pct": float("nan")}, {"cpu_share_pct": 0},
        {"min_soc_pct": 60, "resume_soc_pct": 50}, {"resume_soc_pct": 50},
        {"solar_enable_w": 10, "solar_disable_w": 20}, {"max_power_w": 10},
        {"max_power_w": 1, "full_power_w": 500}, {"dwell_s": -1}, {"daily_kwh_cap": 0},
        {"stale_after_s": float("inf")},
    ],
)  # fmt: skip
def test_preferences_that_cannot_be_are_refused(wrong: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match="must be"):
        Preferences(**wrong)


@pytest.mark.parametrize("wrong", [((), 0, 60), ((7,), 0, 60), ((0,), 1440, 60), ((0,), 0, 1441)])
def test_windows_that_cannot_be_are_refused(wrong: tuple[Any, ...]) -> None:
    with pytest.raises(ValueError, match="window"):
        Window(*wrong)


def test_a_window_without_a_share_is_refused() -> None:
    with pytest.raises(ValueError, match="share"):
        Window(share_pct=0)


def test_the_defaults_are_those_that_owners_were_told() -> None:
    assert (VEHICLE.min_soc_pct, VEHICLE.resume_soc_pct, VEHICLE.reserve_range_km) == (60, 65, 80)
    assert (VEHICLE.daily_kwh_cap, VEHICLE.session_kwh_cap, VEHICLE.stale_after_s) == (1, 0.5, 120)
    assert not VEHICLE.pause_on_sentry
    assert not VEHICLE.share_location
    assert not HOME.run_on_battery
    assert HOME.run_if_user_active
    assert (HOME.idle_before_running_s, HOME.max_others_cpu_pct) == (180, 25)


def _as_told(value: object) -> str:
    """How the table for owners writes a default."""
    if value is None or value is False or value == ():
        return "-"
    if value is True:
        return "on"
    return number(value) if isinstance(value, int | float) else str(value)


def test_owners_are_told_of_every_preference_its_defaults_and_of_every_reason() -> None:
    text = (Path(__file__).parents[4] / "docs/volunteering/policy.md").read_text("utf-8")
    table = text.partition("## Preferences")[2].partition("##")[0]
    told: dict[str, tuple[str, str]] = {}
    for line in table.splitlines():
        if not line.startswith("| `"):
            continue
        names, vehicle, home = [cell.strip() for cell in line.split("|")[1:4]]
        every = [name.strip("` ") for name in names.split(",")]
        cars = vehicle.split(", ") if vehicle != "-" else ["-"] * len(every)
        homes = cars if home == "same" else home.split(", ")
        homes = homes if home != "-" else ["-"] * len(every)
        told |= dict(zip(every, zip(cars, homes, strict=True), strict=True))
    # Where off is what limits, the table says so.
    told = {name: (a.replace("off", "-"), b.replace("off", "-")) for name, (a, b) in told.items()}
    assert told == {
        name: (_as_told(getattr(VEHICLE, name)), _as_told(getattr(HOME, name)))
        for name in Preferences.__struct_fields__
    }
    reasons = text.partition("## Reasons for a pause")[2].partition("##")[0]
    assert [name for name in get_args(Code) if f"`{name}`" not in reasons] == []


def test_only_what_comes_and_goes_has_to_last_and_only_what_the_clock_ends_needs_no_quiet() -> None:
    assert {"price", "carbon", "solar", "others_cpu", "climate", "sentry"} == SOFT
    assert {"asked", "finished", "window", "daily_kwh", "daily_mb"} == TIMED


# ---- what is kept ----------------------------------------------------------------------------


def test_all_that_is_remembered_can_be_written_down_in_the_middle_of_it() -> None:
    machine = car(hour=5, power_source="solar", battery_kwh=60.0)
    machine.settle(grid_power_w=-500.0)
    machine.decide(1, cabin_celsius=36.0, state_of_charge_pct=50.0, own_energy_kwh=0.2)
    machine.decide(1, cabin_celsius=33.0, state_of_charge_pct=70.0, grid_power_w=900.0)
    for encode, decode in (
        (msgspec.json.encode, msgspec.json.decode),
        (msgspec.msgpack.encode, msgspec.msgpack.decode),
    ):
        read = decode(encode(machine.energy), type=Energy)
        assert read == machine.energy
        sensors = decode(encode(machine.sensors), type=Sensors)
        preferences = decode(encode(machine.preferences), type=Preferences)
        again = read.decide(sensors, preferences, machine.clock)
        assert decode(encode(again), type=Decision) == again
        copied = decode(encode(machine.energy), type=Energy)
        assert again == copied.decide(machine.sensors, machine.preferences, machine.clock)


def test_it_asks_to_be_asked_again_when_what_it_heard_grows_stale() -> None:
    machine = bare(max_cpu_celsius=80.0)
    assert machine.energy.deadline() is None
    machine.decide(cpu_celsius=20.0)
    assert machine.energy.deadline() == machine.now + 120_000
    machine.silence("cpu_celsius")
    machine.decide(60)
    assert machine.energy.deadline() == machine.now + 60_000
    assert machine.decide(60).reason.code == "stale"


def test_an_order_for_more_than_a_week_is_told_in_days() -> None:
    now_ms = 1_767_571_200_000
    decision = Energy().decide(
        Sensors(),
        Preferences(),
        Clock(Millis(0), now_ms),
        order=Order("pause", now_ms + 9 * DAY_MS),
    )
    assert (code(decision), decision.resume_ms) == ("asked", now_ms + 9 * DAY_MS)
    assert "resumes in 9 days" in decision.sentence
