"""Cars in a scenario: its keys, their links, the publisher's absence and the wasted work."""

from __future__ import annotations

import signal
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest

from p2pfleet.adapters.telemetry.car_script import Script, first_departure
from p2pfleet.cli.dev.testnet_run import departure_lines
from p2pfleet.core.model.ids import JobId, PeerId
from p2pfleet.local.cluster import LocalNetwork
from p2pfleet.node.signals import Interruptions
from p2pfleet.runtime.power.execution_log import ExecutionLog, LoggedExecution, read_executions
from p2pfleet.sim.scenario import ScenarioError, read_table
from p2pfleet.system.sessions import name_process
from p2pfleet.testnet.netns import Host
from p2pfleet.testnet.scenarios.absence import Absence
from p2pfleet.testnet.scenarios.commutes import Commutes, Trip
from p2pfleet.testnet.scenarios.departures import classify, conditions, report
from p2pfleet.testnet.scenarios.partitions import Line
from p2pfleet.testnet.scenarios.scenario import (
    find_scenario,
    load_network_scenario,
    parse_network_scenario,
)

JOB = JobId(b"\7" * 32)
COMMUTERS = find_scenario("commuters")

# ---- the file ------------------------------------------------------------------------------------


def test_commuters_has_twelve_cars_behind_routers_and_no_other_volunteer() -> None:
    plan = load_network_scenario(COMMUTERS)
    assert (plan.nodes, plan.honest, plan.car_numbers) == (13, 12, range(1, 13))
    assert [(group.count, group.nat) for group in plan.groups] == [(1, "none"), (12, "cone")]
    assert plan.publisher.away


@pytest.mark.parametrize(
    ("change", "said"),
    [
        ({"cars": 13}, "cars: at most 12, since neither node 0 nor a liar"),
        ({"liars": 1}, "cars: at most 11"),
        ({"cars": 5}, "expect.commuters_min: there are only 5 cars"),
        ({"slow_s": 0}, "only with slow_s and job.quorum"),
        ({"job": {"quorum": None}}, "only with slow_s and job.quorum"),
        ({"job": {"quorum": 13, "replicas_max": 13}}, "only 12 nodes are honest"),
        ({"network": "loopback"}, 'cars: their links are cut, which needs network = "namespaces"'),
        ({"publisher": {"away": "yes"}}, "publisher.away"),
        ({"groups": [{"name": "a"}, {"name": "b", "count": 12, "lan": "x"}]}, "groups.b.lan"),
    ],
)
def test_cars_that_cannot_commute_are_refused(change: dict[str, Any], said: str) -> None:
    table = dict(read_table(COMMUTERS))
    for key, value in change.items():
        table[key] = table[key] | value if isinstance(value, dict) else value
    with pytest.raises(ScenarioError) as caught:
        parse_network_scenario(table, "changed", COMMUTERS.parent)
    assert any(said in mistake for mistake in caught.value.mistakes), caught.value.mistakes


# ---- links ---------------------------------------------------------------------------------------


class FakeHost:
    """A host behind a router of its own."""

    def __init__(self) -> None:
        self.connected, self.private, self.public = True, 1, 1
        self.router = SimpleNamespace(renumber=lambda: setattr(self, "public", self.public + 1))

    @property
    def public_ip(self) -> str:
        return f"198.18.0.{self.public}"

    def renumber(self) -> None:
        self.private += 1

    def connect(self, connected: bool) -> None:
        self.connected = connected


