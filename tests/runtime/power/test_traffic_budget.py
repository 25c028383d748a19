"""The daily traffic budget: reservations, the two marks, midnight, crashes and live changes."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
import trio
import trio.testing

from p2pfleet.adapters.store import FilePacks
from p2pfleet.core.effects import Execute, OpenJob
from p2pfleet.core.events import JobUnavailable, UnitUnavailable
from p2pfleet.core.model.energy import VEHICLE, Preferences
from p2pfleet.core.model.ids import cid_of
from p2pfleet.ports.traffic import OverBudget
from p2pfleet.runtime.power.traffic_budget import GRACE_MS, MB, PROMISE_MS, TrafficBudget
from tests.runtime.workbench import JOB, PUBLISHER, bench, job_of
from tests.support.runtime.power import Host

OUTPUT, MODEL = cid_of(b"output"), cid_of(b"model")


@pytest.fixture
def packs(tmp_path: Path) -> Iterator[FilePacks]:
    opened = FilePacks(tmp_path, 64 * 2**20, 0)
    yield opened
    opened.close()


def test_projects_share_one_budget_and_a_reservation_shrinks_as_it_moves() -> None:
    budget = Host().budget()
    one, other = budget.for_node(lambda: False), budget.for_node(lambda: False)
    with one.reserve(60 * MB) as progress:
        with pytest.raises(OverBudget, match=r"needs 33 MB.* 24 MB are left.*daily_mb = 100"):
            other.check(30 * MB)
        one.count(55 * MB)
        progress(50 * MB)
        other.check(20 * MB)
    other.check(30 * MB)


def test_work_ends_before_the_connections_and_both_return_at_midnight() -> None:
    host = Host()
    budget = host.budget()
    budget.count(90 * MB)
    assert (budget.spent, budget.offline) == ("daily_mb", False)
    with budget.reserve(64 * 1024, MODEL):  # a storage challenge is still answered
        pass
    budget.count(5 * MB)
    assert budget.view() == {"used_mb": 95, "limit_mb": 100, "offline": True, "mobile": False}
    assert not budget.for_node(lambda: True).offline, "the owner's own job goes on"
    host.ms += 25 * 3_600_000
    assert budget.view() == {"used_mb": 0, "limit_mb": 100, "offline": False, "mobile": False}
    assert budget.spent is None


def test_a_crash_at_any_moment_loses_no_byte() -> None:
    host = Host()
    budget = host.budget()
    for _ in range(500):
        budget.count(100_000)
        assert budget.total_bytes <= host.stored.all_bytes <= budget.total_bytes + MB
    assert host.writes <= 51
    with budget.reserve(10 * MB, None):
        assert host.budget().view()["used_mb"] >= 61


def test_a_stop_saves_the_exact_count_also_without_a_limit() -> None:
    async def run(budget: TrafficBudget) -> None:
        async with trio.open_nursery() as nursery:
            await nursery.start(budget.run)
            budget.count(1_230_000)
            nursery.cancel_scope.cancel()

    host = Host()
    trio.run(run, host.budget(None))
    trio.run(run, host.budget(100))
    view = host.budget(None).view()
    assert view == {"used_mb": 2.46, "limit_mb": None, "offline": False, "mobile": False}


def test_a_car_is_offline_from_a_mobile_network_until_the_next_wifi() -> None:
    budget = TrafficBudget(host := Host(), host, VEHICLE, lambda: False)
    seen = []
    for on_wifi in (None, True, False, None, True):
        budget.follow(VEHICLE, None, on_wifi)
        seen.append(budget.offline)
    assert seen == [False, False, True, True, False]
    budget.follow(VEHICLE, None, False)
    assert (budget.view()["mobile"], budget.spent) == (True, None)
    assert budget.for_node(lambda: True).may_connect(), "its owner has published a job"
    budget.follow(Preferences(), None, False)
    assert not budget.offline


def test_no_connection_is_opened_on_a_mobile_route_that_the_sensor_has_yet_to_see() -> None:
    budget = TrafficBudget(host := Host(), host, VEHICLE, lambda: True)
    budget.follow(VEHICLE, False, True)
    assert not budget.for_node(lambda: False).may_connect()
    budget.follow(Preferences(), False, True)
    assert budget.may_connect()


def test_nothing_is_announced_on_a_mobile_route_that_the_sensor_has_yet_to_see() -> None:
    budget = TrafficBudget(host := Host(), host, VEHICLE, lambda: trio.current_time() < 5)
    started = []

    async def announce() -> None:
        started.append(trio.current_time())

    async def run() -> None:
        with trio.move_on_after(60):
            await budget.for_node(lambda: False).while_online(announce)

    trio.run(run, clock=trio.testing.MockClock(autojump_threshold=0))
    assert started == [5]


def test_a_node_that_only_publishes_stays_online_on_a_mobile_network() -> None:
    budget = TrafficBudget(host := Host(), host, VEHICLE)
    budget.follow(VEHICLE, True, False)
    assert budget.may_connect()


def test_a_lowered_limit_leaves_a_moment_to_release_claims() -> None:
    host = Host()
    budget = host.budget(None)
    budget.count(50 * MB)
    budget.follow(Preferences(daily_mb=10), False)
    assert (budget.spent, budget.offline) == ("daily_mb", False)
    host.ms += GRACE_MS
    assert budget.view()["offline"]
    budget.follow(Preferences(daily_mb=200), False)
    assert (budget.spent, budget.offline) == (None, False)


def test_the_metered_limit_counts_and_binds_only_on_a_metered_network() -> None:
    budget, preferences = Host().budget(None, metered_daily_mb=10), Preferences(metered_daily_mb=10)
    budget.follow(preferences, False)
    budget.count(50 * MB)
    budget.follow(preferences, None)
    budget.check(5 * MB)
    budget.count(10 * MB)
    assert (budget.spent, budget.offline) == ("metered_mb", True)
    budget.follow(preferences, False)
    assert not budget.offline


def test_a_promised_output_can_be_served_whatever_else_is_asked_for() -> None:
    host = Host()
    budget = host.budget()
    budget.promise({OUTPUT: 50 * MB})
    with pytest.raises(OverBudget), budget.reserve(50 * MB, MODEL):
        pass
    with budget.reserve(50 * MB, OUTPUT):
        pass
    budget.promise({MODEL: 50 * MB})
    host.ms += PROMISE_MS
    budget.check(80 * MB)


@pytest.mark.parametrize(("model_mb", "why"), [(40, "daily_mb = 5"), (70, "MiB of disk")])
def test_a_job_that_does_not_fit_is_not_fetched(packs: FilePacks, model_mb: int, why: str) -> None:
    async def main() -> None:
        manifest = job_of(packs, b"input", model=MODEL, model_bytes=model_mb * MB)
        async with bench(packs, traffic=Host().budget(5).for_node(lambda: False)) as at:
            at.act(OpenJob(JOB, manifest, (PUBLISHER,)))
            refused = await at.next(JobUnavailable)
            assert why in refused.reason
            assert not refused.final
            assert not at.peers.asked

    trio.run(main)


def test_an_output_that_could_not_be_served_is_not_voted_for(packs: FilePacks) -> None:
    async def main() -> None:
        budget, manifest = Host().budget(5), job_of(packs, b"input")
        async with bench(packs, traffic=budget.for_node(lambda: False)) as at:
            await at.open(manifest)
            budget.count(4_499_000)
            at.act(Execute(JOB, 0, ()))
            await at.next(UnitUnavailable)
            assert not (await at.next(JobUnavailable)).final

    trio.run(main)
