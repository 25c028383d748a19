"""Test the conditions under which a node keeps its machine awake."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import trio
import trio.testing

from p2pfleet.config.network_file import save_network
from p2pfleet.core.model.energy import Preferences
from p2pfleet.runtime.power import awake
from p2pfleet.runtime.power.awake import Activity
from p2pfleet.system import sleep
from tests.sandbox.guarded import guarded
from tests.support.node.devices import NETWORK, completes, submit, two_nodes
from tests.support.waiting import until

IDLE = Activity(publishing=False, own_share=False, asked=False, computing=False, executed=0)
WORKING = IDLE._replace(asked=True, computing=True)


@pytest.fixture
def holds(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> list[bool]:
    """One entry for each hold in force, on a machine without a battery."""
    found: list[bool] = []

    @contextmanager
    def hold() -> Iterator[None]:
        found.append(True)
        try:
            yield
        finally:
            found.pop()

    monkeypatch.setattr(awake, "staying_awake", hold)
    monkeypatch.setattr(awake, "POWER_SUPPLY", tmp_path / "supplies")
    return found


def seconds_held(holds: list[bool], *looks: Activity) -> float:
    """Show the node ``looks``, the last of them for ten minutes, and add up its holds."""
    left, total = [*looks, *[looks[-1]] * 120], 0.0

    async def run() -> None:
        def look() -> Activity:
            nonlocal total
            total += awake.LOOK_S * len(holds)
            if len(left) == 1:
                scope.cancel()
            return left.pop(0)

        with trio.CancelScope() as scope:
            await awake.keep_awake(look)

    trio.run(run, clock=trio.testing.MockClock(autojump_threshold=0))
    assert not holds
    return total


@pytest.mark.parametrize(
    ("looks", "seconds"),
    [
        ([IDLE._replace(publishing=True), IDLE], 35),
        ([WORKING._replace(asked=False)], 0),
        ([IDLE._replace(asked=True)], 0),
        ([WORKING], 600),
        ([WORKING, IDLE._replace(asked=True)], 305),
        ([IDLE._replace(asked=True, executed=3)], 305),
        ([WORKING, WORKING._replace(asked=False)], 5),
    ],
)
def test_the_hold_follows_the_work(holds: list[bool], looks: list[Activity], seconds: int):
    assert seconds_held(holds, *looks) == seconds


def test_on_battery_only_a_publisher_that_computes_stays_awake(holds: list[bool]):
    (battery := awake.POWER_SUPPLY / "BAT0").mkdir(parents=True)
    (battery / "type").write_text("Battery")
    (battery / "status").write_text("Discharging")
    assert seconds_held(holds, WORKING) == 0
    assert seconds_held(holds, IDLE._replace(publishing=True)) == 0
    assert seconds_held(holds, IDLE._replace(publishing=True, own_share=True)) == 600
    (battery / "status").write_text("Charging")
    assert seconds_held(holds, WORKING) == 600


@pytest.mark.e2e
@guarded()
async def test_real_nodes_hold_for_their_own_job_and_when_asked(
    holds: list[bool], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(awake, "LOOK_S", 0.02)
    monkeypatch.setattr(awake, "AFTER_OWN_JOB_S", 0)
    monkeypatch.setattr(sleep, "problems", ["It is refused."])
    async with two_nodes(tmp_path, energy=Preferences(dwell_s=0)) as (publisher, volunteer, _):
        await volunteer.call("pause")
        job = await submit(publisher, tmp_path, own_cores=0)
        await until(lambda: holds)
        await volunteer.call("resume")
        await completes(publisher, job)
        await until(lambda: not holds)

        save_network(tmp_path / "v" / "network.toml", NETWORK)
        view = await volunteer.call("configure", keep_awake=True)
        assert view["values"]["keep_awake"] is True
        assert "It is refused." in view["warnings"]
        await until(lambda: holds)
        await volunteer.call("pause")
        await until(lambda: not holds)
