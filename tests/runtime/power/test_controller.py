"""The controller between sources and node, on a clock that jumps."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing

from p2pfleet.adapters.store import PolicyStateFile
from p2pfleet.core.effects import SetPaused
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.energy import Departure, Plan, Preferences, Stretch, Tariff, Window
from p2pfleet.core.model.permission import Permission
from p2pfleet.ports.telemetry import Listener, SourceState
from p2pfleet.runtime.power.controller import PowerController
from tests.jumping_clock import timeless
from tests.support.runtime.power import MONDAY_MS, Node

HOUR_MS = 3_600_000
PARKED = Preferences(only_parked=True, pause_on_drive=True, dwell_s=5, stale_after_s=120)


@pytest.fixture(autouse=True)
def in_utc(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TZ", "UTC")
    time.tzset()


class MockedClock:
    """The port ``Clock`` on trio's."""

    def monotonic_ms(self) -> int:
        return round(trio.current_time() * 1000)

    def wall_ms(self) -> int:
        return MONDAY_MS + self.monotonic_ms()


class Source:
    """A source that says what the test wants it to."""

    def __init__(self, fails: bool = False) -> None:
        self.listener: Listener | None = None
        self.fails = fails

    async def run(self, listener: Listener) -> None:
        self.listener = listener
        if self.fails:
            raise RuntimeError("nobody thought of this")
        await trio.sleep_forever()

    @property
    def state(self) -> SourceState:
        return SourceState("test", connected=True)

    @property
    def ear(self) -> Listener:
        assert self.listener is not None
        return self.listener


@asynccontextmanager
async def controller_of(
    node: Node, preferences: Preferences, folder: Path, *sources: Source, **how: Any
) -> AsyncIterator[PowerController]:
    """A controller that runs."""
    controller = PowerController(
        preferences,
        sources,
        MockedClock(),
        actuator=node,
        tell=node.tell,
        units=lambda: node.units,
        store=PolicyStateFile(folder),
        **how,
    )
    await controller.load()
    async with trio.open_nursery() as nursery:
        await nursery.start(controller.run)
        await trio.testing.wait_all_tasks_blocked()
        yield controller
        nursery.cancel_scope.cancel()


def parks(source: Source) -> None:
    source.ear.say("is_in_park", True)
    source.ear.say("is_moving", False)


@timeless
async def test_who_prefers_nothing_and_says_nothing_computes(tmp_path: Path) -> None:
    node = Node()
    async with controller_of(node, Preferences(), tmp_path) as controller:
        await trio.sleep(3 * 3600)
        assert controller.decision.action == "run"
        assert node.told == []
    assert os.listdir(tmp_path) == [], "nothing is written where nothing has to be kept"


@timeless
async def test_drive_off_ends_children_before_anybody_else_hears_of_it(tmp_path: Path) -> None:
    node, car = Node(), Source()
    async with controller_of(node, PARKED, tmp_path, car):
        assert node.permission.action == "pause", "nothing is known of the car yet"
        parks(car)
        await trio.sleep(6)
        assert node.permission == Permission()
        node.told.clear()
        car.ear.say("is_in_park", False)
        await trio.testing.wait_all_tasks_blocked()
        assert node.told[0] == SetPaused(True, kill=True)
        assert node.permission.action == "leave"
        assert node.permission.reason == "paused: the car is being driven"


