"""Metering while units run: on a bench, with a meter and a ledger that the test holds."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio

from p2pfleet.adapters.store import FilePacks
from p2pfleet.core.effects import Execute, Withdraw
from p2pfleet.core.errors import DiskTrouble, P2pfleetError
from p2pfleet.core.events import UnitExecuted, UnitFaulted
from p2pfleet.core.model.ids import JobId
from p2pfleet.core.model.metering import Entry, Interval, MeterConfig
from p2pfleet.ports.meter import EnergyRow, MeterState
from p2pfleet.ports.sandbox import ExecutionFault
from p2pfleet.runtime.power.metering import IDLE_S, WAITING_MAX, Metering, local_day
from tests.jumping_clock import run_jumping
from tests.runtime.workbench import JOB, bench, job_of

DAY_MS = 86_400_000
NOON_MS = 20_000 * DAY_MS + DAY_MS // 2


class Meter:
    """Draws 10 J a look, all of it ours."""

    def __init__(self) -> None:
        self.state = MeterState("rapl")
        self.looks = 0
        self.failure: Exception | None = None

    def take(self) -> Interval:
        self.looks += 1
        if self.failure is not None:
            raise self.failure
        return Interval(
            method="rapl", span_s=5.0, machine_uj=10_000_000, own_cpu_s=1.0, busy_cpu_s=1.0,
            threads=1,
        )  # fmt: skip


class Ledger:
    """Keeps lines in memory, or refuses them."""

    def __init__(self) -> None:
        self.lines: list[tuple[int, Entry]] = []
        self.forgotten: list[int] = []
        self.failure: Exception | None = None

    def add(self, day: int, entries: list[Entry]) -> None:
        if self.failure is not None:
            raise self.failure
        self.lines += [(day, entry) for entry in entries]

    def jobs(self, since: int, job: JobId | None = None) -> list[EnergyRow]:
        return [
            EnergyRow(None, entry.kind, entry.method, entry.amount, entry.job)
            for day, entry in self.lines
            if day >= since and entry.job == job
        ]

    def forget_before(self, day: int) -> None:
        self.forgotten.append(day)

    def units(self) -> int:
        return sum(entry.amount.units for _, entry in self.lines)

    def joules(self) -> float:
        return sum(entry.amount.energy_uj for _, entry in self.lines) / 1e6


class World:
    def __init__(self) -> None:
        self.meter, self.ledger, self.wall_ms = Meter(), Ledger(), NOON_MS
        clock = SimpleNamespace(
            monotonic_ms=lambda: round(trio.current_time() * 1000), wall_ms=lambda: self.wall_ms
        )
        self.metering = Metering(
            cast("Any", self.meter),
            cast("Any", self.ledger),
            MeterConfig(),
            cast("Any", clock),
        )


@pytest.fixture
def utc() -> Iterator[None]:
    before = os.environ.get("TZ")
    os.environ["TZ"] = "UTC0"
    time.tzset()
    yield
    os.environ.pop("TZ")
    if before is not None:
        os.environ["TZ"] = before
    time.tzset()


@pytest.fixture
def world(utc: None) -> World:
    return World()


def played(test: Callable[[World], Any], world: World) -> None:
    """Run a test on a clock that jumps to the next thing that happens."""

    async def guarded() -> None:
        with trio.fail_after(3600):
            await test(world)

    run_jumping(guarded)


def test_while_units_run_it_looks_every_few_seconds_and_else_once_a_minute(world: World) -> None:
    async def play(world: World) -> None:
        async with trio.open_nursery() as nursery:
            await nursery.start(world.metering.run)
            await trio.sleep(2 * IDLE_S + 1)
            assert world.meter.looks == 2
            run = world.metering.began(JOB, 1)
            await trio.sleep(16)
            assert world.meter.looks == 5
            world.metering.ended(run, 500_000)
            await trio.sleep(6)
            assert world.ledger.units() == 1
            nursery.cancel_scope.cancel()
        assert world.ledger.joules() == 10 * world.meter.looks

    played(play, world)


def test_it_looks_once_more_when_it_is_stopped(world: World) -> None:
    async def play(world: World) -> None:
        async with trio.open_nursery() as nursery:
            await nursery.start(world.metering.run)
            world.metering.ended(world.metering.began(JOB, 1), 500_000)
            await trio.testing.wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()
        assert world.ledger.units() == 1

    played(play, world)


def test_what_the_disk_does_not_take_is_kept_until_it_does(world: World) -> None:
    async def play(world: World) -> None:
        world.ledger.failure = DiskTrouble("full", "free some", "full")
        world.metering.ended(world.metering.began(JOB, 1), 500_000)
        await world.metering.sample()
        await world.metering.sample()
        assert world.ledger.lines == []
        world.ledger.failure = None
        await world.metering.sample()
        assert (world.ledger.units(), world.ledger.joules()) == (1, 30.0)

    played(play, world)


def test_of_too_much_that_waits_the_detail_is_given_up_and_no_energy(world: World) -> None:
    async def play(world: World) -> None:
        world.ledger.failure = DiskTrouble("full", "free some", "full")
        count = WAITING_MAX + 100
        for unit in range(count):
            world.metering.ended(world.metering.began(JOB, unit), 1)
        await world.metering.sample()
        world.ledger.failure = None
        await world.metering.sample()
        assert (world.ledger.units(), world.ledger.joules()) == (count, 20.0)
        assert len(world.ledger.lines) <= WAITING_MAX + 2

    played(play, world)


@pytest.mark.parametrize("where", ["meter", "ledger"])
def test_what_fails_stops_nothing(world: World, where: str) -> None:
    async def play(world: World) -> None:
        getattr(world, where).failure = ValueError("nobody foresaw this")
        await world.metering.sample()
        getattr(world, where).failure = P2pfleetError("no", "try")
        await world.metering.sample()
        getattr(world, where).failure = None
        before = len(world.ledger.lines)
        await world.metering.sample()
        assert len(world.ledger.lines) > before

    played(play, world)


def test_while_nothing_can_be_metered_nobody_is_told_that_nothing_is_used(world: World) -> None:
    async def play(world: World) -> None:
        await world.metering.sample()
        assert world.metering.own_energy_kwh == pytest.approx(10 / 3.6e6)
        world.meter.failure = ValueError("nobody foresaw this")
        await world.metering.sample()
        assert world.metering.own_energy_kwh is None
        world.meter.failure = None
        world.ledger.failure = ValueError("nor this, but what was used is known")
        await world.metering.sample()
        assert world.metering.own_energy_kwh == pytest.approx(20 / 3.6e6)

    played(play, world)


def test_two_who_look_at_once_write_everything_once(world: World) -> None:
    async def play(world: World) -> None:
        world.metering.ended(world.metering.began(JOB, 1), 500_000)
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(world.metering.sample)
        assert (world.ledger.units(), world.ledger.joules()) == (1, 30.0)

    played(play, world)


def test_a_new_day_is_another_row_and_a_reason_to_forget(world: World) -> None:
    async def play(world: World) -> None:
        await world.metering.sample()
        world.wall_ms += DAY_MS // 2
        await world.metering.sample()
        await world.metering.sample()
        assert [day for day, _ in world.ledger.lines] == [20_000, 20_001, 20_001]
        assert world.ledger.forgotten == [20_000, 20_001]

    played(play, world)


def test_a_day_is_one_of_the_calendar_on_the_wall(utc: None) -> None:
    assert local_day(NOON_MS) == 20_000
    os.environ["TZ"] = "EAST-14"
    time.tzset()
    assert local_day(NOON_MS) == 20_001
    os.environ["TZ"] = "WEST12:30"
    time.tzset()
    assert local_day(NOON_MS) == 19_999


def test_the_policy_is_told_what_the_node_draws(world: World) -> None:
    async def play(world: World) -> None:
        assert (world.metering.own_power_w, world.metering.own_energy_kwh) == (0.0, 0.0)
        await world.metering.sample()
        await world.metering.sample()
        assert world.metering.own_power_w == 2.0
        assert world.metering.own_energy_kwh == pytest.approx(20 / 3.6e6)

    played(play, world)


def test_what_a_job_took_is_asked_for_with_what_is_not_written_down_yet(world: World) -> None:
    async def play(world: World) -> None:
        world.metering.ended(world.metering.began(JOB, 0), 600_000)
        # 10 J were drawn in a second of the processor, six tenths of it the unit's.
        assert await world.metering.spent(JOB) == (6_000_000, True)
        assert await world.metering.spent(JobId(bytes(32))) == (0, True)

    played(play, world)


# ---- in the executor -----------------------------------------------------------------------------


def test_units_are_on_account_from_their_start_to_their_end(world: World, packs: FilePacks) -> None:
    async def play(world: World) -> None:
        async with bench(packs, metering=world.metering) as found:
            await found.open(job_of(packs, b"one", b"two", b"three", b"four"))
            found.act(Execute(JOB, 0, ()))
            await found.next(UnitExecuted)
            found.sandbox.unit_fault = ExecutionFault("model", "it failed")
            found.act(Execute(JOB, 1, ()))
            await found.next(UnitFaulted)
            found.sandbox.unit_fault = None
            found.sandbox.unit_s = 30.0
            found.act(Execute(JOB, 2, ()))
            await trio.sleep(1)
            found.act(Withdraw(JOB, (2,), kill=True))
            await trio.testing.wait_all_tasks_blocked()
        assert not world.metering._accounts._running
        await world.metering.sample()
        units = {entry.unit: entry.amount.units for _, entry in world.ledger.lines if entry.job}
        assert units == {0: 1, 2: 0}

    played(play, world)
