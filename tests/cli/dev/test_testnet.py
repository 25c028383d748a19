"""``testnet``: processes that outlive the command, found again and stopped; never a stranger's."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

import p2pfleet
from p2pfleet.config.network_file import load_network
from p2pfleet.core.errors import ExitCode
from p2pfleet.local import cluster
from p2pfleet.local.cars import script_of
from p2pfleet.local.testnet_file import Layout, layout_of, load_records
from p2pfleet.system import sessions as processes
from p2pfleet.system.sessions import ProcessName, is_alive, name_process, stop_processes
from tests.cli.conftest import Invoke, document
from tests.cli.fake_node import serving
from tests.support.waiting import wait_until

ROOT = Path(p2pfleet.__file__).parents[1]
FAKE_PROGRAM = (sys.executable, "-c", "from tests.cli.fake_node import main; main()")


@pytest.fixture
def net(
    tmp_path: Path, home: Path, invoke: Invoke, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Path]:
    """A folder for a testnet of fake nodes; whatever runs there is stopped at the end."""
    monkeypatch.setattr(cluster, "PROGRAM", FAKE_PROGRAM)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setattr(cluster, "_LOOK_EVERY_S", 0.05)
    folder = tmp_path / "net"
    yield folder
    assert invoke("testnet", "down", "--dir", folder).exit_code == 0


@pytest.fixture
def sleeper() -> Iterator[subprocess.Popen[bytes]]:
    """Some process that has nothing to do with us."""
    process = subprocess.Popen(["sleep", "60"])
    yield process
    process.kill()
    process.wait()


def named(pid: int) -> ProcessName:
    found = name_process(pid)
    assert found is not None
    return found


def record(net: Path) -> Any:
    return json.loads((net / "testnet.json").read_text())


def test_up_starts_nodes_that_outlive_it_and_down_stops_them(invoke: Invoke, net: Path) -> None:
    up = invoke("testnet", "up", "--nodes", 3, "--liars", 1, "--dir", net, "--json")
    assert up.exit_code == 0, up.output
    nodes = document(up)["nodes"]
    assert [node["liar"] for node in nodes] == [False, False, True]
    assert all(node["alive"] and node["answers"] for node in nodes)
    network = load_network(net / "network.toml")
    assert network.parameters.testnet
    assert network.bootstrap == tuple(node["address"] for node in nodes)

    arguments = [json.loads((net / f"node-{n}" / "arguments.json").read_text()) for n in range(3)]
    assert [("--liar" in line, "bootstrap" in line) for line in arguments] == [
        (False, True), (False, False), (True, False),
    ]  # fmt: skip
    assert all("/ip4/127.0.0.1/tcp/0" in line for line in arguments)

    again = invoke("testnet", "up", "--dir", net, "--json")
    assert again.exit_code == ExitCode.FAILED
    assert "already running" in document(again)["error"]["message"]

    status = invoke("testnet", "status", "--dir", net, "--json")
    assert status.exit_code == 0
    assert [node["peers"] for node in document(status)["nodes"]] == [4, 4, 4]

    down = invoke("testnet", "down", "--dir", net, "--json")
    assert document(down)["stopped"] == 3
    assert not any(name_process(node["pid"]) for node in nodes)
    assert document(invoke("testnet", "down", "--dir", net, "--json"))["stopped"] == 0
    assert invoke("testnet", "status", "--dir", net).exit_code == ExitCode.NO_NODE


def test_a_testnet_in_another_pid_namespace_is_not_taken_for_stopped(invoke, home, tmp_path):
    process = {"pid": 1, "started": -1, "boot": processes.boot_id()}  # the pid of a fake node
    nodes = {"nodes": [{"number": 0, "liar": False, "process": process}]}
    (tmp_path / "testnet.json").write_text(json.dumps(nodes))
    (tmp_path / "node-0").mkdir()
    with serving(tmp_path / "node-0"):
        (node,) = document(invoke("testnet", "status", "--dir", tmp_path, "--json"))["nodes"]
        assert (node["alive"], node["answers"], node["pid"]) == (True, True, None)
        for command in ("down", "up"):
            refused = invoke("testnet", command, "--dir", tmp_path)
            assert (refused.exit_code, "another container" in refused.stderr) == (1, True)
            assert record(tmp_path) == nodes
    assert invoke("testnet", "down", "--dir", tmp_path).exit_code == 0


def test_a_stopped_testnet_is_continued_under_its_name(invoke: Invoke, net: Path) -> None:
    assert invoke("testnet", "up", "--nodes", 1, "--dir", net).exit_code == 0
    name = load_network(net / "network.toml").parameters.name
    invoke("testnet", "down", "--dir", net)
    assert invoke("testnet", "up", "--nodes", 1, "--dir", net).exit_code == 0
    assert load_network(net / "network.toml").parameters.name == name


def roles(invoke, net, *options):
    """Start and stop the testnet, and return its number of nodes, its liars and its cars."""
    nodes = document(invoke("testnet", "up", *options, "--dir", net, "--json"))["nodes"]
    invoke("testnet", "down", "--dir", net)
    liars = [node["node"] for node in nodes if node["liar"]]
    return len(nodes), liars, [node["node"] for node in nodes if node["kind"] == "car"]


def test_a_stopped_testnet_is_resumed_as_it_was(invoke, net):
    first = "--nodes", 4, "--liars", 1, "--cars", 2, "--day", "--slots", 3, "--slow", 0.5
    assert roles(invoke, net, *first) == (4, [3], [1, 2])
    settings = net / "node-2" / "node.toml"
    settings.write_text(edited := settings.read_text().replace("slots = 1", "slots = 2"))

    assert roles(invoke, net) == (4, [3], [1, 2])
    assert layout_of(load_records(net)) == Layout(4, 1, 2, True, 3, 0.5)
    assert [script_of(net / f"node-{n}").leaves_minute for n in (1, 2)] == [420, 520]
    assert all(script_of(net / f"node-{n}").began_s for n in (1, 2))
    assert settings.read_text() == edited

    assert roles(invoke, net, "--nodes", 5, "--cars", 1, "--no-day") == (5, [3], [2])
    assert script_of(net / "node-2").leaves_minute is None
    assert not (net / "node-1" / "node.toml").exists(), "it would wait for a car for ever"
    assert roles(invoke, net, "--nodes", 3) == (3, [], [2]), "no honest key begins to lie"


def test_a_testnet_of_0_6_0_is_resumed_with_its_liar(invoke, net):
    net.mkdir()
    old = {"process": None, "peer": "", "address": "", "publisher": False}
    nodes = [{"number": n, "liar": n == 1, **old, "options": ["--slots", "2"]} for n in range(2)]
    (net / "testnet.json").write_text(json.dumps({"nodes": nodes, "version": 1}))
    assert roles(invoke, net) == (2, [1], [])
    assert layout_of(load_records(net)).slots == 2


def test_orders_for_the_wrong_node_are_explained(invoke, net):
    def refusal(*words):
        done = invoke("testnet", *words, "--dir", net)
        return done.exit_code, done.stderr

    for command in ("drive", "park", "kill", "restart"):
        code, text = refusal(command, 0)
        assert (code, "there is no testnet" in text) == (ExitCode.NO_NODE, True)
    assert refusal("up", "--nodes", 2, "--cars", 3)[0] == refusal("up", "--day")[0] == 2
    invoke("testnet", "up", "--nodes", 2, "--cars", 1, "--dir", net)
    for words, remedy in ((("drive", 0), "one of the cars: 1"), (("kill", 2), "are 0 to 1")):
        code, text = refusal(*words)
        assert (code, remedy in text) == (ExitCode.USAGE, True)
    assert document(invoke("testnet", "kill", 1, "--dir", net, "--json"))["state"] == "stopped"
    code, text = refusal("drive", 1)
    assert (code, "testnet restart 1" in text) == (ExitCode.NO_NODE, True)
    assert script_of(net / "node-1").order == "parked"


def test_a_node_that_dies_at_its_start_is_explained_and_the_others_are_stopped(
    invoke: Invoke, net: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FAKE_NODE_DIES", "1")
    result = invoke("testnet", "up", "--nodes", 2, "--dir", net, "--json")
    assert result.exit_code == ExitCode.FAILED
    message = document(result)["error"]["message"]
    assert "node 1 ended at its start (exit code 1)" in message
    assert "the disk is full of stones" in message
    assert all(node["process"] is None for node in record(net)["nodes"])


def test_a_node_that_ignores_sigterm_is_killed(
    invoke: Invoke, net: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster, "STOP_TIMEOUT_S", 0.5)
    monkeypatch.setenv("FAKE_NODE_STUBBORN", "0")
    nodes = document(invoke("testnet", "up", "--nodes", 1, "--dir", net, "--json"))["nodes"]
    down = invoke("testnet", "down", "--dir", net)
    assert down.exit_code == 0
    assert "killed" in down.stderr
    assert name_process(nodes[0]["pid"]) is None


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_up_leaves_no_process(net: Path, number: signal.Signals) -> None:
    code = (
        "import sys\n"
        "from p2pfleet.local import cluster\n"
        "from p2pfleet.cli.main import cli\n"
        f"cluster.PROGRAM = {FAKE_PROGRAM!r}\n"
        "cluster.PEERS_WANTED = 99\n"  # fake nodes see 4 peers, so it waits for ever
        f"cli.main(['testnet', 'up', '--nodes', '120', '--dir', {str(net)!r}])\n"
    )
    process = subprocess.Popen([sys.executable, "-c", code], stderr=subprocess.PIPE, text=True)
    deadline = time.monotonic() + 30
    nodes: list[Any] = []
    try:
        while len(nodes) < 3 and time.monotonic() < deadline:
            time.sleep(0.02)
            if (net / "testnet.json").exists():
                nodes = [node for node in record(net)["nodes"] if node["process"]]
        process.send_signal(number)
        _, err = process.communicate(timeout=60)
    finally:
        process.kill()
    assert process.returncode == ExitCode.INTERRUPTED, err
    assert "Traceback" not in err
    assert len(nodes) >= 3
    started = [node["process"] for node in nodes if node["process"]]
    assert not any(is_alive(msgspec.convert(one, ProcessName)) for one in started)
    assert [node["process"] for node in record(net)["nodes"]] == [None] * 120, "all are resumed"


def test_a_pid_that_was_given_to_another_process_is_never_signalled(
    invoke: Invoke, net: Path, sleeper: subprocess.Popen[bytes]
) -> None:
    other = named(sleeper.pid)
    for changed in ({"started": other.started - 1}, {"boot": "an earlier start of the machine"}):
        stranger = msgspec.structs.replace(other, **changed)
        assert not is_alive(stranger)
        assert stop_processes([stranger], 0.1) == 0
        net.mkdir(exist_ok=True)
        nodes = [{"number": 0, "liar": False, "process": msgspec.to_builtins(stranger)}]
        (net / "testnet.json").write_text(json.dumps({"nodes": nodes}))
        down = invoke("testnet", "down", "--dir", net, "--json")
        assert document(down)["stopped"] == 0
        status = invoke("testnet", "status", "--dir", net, "--json")
        assert document(status)["nodes"][0]["alive"] is False
    assert sleeper.poll() is None
    assert is_alive(other)


def test_a_process_that_ended_but_was_not_reaped_is_not_alive() -> None:
    process = subprocess.Popen(["true"])
    wait_until("it has ended", lambda: name_process(process.pid) is None)
    process.wait()


def test_what_a_node_leaves_in_its_session_goes_with_it(tmp_path: Path) -> None:
    child = tmp_path / "child"
    leader = subprocess.Popen(
        ["sh", "-c", f"trap '' HUP; sleep 60 & echo $! > {child}; wait"], start_new_session=True
    )
    wait_until("the child runs", lambda: child.exists() and child.read_text().strip())
    left = named(int(child.read_text()))
    assert stop_processes([named(leader.pid)], 5.0) == 0
    leader.wait()
    wait_until("the child has ended", lambda: not is_alive(left))


def test_without_pidfds_the_start_time_still_protects(
    sleeper: subprocess.Popen[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(_: int) -> int:
        raise OSError(38, "Function not implemented")

    monkeypatch.setattr(processes, "pidfd_open", refuse)
    own = named(sleeper.pid)
    assert stop_processes([msgspec.structs.replace(own, started=1)], 0.1) == 0
    assert sleeper.poll() is None
    assert stop_processes([own], 5.0) == 0
    assert sleeper.wait(5) == -signal.SIGTERM


def test_a_damaged_record_is_told_and_nothing_is_signalled(
    invoke: Invoke, tmp_path: Path, home: Path
) -> None:
    folder = tmp_path / "net"
    folder.mkdir()
    for text in ("", "[]", '{"nodes": [{"number": 0}]}', '{"nodes": ' + "[" * 9999):
        (folder / "testnet.json").write_text(text)
        for command in ("up", "down", "status"):
            result = invoke("testnet", command, "--dir", folder, "--json")
            assert result.exit_code == ExitCode.DAMAGED
            assert "testnet.json" in document(result)["error"]["message"]


def test_no_testnet_is_started_on_top_of_a_real_network(
    invoke: Invoke, tmp_path: Path, home: Path
) -> None:
    invoke("init")
    result = invoke("testnet", "up", "--dir", home)
    assert result.exit_code == ExitCode.USAGE
    assert "no testnet" in result.stderr
    lie = invoke(
        "testnet", "node", "--liar", "--data-dir", tmp_path / "x", "--network",
        home / "network.toml", "--listen", "/ip4/127.0.0.1/tcp/0",
    )  # fmt: skip
    assert lie.exit_code == ExitCode.USAGE
    assert not (tmp_path / "x").exists()


def test_only_the_hidden_command_can_lie(invoke: Invoke, home: Path) -> None:
    invoke("init")
    assert invoke("run", "--liar").exit_code == ExitCode.USAGE
    (home / "node.toml").write_text("liar = true\n")
    assert invoke("config", "check").exit_code == ExitCode.USAGE
    assert "\n  node " not in invoke("testnet", "--help").stdout.split("Commands:")[1]


def test_more_liars_than_nodes_are_refused(invoke: Invoke, home: Path, tmp_path: Path) -> None:
    for command in (("testnet", "up", "--dir", tmp_path / "n"), ("demo",)):
        result = invoke(*command, "--nodes", 3, "--liars", 4, "--json")
        assert result.exit_code == ExitCode.USAGE
        assert "liars" in document(result)["error"]["message"]
    assert not (tmp_path / "n").exists()


def test_two_commands_do_not_start_the_same_testnet(invoke: Invoke, net: Path) -> None:
    import fcntl

    net.mkdir()
    descriptor = os.open(net / "testnet.lock", os.O_RDWR | os.O_CREAT, 0o600)
    fcntl.flock(descriptor, fcntl.LOCK_EX)
    try:
        result = invoke("testnet", "up", "--dir", net)
        assert result.exit_code == ExitCode.FAILED
        assert "another command" in result.stderr
    finally:
        os.close(descriptor)
