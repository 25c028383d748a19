"""The timer of ``--exit-when-idle``."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from p2pfleet.core.model.ids import JobId
from p2pfleet.node.workers.lifetime import IdleTimer, OpenJob, Sample, _sample

IDLE = Sample(connected=True, busy=False, executed=0, traffic_bytes=0, jobs={})


def job(results: int, attended: bool) -> dict:
    return {"jobs": {JobId(bytes(32)): OpenJob(results, attended)}}


CASES = {
    "no job": (lambda s: {}, 20),
    "a long download": (lambda s: {"busy": s <= 500}, 520),
    "units between two looks": (lambda s: {"executed": min(s, 500)}, 520),
    "attempts that always fail": (lambda s: {"busy": s % 2 == 1}, 40),
    "a late first peer": (lambda s: {"connected": s > 100}, 112),
    "no peer": (lambda s: {"connected": False}, 300),
    "the publisher returns late": (lambda s: job(5, s > 500), 530),
    "a slow upload": (lambda s: job(5, True) | {"traffic_bytes": min(s, 500) * 10**5}, 530),
    "a host has the results": (lambda s: job(5 * (s < 100), False), 100),
    "the job is closed soon": (lambda s: job(0, True) if s < 25 else {}, 25),
}


@pytest.mark.parametrize(("changes", "end_s"), CASES.values(), ids=CASES)
def test_a_node_with_a_limit_of_twenty_seconds_ends_at(changes, end_s: int) -> None:
    timer = IdleTimer()
    for second in range(1, 1000):
        timer.add(IDLE._replace(**changes(second)), 1)
        if timer.reached(20) and not timer.awaited:
            break
    assert second == end_s


@pytest.mark.parametrize(
    ("code", "jobs", "busy"),
    [("others_cpu", 1, True), ("others_cpu", 0, False), ("asked", 1, False)],
)
def test_a_pause_for_a_person_does_not_end_a_worker_during_a_job(code, jobs, busy) -> None:
    machine, one = MagicMock(), MagicMock()
    machine.nodes, machine.controller.decision.reason.code = [one], code
    open_job = SimpleNamespace(
        own=False, volunteer=None, retired=None, joined=False, custody=MagicMock()
    )
    one.driver.node.jobs, one.driver.node.under_way = dict.fromkeys(range(jobs), open_job), 0
    assert _sample(machine).busy is busy
