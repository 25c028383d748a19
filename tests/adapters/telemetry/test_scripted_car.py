"""A testnet's car: its day, its orders, and what the default vehicle policy makes of it."""

import itertools
import time
from types import SimpleNamespace

import msgspec
import pytest
import trio
from trio.testing import MockClock

from p2pfleet.adapters.telemetry import scripted_car
from p2pfleet.adapters.telemetry.car_script import Script, first_departure, place_at
from p2pfleet.adapters.telemetry.scripted_car import FastClock, ScriptedCar, ScriptedSource
from p2pfleet.config.node_file import load_config
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.energy import VEHICLE, Kept
from p2pfleet.local import cars
from p2pfleet.node.telemetry_setup import OwnUse, read_sources
from p2pfleet.runtime.power.controller import PowerController

DAWN_S = 1_800_000_000.0


def at(hour, minute=0):
    """Return the real time at which the car's clock shows this; hours go on past 24."""
    return DAWN_S + ((hour - 6) * 60 + minute) / 10


def test_a_day_has_two_drives_and_repeats():
    script = Script(first_departure(0), DAWN_S)
    times = (6, 0), (6, 59), (7, 1), (7, 36), (15, 24), (15, 26), (16, 1), (30, 59), (31, 1)
    assert [place_at(script, at(*one)) for one in times] == [
        "parked", "parked", "driving", "away", "away", "driving", "parked", "parked", "driving",
    ]  # fmt: skip


def test_cars_start_parked_and_leave_at_different_hours():
    hours = [first_departure(index) for index in range(69)]
    assert len(set(hours)) == 69
    assert {place_at(Script(one), at(12)) for one in hours} == {"parked"}, "before the day begins"


def test_an_order_holds_until_the_next_departure_or_return():
    day = Script(first_departure(0), DAWN_S)
    called_home = msgspec.structs.replace(day, order="parked", ordered_s=at(9))
    assert [place_at(called_home, at(hour)) for hour in (10, 17, 34)] == ["parked"] * 2 + ["away"]
    sent_off = msgspec.structs.replace(day, order="driving", ordered_s=at(20))
    assert [place_at(sent_off, at(hour)) for hour in (21, 34, 41)] == ["driving", "away", "parked"]
    assert place_at(Script(order="driving", ordered_s=at(6)), at(1000)) == "driving"


def test_a_damaged_script_is_explained(tmp_path):
    (tmp_path / "car.json").write_text('{"order": "flying"}')
    with pytest.raises(P2pfleetError, match=r"car\.json cannot be read"):
        ScriptedCar(ScriptedSource(file=str(tmp_path / "car.json")))


def test_readings_do_not_go_stale_while_the_node_gets_no_core():
    async def main():
        clock = FastClock(600)
        await trio.sleep(5)
        assert clock.monotonic_ms() < VEHICLE.stale_after_s * 1000
        clock.report(None)
        assert clock.monotonic_ms() == 3_000_000

    trio.run(main, clock=MockClock(autojump_threshold=0))


def test_a_car_has_the_default_rules_of_the_vehicle_profile(tmp_path):
    cars.set_up_car(tmp_path, None)
    (tmp_path / "network.toml").write_text('name = "t"\n[parameters]\ntestnet = true\n')
    config = load_config(None, data_dir=tmp_path, read_sections=read_sources)
    assert config.energy == VEHICLE
    assert [source.file for source in config.sources] == [str(tmp_path / "car.json")]


@pytest.mark.parametrize("day", [None, 0])
def test_work_stops_within_a_second_and_before_the_link_goes(tmp_path, monkeypatch, day):
    """The clock is simulated, so the limit is exact."""
    now = SimpleNamespace(time=lambda: DAWN_S + trio.current_time(), time_ns=time.time_ns)
    monkeypatch.setattr(scripted_car, "time", now)
    monkeypatch.setattr(cars, "time", now)
    cars.set_up_car(tmp_path, day)
    happened = []

    async def tell(event):
        happened.append(event.permission.action)

    async def set_link(up):
        happened.append("link up" if up else "link down")

    async def within(seconds, move):
        happened.clear()
        move()
        await trio.sleep(seconds)
        return [one for one, _ in itertools.groupby(happened)]

    async def main():
        car = ScriptedCar(ScriptedSource(file=str(tmp_path / "car.json")))
        meter = SimpleNamespace(own_power_w=5.0, own_energy_kwh=0.0)
        controller = PowerController(
            VEHICLE, [car, OwnUse(meter, lambda: 0, car.rate)], car.clock, rate=car.rate,
            node_clock=car.clock, tell=tell, units=lambda: 0,
            actuator=SimpleNamespace(act=lambda _: None, set_share=lambda _: None),
            store=SimpleNamespace(load=Kept, save=lambda _: None),
        )  # fmt: skip
        async with trio.open_nursery() as nursery:
            await nursery.start(controller.run)
            nursery.start_soon(car.switch_link, set_link)
            assert (await within(0.3, lambda: None))[-1] == "run"
            if day is None:
                gone = await within(1, lambda: cars.send_car(tmp_path, "driving"))
            else:
                gone = await within(7, lambda: cars.begin_day(tmp_path, now.time()))
            assert gone == ["leave", "link down"]
            assert "run" not in await within(100 if day is None else 40, lambda: None)
            assert controller.readings()["state_of_charge_pct"]["value"] == (
                66 if day is None else 73
            )
            back = await within(2, lambda: cars.send_car(tmp_path, "parked"))
            assert ("link up" in back, back[-1] in ("run", "link up")) == (True, True)
            assert controller.decision.action == "run"
            nursery.cancel_scope.cancel()

    trio.run(main, clock=MockClock(autojump_threshold=0.001))
