"""``machines``: the list without a running node, and what of it is refused."""

from __future__ import annotations

from pathlib import Path

import pytest

from p2pfleet.adapters.store import MachineFile
from p2pfleet.adapters.store.machine_file import MAX_MACHINES
from p2pfleet.core.errors import ExitCode
from p2pfleet.core.model.ids import PeerId, parse_peer, peer_text
from p2pfleet.core.wire.own_machines import MachineReport
from p2pfleet.node.own_machines import machine_view
from p2pfleet.ports.network import OwnMachine
from tests.cli.conftest import Invoke, document
from tests.cli.fake_node import OTHER, PEER, FakeNode

REPORT = MachineReport("p2pfleet/0.1.0", "pause", "paused: \x1b[2J", None, 3, 5, 70, 3_600_000, 60)


def test_a_machine_is_added_shown_as_it_was_last_and_removed(invoke: Invoke, home: Path) -> None:
    me = document(invoke("init", "--json"))["peer"]
    added = invoke("machines", "add", "car", OTHER)
    assert added.exit_code == 0, added.output
    assert f"p2pfleet machines add NAME {me}" in added.stderr
    assert "not seen yet" in invoke("machines").stdout
    MachineFile(home).save([OwnMachine("car", parse_peer(OTHER), 1_700_000_000_000, REPORT)])
    told = document(invoke("machines", "--json"))
    assert told["machines"][0]["report"]["credit"] == 70
    assert told["totals"] == {
        "machines": 1, "computing": 0, "units": 5, "credit": 70, "energy_j": 3_600_000
    }  # fmt: skip
    shown = invoke("machines", "list")
    assert "away; last: paused: \\x1b[2J" in shown.stdout
    assert "1.00" in shown.stdout
    assert "70 FLOP" in shown.stdout
    assert invoke("machines", "remove", "car").exit_code == 0
    assert document(invoke("machines", "--json"))["machines"] == []


@pytest.mark.parametrize(
    ("name", "peer"),
    [("car", PEER), ("van", OTHER), ("", PEER), ("x" * 41, PEER), ("\x1b", PEER), ("van", "12D3")],
)
def test_what_cannot_be_a_machine_is_refused_with_advice(
    invoke: Invoke, name: str, peer: str
) -> None:
    invoke("init")
    invoke("machines", "add", "car", OTHER)
    result = invoke("machines", "add", name, peer, "--json")
    assert result.exit_code == ExitCode.USAGE
    assert document(result)["error"]["advice"]
    assert len(document(invoke("machines", "--json"))["machines"]) == 1


def test_a_machine_is_not_its_own_companion_and_there_are_not_too_many(
    invoke: Invoke, home: Path
) -> None:
    me = document(invoke("init", "--json"))["peer"]
    assert "this machine's own" in invoke("machines", "add", "me", me).stderr
    many = [OwnMachine(str(n), PeerId(bytes([n]) * 32)) for n in range(MAX_MACHINES)]
    MachineFile(home).save(many)
    assert invoke("machines", "add", "more", OTHER).exit_code == ExitCode.USAGE
    assert "Known machines: 0, 1" in invoke("machines", "remove", "more").stderr
    (home / "machines.json").write_text("[{}]")
    damaged = invoke("machines")
    assert damaged.exit_code == ExitCode.DAMAGED
    assert "add your other machines again" in damaged.stderr


def test_a_running_node_is_asked_and_told(invoke: Invoke, node: FakeNode) -> None:
    view = machine_view(OwnMachine("this machine", parse_peer(PEER), 1, REPORT), "here")
    node.answers["machines"] = lambda _: [view]
    node.answers["machine_add"] = lambda _: {"me": PEER}
    node.answers["machine_remove"] = lambda _: {}
    assert document(invoke("machines", "--json"))["machines"] == [view]
    invoke("machines", "add", "car", OTHER)
    invoke("machines", "remove", "car")
    assert node.of("machine_add") == [{"name": "car", "peer": OTHER}]
    assert node.of("machine_remove") == [{"name": "car"}]


def test_peer_ids_survive_the_file(tmp_path: Path) -> None:
    machine = OwnMachine("car", parse_peer(OTHER), 5, REPORT)
    MachineFile(tmp_path).save([machine])
    assert MachineFile(tmp_path).load() == (machine,)
    assert peer_text(machine.peer) == OTHER