@timeless
async def test_the_last_decisions_are_remembered_each_once_with_its_time(tmp_path: Path) -> None:
    source = Source()
    async with controller_of(Node(), PARKED, tmp_path, source) as controller:
        for parked in (True, True, False, False, True):
            await trio.sleep(10)
            source.ear.say("is_in_park", parked)
        await trio.sleep(10)
        told = [
            ((turn.utc_ms - MONDAY_MS) // 1000, turn.action, turn.code)
            for turn in controller.recent
        ]
    assert told == [
        (0, "pause", "unheard"), (10, "pause", "settling"), (15, "run", "free"),
        (30, "pause", "driving"), (50, "pause", "settling"), (55, "run", "free"),
    ]  # fmt: skip


@timeless
async def test_a_source_that_lives_does_not_vouch_for_what_a_lost_one_had_said(
    tmp_path: Path,
) -> None:
    node, car, thermometer = Node(), Source(), Source()
    async with controller_of(node, PARKED, tmp_path, car, thermometer):
        parks(car)
        for _ in range(20):
            thermometer.ear.say("cabin_celsius", 20.0)
            thermometer.ear.alive("car")
            car.ear.alive("car")
            await trio.sleep(10)
        assert node.permission.action == "run", "the car has not moved, and says that it lives"
        for _ in range(13):
            thermometer.ear.alive("car")
            await trio.sleep(10)
        assert node.permission.action == "pause", "it may have driven off since"


@timeless
async def test_a_source_that_falls_silent_pauses_the_node_once_its_word_is_stale(
    tmp_path: Path,
) -> None:
    node, car = Node(), Source()
    async with controller_of(node, PARKED, tmp_path, car):
        parks(car)
        await trio.sleep(119)
        assert node.permission.action == "run"
        await trio.sleep(2)
        assert node.permission.action == "pause"
        assert "no data on the car" in node.permission.reason
        car.ear.alive("car")
        await trio.sleep(6)
        assert node.permission.action == "run", "what it had said still holds"


@timeless
async def test_what_a_broker_had_kept_counts_only_after_a_sign_of_life(tmp_path: Path) -> None:
    node, car = Node(), Source()
    async with controller_of(node, PARKED, tmp_path, car):
        car.ear.say("is_in_park", True, fresh=False)
        car.ear.say("is_moving", False, fresh=False)
        await trio.sleep(10)
        assert node.permission.action == "pause"
        car.ear.alive("car")
        await trio.sleep(6)
        assert node.permission.action == "run"
        car.ear.say("is_in_park", False, fresh=False)  # after it was connected anew
        await trio.testing.wait_all_tasks_blocked()
        assert node.permission.action == "leave"


@timeless
async def test_a_source_that_breaks_is_a_silent_one_until_it_is_begun_anew(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    node, car = Node(), Source(fails=True)
    with caplog.at_level(logging.ERROR):
        async with controller_of(node, PARKED, tmp_path, car):
            await trio.sleep(1)
            assert node.permission.action == "pause"
            car.fails = False
            await trio.sleep(60)
            parks(car)
            await trio.sleep(6)
            assert node.permission.action == "run"
    assert "unexpected error" in caplog.text


@timeless
async def test_an_order_is_obeyed_durable_and_outlives_the_node(tmp_path: Path) -> None:
    node = Node()
    async with controller_of(node, Preferences(), tmp_path) as controller:
        decided = await controller.take_order("pause")
        assert decided.action == "pause"
        assert node.told[:1] == [SetPaused(True)]
    again = Node()
    async with controller_of(again, Preferences(), tmp_path) as controller:
        assert again.permission.action == "pause"
        assert (await controller.take_order("auto")).action == "run"
        assert again.permission == Permission()


@timeless
async def test_a_pause_for_two_hours_ends_after_two_hours(tmp_path: Path) -> None:
    node = Node()
    async with controller_of(node, Preferences(), tmp_path) as controller:
        decided = await controller.take_order("pause", 2 * HOUR_MS)
        assert decided.resume_ms == MONDAY_MS + controller.now() + 2 * HOUR_MS
        await trio.sleep(7199)
        assert node.permission.action == "pause"
        await trio.sleep(2)
        assert node.permission == Permission()


@timeless
async def test_who_finishes_goes_on_until_the_last_unit_is_done(tmp_path: Path) -> None:
    node = Node()
    node.units = 2
    async with controller_of(node, Preferences(), tmp_path) as controller:
        await controller.take_order("finish")
        assert (node.permission.action, node.permission.takes_units) == ("run", False)
        await trio.sleep(60)
        assert node.permission.action == "run"
        node.units = 0
        await trio.sleep(1)
        assert node.permission.action == "pause"
        assert "finished" in controller.decision.reason.code


@timeless
async def test_what_is_begun_has_to_be_done_before_the_next_departure(tmp_path: Path) -> None:
    node, car = Node(), Source()
    at_seven = Departure(7 * 60, days=(0,), trip_km=10)
    async with controller_of(
        node, Preferences(), tmp_path, car, departures=[at_seven]
    ) as controller:
        assert node.permission.ends_at is not None
        here = MONDAY_MS + controller.now()
        assert node.permission.ends_at == pytest.approx(
            controller.now() + MONDAY_MS + 7 * HOUR_MS - here, abs=5
        )
        car.ear.plan(Plan(MONDAY_MS + HOUR_MS))
        await trio.testing.wait_all_tasks_blocked()
        assert node.permission.ends_at == pytest.approx(HOUR_MS, abs=5), "the earlier one"


@timeless
async def test_the_first_source_that_tells_prices_is_believed(tmp_path: Path) -> None:
    node, one, other = Node(), Source(), Source()
    cheap = Preferences(power_source="cheap", max_price_per_kwh=0.2, dwell_s=0)
    day = MONDAY_MS - HOUR_MS, MONDAY_MS + 72 * HOUR_MS
    async with controller_of(node, cheap, tmp_path, one, other):
        assert node.permission.action == "pause"
        other.ear.tariff(Tariff(price=(Stretch(*day, 0.1),)))
        await trio.sleep(0.1)
        assert node.permission.action == "run"
        one.ear.tariff(Tariff(price=(Stretch(*day, 0.3),)))
        await trio.sleep(0.1)
        assert node.permission.action == "pause"


@timeless
async def test_a_share_is_handed_on(tmp_path: Path) -> None:
    node = Node()
    async with controller_of(node, Preferences(cpu_share_pct=40), tmp_path):
        assert 40 in node.told
        assert node.permission.action == "run"


def test_a_damaged_file_says_what_to_do(tmp_path: Path) -> None:
    (tmp_path / "energy.json").write_text("{")
    with pytest.raises(P2pfleetError, match="cannot be read") as refused:
        PolicyStateFile(tmp_path).load()
    assert "Remove it" in refused.value.advice


@timeless
async def test_a_change_of_time_zone_moves_the_windows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    morning = Preferences(windows=(Window(start_minute=8 * 60, end_minute=12 * 60),))
    async with controller_of(Node(), morning, tmp_path) as controller:
        assert controller.decision.reason.code == "window"
        monkeypatch.setenv("TZ", "JST-9")
        await trio.sleep(31)
        assert controller.decision.action == "run"
    monkeypatch.undo()
    time.tzset()


@timeless
async def test_of_two_values_in_one_millisecond_a_source_means_the_later(tmp_path: Path) -> None:
    car, other = Source(), Source()
    async with controller_of(Node(), PARKED, tmp_path, car, other) as controller:
        car.ear.say("is_in_park", False)
        car.ear.say("is_in_park", True)
        assert controller.sensors.is_in_park.value is True
        other.ear.say("is_in_park", False)
        assert controller.sensors.is_in_park.value is False


@timeless
async def test_each_source_shows_its_values_their_age_and_their_use(tmp_path: Path) -> None:
    car, charger = Source(), Source()
    wants = Preferences(only_plugged=True, min_soc_pct=60, max_cabin_celsius=35, reserve_range_km=9)
    async with controller_of(Node(), wants, tmp_path, car, charger) as controller:
        charger.ear.say("range_km", 200.0)
        await trio.sleep(100)
        charger.ear.say("state_of_charge_pct", 70.0)
        charger.ear.say("is_charging", True, fresh=False)
        charger.ear.tariff(Tariff((Stretch(MONDAY_MS, MONDAY_MS + HOUR_MS, 0.25),)))
        await trio.sleep(20)
        for name, value in (
            ("is_cable_connected", True), ("state_of_charge_pct", 50.0), ("cabin_celsius", None),
            ("is_sentry_on", True),
        ):  # fmt: skip
            car.ear.say(name, value)
        await trio.sleep(5)
        assert [
            [(one.sensor, one.value, one.age_s, one.use) for one in state.values]
            for state in controller.sources
        ] == [
            [
                ("cabin_celsius", None, 5, "unknown"),
                ("is_cable_connected", True, 5, "ok"),
                ("is_sentry_on", True, 5, "unused"),
                ("state_of_charge_pct", 50, 5, "battery"),
            ],
            [
                ("is_charging", True, None, "unconfirmed"),
                ("range_km", 200, 125, "stale"),
                ("state_of_charge_pct", 70, 25, "overridden"),
                ("price_per_kwh", 0.25, None, "unused"),
            ],
        ]
        assert [(one["preference"], one["code"]) for one in controller.limits()] == [
            ("min_soc_pct", "battery"),
            ("reserve_range_km", "stale"),
            ("max_cabin_celsius", "unheard"),
        ]


@timeless
async def test_listed_programs_are_looked_for_only_while_there_is_a_list(tmp_path: Path) -> None:
    node, runs, looks = Node(), ["blender"], list[object]()

    def running(listed: Sequence[str]) -> list[str]:
        looks.append(listed)
        return [name for name in listed if name in runs]

    controller = PowerController(
        Preferences(pause_for_programs=("vlc", "blender")), [], MockedClock(), actuator=node,
        tell=node.tell, units=lambda: 0, store=PolicyStateFile(tmp_path), running=running,
    )  # fmt: skip
    async with trio.open_nursery() as nursery:
        await nursery.start(controller.run)
        assert node.told[0] == SetPaused(True, kill=True)
        assert '"blender" is running' in node.permission.reason

        await controller.reconfigure(Preferences(), (), ())
        assert node.permission.action == "run"
        looks.clear()
        await trio.sleep(3600)
        assert looks == []

        await controller.reconfigure(Preferences(pause_for_programs=("blender",)), (), ())
        assert node.permission.action == "leave"
        runs.clear()
        for code in ("settling", "free"):
            while controller.decision.reason.code != code:
                await controller.decided.wait()
        nursery.cancel_scope.cancel()