def test_a_link_is_cut_half_a_second_after_the_car_leaves_and_returns_on_new_addresses() -> None:
    host, listed = FakeHost(), {0: "/ip4/198.18.0.1/tcp/4001"}
    script = Script(first_departure(0), began_s=1000)
    commutes = Commutes({0: script}, [cast("Host", host)], lambda: listed)
    connected = []
    for at_s in (1005.9, 1006.0, 1006.4, 1006.5, 1059.9, 1060.0, 1062.0):
        commutes.advance(at_s)
        connected.append(host.connected)
    assert connected == [True, True, True, False, False, True, True]
    assert (host.private, host.public) == (2, 2)
    assert commutes.trips[0].seen_s is None, "the entry point still has the dead connection"
    listed[0] = "/ip4/198.18.0.2/tcp/4001"
    commutes.advance(1063.0)
    assert commutes.advance(1150.0) == ["car 0 leaves"]
    assert [trip.since(1000) for trip in commutes.trips] == [
        Trip(0, 6, "198.18.0.1", 6.5, 60, 63, "198.18.0.2"),
        Trip(0, 150, "198.18.0.2"),
    ]


# ---- the publisher -------------------------------------------------------------------------------


class Stage:
    """Two volunteers' ledgers of four units, and a real process in the publisher's place."""

    def __init__(self) -> None:
        self.process = subprocess.Popen(["sleep", "600"])
        self.nodes = [SimpleNamespace(number=number, process=None) for number in range(3)]
        self.nodes[2].process = name_process(self.process.pid)
        self.certified: dict[int, set[int]] = {0: set(), 1: set()}
        self.signals: list[int] = []
        self.restarts = 0
        self.absence = Absence(cast("LocalNetwork", self), 2, 4, self, Interruptions(), print)

    def ledger(self, number: int) -> Mapping[int, Line]:
        lines = {unit: Line("certified", b"digest") for unit in self.certified[number]}
        return {unit: lines.get(unit, Line("open")) for unit in range(4)}

    def authors(self, number: int) -> Mapping[bytes, PeerId]:
        return {}

    def signal(self, number: int, what: int) -> None:
        self.signals.append(what)

    def restart(self, number: int, interruptions: Interruptions) -> None:
        self.restarts += 1

    def end_process(self) -> None:
        self.process.kill()
        self.process.wait()

    def leave(self) -> None:
        self.absence.advance(1)
        self.absence.advance(2)  # it is still stopping
        self.end_process()
        self.absence.advance(3)


@pytest.fixture
def stage() -> Iterator[Stage]:
    found = Stage()
    yield found
    found.end_process()


def test_the_publisher_returns_once_the_volunteers_together_have_certified_all(
    stage: Stage,
) -> None:
    stage.certified[0] = {0}
    stage.leave()
    stage.certified = {0: {0, 1}, 1: {1, 2}}
    stage.absence.advance(10)
    assert (stage.signals, stage.restarts) == ([signal.SIGTERM], 0)
    stage.certified[1].add(3)
    stage.absence.advance(20)
    stage.absence.end(30)
    assert stage.restarts == 1
    assert stage.absence.condition().held
    assert "from 3 s to 20 s" in stage.absence.condition().seen
    assert "from 1 to 4 of 4" in stage.absence.condition().seen


@pytest.mark.parametrize("fault", ["stays", "leaves late", "returns early", "unfinished"])
def test_an_absence_fails_unless_it_covers_the_job(stage: Stage, fault: str) -> None:
    stage.certified[0] = {0, 1} if fault == "leaves late" else set()
    if fault != "stays":
        stage.leave()
    if fault == "returns early":
        stage.process = subprocess.Popen(["sleep", "600"])
        stage.nodes[2].process = name_process(stage.process.pid)
    stage.certified[1] = {0, 1, 2} if fault == "unfinished" else {0, 1, 2, 3}
    for at_s in (10, 20, 30):
        stage.absence.advance(at_s)
    stage.absence.end(40)
    assert not stage.absence.condition().held


# ---- the work ------------------------------------------------------------------------------------


def ran(unit: int, began_s: float, ended_s: float, end: str = "finished") -> LoggedExecution:
    return LoggedExecution(JOB, unit, began_s, ended_s, end == "finished", end == "killed")


