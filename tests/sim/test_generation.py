"""Checking by draft in the simulator: what it costs, and that each cheat is caught."""

from __future__ import annotations

import pytest

from p2pfleet.core.wire.messages import Draft
from tests.sim.worlds import world
from tests.support.sim import entries, moves, ran, settled

UNIT_MS = 3_000
JOB = {"publisher": "paula-0", "units": 40, "generation": True, "divergent": 1.0}
HONEST = [
    {"name": "paula", "slots": 0, "unit_ms": [UNIT_MS, UNIT_MS]},
    {"name": "v", "count": 2, "unit_ms": [UNIT_MS, UNIT_MS]},
    {"name": "w", "count": 2, "unit_ms": [UNIT_MS, UNIT_MS], "numeric_class": "b"},
]


def cost(cluster):
    return sum(machine.compute.busy_ms for machine in cluster.machines) / (40 * UNIT_MS)


def test_a_certified_answer_costs_little_more_than_generating_it():
    cluster, panel = ran(world(machines=HONEST, jobs=[JOB]), 120_000, 0)
    assert (settled(cluster), panel.found()) == (40, ())
    assert 1.15 <= cost(cluster) <= 1.3
    publisher = cluster.by_name["paula-0"]
    assert publisher.compute.busy_ms == publisher.compute.audited * 0.15 * UNIT_MS > 0
    drafts = [d for machine in cluster.machines for d in entries(publisher, machine.peer, Draft)]
    assert 40 <= len(drafts) <= 44


def test_without_drafts_an_answer_costs_over_two_generations():
    cluster, _ = ran(world(machines=HONEST, jobs=[{**JOB, "generation": False}]), 200_000)
    assert settled(cluster) == 40
    assert cost(cluster) > 2


@pytest.mark.parametrize(
    ("kind", "count"),
    [("token-changer", 2), ("early-stopper", 1), ("quantiser", 2), ("rubber-stamp", 2)],
)
def test_only_the_cheats_are_penalised(kind, count):
    cheats = {"name": "x", "count": count, "adversary": kind, "unit_ms": [UNIT_MS, UNIT_MS]}
    cluster, panel = ran(world(machines=[*HONEST, cheats], jobs=[JOB]), 200_000)
    assert (settled(cluster), panel.found()) == (40, ())
    penalised = {
        name for name, kinds in moves(cluster).items() if kinds & {"failed audit", "differed"}
    }
    assert penalised == {f"x-{number}" for number in range(count)}


def test_a_job_completes_although_volunteers_crash_and_drive_off():
    faults = [
        {"kind": kind, "until_ms": 40_000, "every_ms": [3_000, 6_000]}
        for kind in ("crash", "leave")
    ]
    scenario = world(machines=HONEST, jobs=[JOB], faults=faults, expect={})
    cluster, panel = ran(scenario, 400_000)
    assert (settled(cluster), panel.found()) == (40, ())


def test_a_frame_with_a_draft_is_not_kept_in_another_kind_of_job(monkeypatch):
    """Nodes before version 1.3 would ban a peer that forwarded it."""
    machines = [*HONEST, {"name": "x", "adversary": "token-changer", "rate": 0.0}]
    monkeypatch.setattr("p2pfleet.sim.adversaries.workers.TokenChanger.tokens", lambda *_: b"1234")
    cluster, _ = ran(world(machines=machines, jobs=[{**JOB, "generation": False}]), 10_000)
    cheat = cluster.by_name["x-0"]
    holders = [one.name for one in cluster.machines if entries(one, cheat.peer, Draft)]
    assert holders == ["x-0"]
