"""Energy and money as rules: whose is what was drawn, and what it cost."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from p2pfleet.core.model.energy import Flag, Reading, Sensors, Stretch, Tariff
from p2pfleet.core.model.ids import JobId, Millis
from p2pfleet.core.model.metering import (
    GUESSED_CPU_W,
    UNKNOWN,
    Amount,
    Circumstances,
    Entry,
    Interval,
    MeterConfig,
)
from p2pfleet.core.rules.energy import metering as rules
from p2pfleet.core.state.energy.metering import ENDED_MAX, Accounts, circumstances

JOB = JobId(b"\1" * 32)
PLAIN = MeterConfig()
NOW = Millis(10_000)


def interval(
    own_s: float = 5.0, busy_s: float = 5.0, joules: float | None = None, **changes: Any
) -> Interval:
    method = "calibrated" if joules is None else "rapl"
    drawn = None if joules is None else round(joules * 1e6)
    plain = Interval(
        method=method, span_s=5.0, machine_uj=drawn, own_cpu_s=own_s, busy_cpu_s=busy_s, threads=2
    )
    return msgspec.structs.replace(plain, **changes)


def joules(entries: list[Entry]) -> dict[object, float]:
    return {
        entry.kind if entry.unit is None else entry.unit: entry.amount.energy_uj / 1e6
        for entry in entries
    }


# ---- rules ---------------------------------------------------------------------------------------


def test_a_counter_that_wrapped_rose_by_what_it_did_on_both_sides_of_the_end() -> None:
    assert rules.rise(100, 250, 1000) == 150
    assert rules.rise(900, 50, 1000) == 150


def test_a_counter_that_fell_without_a_known_end_tells_nothing() -> None:
    assert rules.rise(900, 50, None) is None
    assert rules.rise(2000, 50, 1000) is None


def test_of_what_was_measured_the_nodes_part_is_that_of_the_busy_processor() -> None:
    assert rules.own_uj(interval(1.0, 4.0, joules=80.0), PLAIN) == 20_000_000


def test_idle_watts_are_taken_off_only_where_the_whole_machine_is_measured() -> None:
    told = MeterConfig(idle_w=10.0, full_w=30.0)
    assert rules.own_uj(interval(1.0, 4.0, joules=80.0, method="meter"), told) == 7_500_000
    assert rules.own_uj(interval(1.0, 4.0, joules=80.0, method="battery"), told) == 7_500_000
    assert rules.own_uj(interval(1.0, 4.0, joules=80.0), told) == 20_000_000
    assert rules.own_uj(interval(1.0, 4.0, joules=20.0, method="meter"), told) == 0


def test_a_node_that_seems_busier_than_the_machine_gets_no_more_than_was_drawn() -> None:
    assert rules.own_uj(interval(6.0, 5.0, joules=80.0), PLAIN) == 80_000_000


def test_nothing_computed_is_nothing_used() -> None:
    assert rules.own_uj(interval(0.0, 0.0, joules=80.0), PLAIN) == 0
    assert rules.own_uj(interval(0.0, 3.0), PLAIN) == 0


def test_without_a_meter_seconds_of_the_processor_are_priced_in_watts() -> None:
    assert rules.own_uj(interval(3.0), PLAIN) == round(3 * GUESSED_CPU_W * 1e6)
    assert rules.own_uj(interval(3.0), MeterConfig(idle_w=10.0, full_w=30.0)) == 30_000_000


def test_the_wear_of_a_pack_is_its_price_over_what_it_can_give() -> None:
    pack = MeterConfig(pack_price=9000.0, pack_kwh=60.0, cycle_life=1500.0)
    assert rules.wear(2 * 3_600_000_000_000, pack) == pytest.approx(2 * 9000 / (1500 * 60))
    assert rules.wear(1, PLAIN) is None


def test_the_sun_covers_at_most_all_of_it() -> None:
    assert rules.solar_share(None, 40.0) is None
    assert rules.solar_share(10.0, 40.0) == 0.25
    assert rules.solar_share(400.0, 40.0) == 1.0
    assert rules.solar_share(-5.0, 40.0) == 0.0


def test_what_is_not_known_costs_nothing_known() -> None:
    amount = rules.priced(1000, UNKNOWN, None, None)
    assert (amount.energy_uj, amount.priced_uj, amount.graded_uj) == (1000, 0, 0)
    assert (amount.sunlit_uj, amount.sourced_uj) == (0, 0)


def test_what_is_known_is_priced_at_the_time() -> None:
    around = Circumstances(price_per_kwh=0.5, carbon_g_per_kwh=200.0)
    amount = rules.priced(1_800_000_000_000, around, 0.25, True)
    assert (amount.cost, amount.carbon_g) == (0.25, 100.0)
    assert amount.solar_uj == 450_000_000_000
    assert amount.battery_uj == amount.sourced_uj == amount.energy_uj


def test_the_owners_word_on_the_battery_is_above_the_sensors() -> None:
    sensed = Circumstances(on_battery=False)
    seen = interval(on_battery=True)
    assert rules.from_battery(PLAIN, seen, UNKNOWN) is True
    assert rules.from_battery(PLAIN, seen, sensed) is False
    assert rules.from_battery(MeterConfig(battery_feeds="always"), seen, sensed) is True
    assert rules.from_battery(MeterConfig(battery_feeds="never"), seen, UNKNOWN) is False
    assert rules.from_battery(PLAIN, interval(), UNKNOWN) is None


@pytest.mark.parametrize(
    "wrong",
    [
        {"idle_w": 5.0},
        {"full_w": 5.0},
        {"idle_w": 30.0, "full_w": 30.0},
        {"pack_price": 100.0},
        {"pack_kwh": 50.0},
        {"awake_w": -1.0},
        {"awake_w": float("nan")},
        {"tick_s": 0.0},
        {"idle_w": 1.0, "full_w": float("inf")},
    ],
)
def test_a_configuration_that_makes_no_sense_is_refused(wrong: dict[str, float]) -> None:
    with pytest.raises(ValueError, match=r"together|more than|bounds"):
        MeterConfig(**wrong)  # type: ignore[arg-type]
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert(wrong, MeterConfig)


# ---- the accounts --------------------------------------------------------------------------------


def test_units_that_ran_at_the_same_time_are_billed_by_their_processor_time() -> None:
    accounts = Accounts()
    first, second = (accounts.began(JOB, unit, Millis(5_000)) for unit in (1, 2))
    accounts.ended(first, 1_000_000, NOW)
    accounts.ended(second, 3_000_000, NOW)

    entries = accounts.settle(interval(5.0, 5.0, joules=50.0), UNKNOWN, PLAIN, NOW)

    assert joules(entries) == {1: 10.0, 2: 30.0, "node": 10.0}
    assert [entry.amount.units for entry in entries] == [1, 1, 0]
    assert not accounts.busy


def test_a_running_unit_is_billed_for_each_of_its_threads() -> None:
    accounts = Accounts()
    accounts.began(JOB, 7, Millis(9_000), threads=4)

    entries = accounts.settle(interval(5.0, 5.0, joules=50.0), UNKNOWN, PLAIN, NOW)

    assert joules(entries) == {7: 40.0, "node": 10.0}


def test_a_unit_that_still_runs_is_billed_for_as_long_as_it_ran_and_pays_the_rest_at_its_end() -> (
    None
):
    accounts = Accounts()
    run = accounts.began(JOB, 7, Millis(5_000))

    early = accounts.settle(interval(5.0, 5.0, joules=50.0), UNKNOWN, PLAIN, NOW)
    accounts.ended(run, 6_000_000, Millis(11_000))
    late = accounts.settle(interval(4.0, 4.0, joules=40.0), UNKNOWN, PLAIN, Millis(15_000))

    assert joules(early) == {7: 50.0}
    assert early[0].amount.units == 0
    assert joules(late) == {7: 10.0, "node": 30.0}
    assert late[0].amount.units == 1
    assert early[0].amount.cpu_us + late[0].amount.cpu_us == 6_000_000


def test_a_unit_that_is_frozen_is_billed_nothing() -> None:
    accounts = Accounts()
    run = accounts.began(JOB, 7, Millis(5_000))

    assert accounts.settle(interval(0.0, 3.0, joules=50.0), UNKNOWN, PLAIN, NOW) == []

    accounts.ended(run, 40_000, Millis(11_000))
    thawed = accounts.settle(interval(0.04, 0.04, joules=1.0), UNKNOWN, PLAIN, Millis(15_000))
    assert joules(thawed) == {7: 1.0}


def test_a_unit_that_failed_is_billed_and_counts_as_none() -> None:
    accounts = Accounts()
    accounts.ended(accounts.began(JOB, 7, Millis(5_000)), None, NOW)

    entries = accounts.settle(interval(5.0), UNKNOWN, PLAIN, NOW)

    assert entries[0].amount.units == 0
    assert entries[0].amount.energy_uj > 0


def test_a_unit_that_used_nothing_that_can_be_measured_is_counted_all_the_same() -> None:
    accounts = Accounts()
    accounts.ended(accounts.began(JOB, 7, Millis(5_000)), 0, NOW)

    (entry,) = accounts.settle(interval(0.0, 0.0), UNKNOWN, PLAIN, NOW)

    assert (entry.amount.units, entry.amount.energy_uj, entry.unit) == (1, 0, 7)


def test_a_unit_of_less_than_a_millisecond_is_billed_as_well() -> None:
    accounts = Accounts()
    accounts.ended(accounts.began(JOB, 7, Millis(5_000)), 400, NOW)

    entries = accounts.settle(interval(0.01, 0.01, joules=0.1), UNKNOWN, PLAIN, NOW)

    assert joules(entries) == {7: 0.004, "node": 0.096}


def test_a_unit_that_is_begun_anew_before_its_first_run_ended_is_counted_once() -> None:
    accounts = Accounts()
    withdrawn = accounts.began(JOB, 7, Millis(5_000))
    again = accounts.began(JOB, 7, Millis(6_000))
    accounts.ended(withdrawn, None, Millis(7_000))
    accounts.ended(again, 500_000, NOW)

    entries = accounts.settle(interval(5.0), UNKNOWN, PLAIN, NOW)

    assert sum(entry.amount.units for entry in entries) == 1


def test_a_car_that_is_kept_awake_is_an_estimate_of_its_own() -> None:
    config = MeterConfig(awake_w=250.0)
    awake = Circumstances(keeps_awake=True)

    entries = Accounts().settle(interval(1.0, 1.0, joules=10.0), awake, config, NOW)

    assert joules(entries) == {"node": 10.0, "awake": 1250.0}
    assert [entry.method for entry in entries] == ["rapl", "configured"]
    asleep = Accounts().settle(interval(1.0, 1.0, joules=10.0), UNKNOWN, config, NOW)
    assert joules(asleep) == {"node": 10.0}


def test_what_keeps_a_car_awake_takes_its_part_of_the_sun() -> None:
    around = Circumstances(keeps_awake=True, surplus_w=126.0)

    entries = Accounts().settle(
        interval(1.0, 1.0, joules=10.0), around, MeterConfig(awake_w=250.0), NOW
    )

    for entry in entries:
        assert entry.amount.solar_uj == pytest.approx(entry.amount.energy_uj / 2)


def test_it_wants_to_settle_before_too_many_units_wait() -> None:
    accounts = Accounts()
    for unit in range(ENDED_MAX):
        assert not accounts.full
        accounts.ended(accounts.began(JOB, unit, NOW), 1, NOW)
    assert accounts.full


def test_amounts_add_up_field_by_field() -> None:
    one = Amount(energy_uj=1, units=2, cost=0.5)
    assert one + one == Amount(energy_uj=2, units=4, cost=1.0)


# ---- how things stand ----------------------------------------------------------------------------

TARIFF = Tariff(
    price=(Stretch(0, 100, 0.3), Stretch(100, 200, 0.1)), carbon=(Stretch(100, 200, 90.0),)
)


def test_what_the_house_says_now_is_above_the_tariff() -> None:
    sensors = Sensors(
        price_per_kwh=Reading(0.2, NOW),
        grid_power_w=Reading(-500.0, NOW),
        is_on_battery=Flag(True, NOW),
    )
    around = circumstances(sensors, TARIFF, NOW, 150, stale_ms=1000, keeps_awake=True)
    assert around == Circumstances(
        price_per_kwh=0.2,
        carbon_g_per_kwh=90.0,
        surplus_w=500.0,
        on_battery=True,
        keeps_awake=True,
    )


def test_what_is_stale_and_what_lies_outside_the_tariff_is_not_known() -> None:
    old = Sensors(price_per_kwh=Reading(0.2, Millis(0)))
    assert circumstances(old, TARIFF, NOW, 50, stale_ms=1000).price_per_kwh == 0.3
    assert circumstances(old, TARIFF, NOW, 500, stale_ms=1000) == UNKNOWN