TRIPS = [Trip(1, 10, "198.18.0.1", 10.5, 60, 62, "198.18.0.9"), Trip(2, 100, "198.18.0.2", 100.5)]
LOGS = {
    1: [ran(0, 5, 9), ran(1, 9, 10, "killed"), ran(1, 60, 64), ran(2, 70, 74)],
    2: [ran(0, 6, 10), ran(1, 20, 24), ran(2, 70, 74), ran(3, 80, 81, "stopped")],
    3: [ran(1, 21, 25), ran(0, 30, 34), ran(2, 71, 75)],
}
SIGNERS = {0: {2, 3}, 1: {2, 3}, 2: {1, 2}}


def test_a_surplus_execution_is_put_down_to_a_departure_only_if_one_explains_it() -> None:
    found = classify(LOGS, TRIPS, quorum=2)
    assert {kind: [(one.unit, one.began_s) for one in some] for kind, some in found.items()} == {
        "needed": [(0, 5), (0, 6), (1, 20), (1, 21), (2, 70), (2, 70)],
        "killed": [(1, 9)],
        "missed": [(1, 60)],
        "repeated": [(0, 30)],
        "other": [(2, 71), (3, 80)],
    }
    without = classify(LOGS, [], quorum=2)
    assert (without["missed"], without["repeated"], len(without["other"])) == ([], [], 4)


def test_the_report_gives_the_wasted_share_in_json_and_in_text() -> None:
    found = report(LOGS, TRIPS, quorum=2, published_s=4)
    document = msgspec.to_builtins(found)
    assert document["count"] == 2
    assert document["total"] == {"executions": 11, "seconds": 38}
    assert document["wasted"] == {"executions": 3, "seconds": 9}
    assert document["wasted_share_of_executions"] == 0.2727
    assert document["wasted_share_of_seconds"] == 0.2368
    assert [(trip["left_s"], trip["back_s"]) for trip in document["trips"]] == [(6, 56), (96, None)]
    text = "\n".join(departure_lines(found))
    assert "2 departures wasted 3 of 11 executions (27.3%), and 9 of the 38 s" in text
    assert report({}, [], 2, 0).wasted_share_of_seconds == 0


def changed_trip(**fields: Any) -> dict[str, Any]:
    return {"trips": [msgspec.structs.replace(TRIPS[0], **fields)]}


@pytest.mark.parametrize(
    ("change", "held"),
    [
        ({}, [True, True, True]),
        ({"commuters": 2}, [True, False, False]),
        ({"units": 4}, [False, True, True]),
        ({"signers": SIGNERS | {0: {0, 2}}}, [False, True, True]),  # the entry point voted
        ({"signers": SIGNERS | {0: set()}}, [False, True, True]),  # the publisher computed it
        ({"logs": LOGS | {3: []}}, [False, True, True]),
        ({"logs": LOGS | {1: [ran(1, 9, 10, "stopped"), ran(2, 70, 74)]}}, [True, False, True]),
        ({"signers": SIGNERS | {0: {1, 2}, 2: {2, 3}}}, [True, True, False]),
        (changed_trip(seen_at=""), [True, True, False]),
        (changed_trip(cut_s=None), [True, True, False]),
    ],
)
def test_cars_must_compute_the_units_leave_in_mid_unit_and_count_again(
    change: dict[str, Any], held: list[bool]
) -> None:
    given: dict[str, Any] = {"logs": LOGS, "trips": TRIPS, "signers": SIGNERS}
    given |= {"units": 3, "quorum": 2, "commuters": 1}
    assert [one.held for one in conditions(**given | change)] == held


def test_the_log_has_each_ended_execution_of_a_job(tmp_path: Path) -> None:
    assert read_executions(tmp_path, JOB) == []
    log = ExecutionLog(tmp_path, iter([False, False, True]).__next__)
    for run, job in enumerate([JOB, JobId(bytes(32)), JOB, JOB]):
        log.began(run, job, 10 + run)
    for run, finished in ((2, True), (1, True), (0, False)):
        log.ended(run, finished)
    found = read_executions(tmp_path, JOB)
    assert [(one.unit, one.finished, one.leaving) for one in found] == [
        (12, True, False),
        (10, False, True),
    ]
