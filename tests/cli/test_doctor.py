"""``doctor``: what is wrong is named, with what to do; only problems make it fail."""

from __future__ import annotations

import errno
import os
import resource
import shutil
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import pytest
import trio

from p2pfleet.adapters.control.socket_path import SOCKET_NAME
from p2pfleet.adapters.store.data_folder import lock_data_dir
from p2pfleet.adapters.store.packs import FilePacks
from p2pfleet.adapters.store.policy_state_file import POLICY_STATE_FILE
from p2pfleet.adapters.store.sqlite_store import SqliteStore
from p2pfleet.cli.doctor import command
from p2pfleet.config.node_file import load_config
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.core.model.network import SignedRequirement
from p2pfleet.doctor import installation, machine, network, sensors, start
from p2pfleet.doctor.finding import CheckContext
from p2pfleet.node.app import open_node
from p2pfleet.node.telemetry_setup import read_sources
from p2pfleet.node.work_filter import WORK_FILE
from p2pfleet.ports.replies.node import STATUS
from p2pfleet.system import readings
from p2pfleet.system.channel import short_path
from tests.cli.conftest import Invoke, document
from tests.cli.fake_node import RUNNING, FakeNode, serving

NO_LIMITS = '[energy]\nbased_on = "none"\n'
GREETING = b"\x13/multistream/1.0.0\n"


def levels(found: dict[str, Any]) -> dict[str, str]:
    return {one["check"]: one["level"] for one in found["checks"]}


def advice(found: dict[str, Any], check: str) -> str:
    return next(str(one["advice"]) for one in found["checks"] if one["check"] == check)


def test_before_anything_is_set_up_it_tries_the_sandbox_and_says_where_to_begin(
    invoke: Invoke,
) -> None:
    found = document(invoke("doctor", "--json"))
    assert found["running"] is False
    assert {"files", "network", "processes"} <= {
        one["name"] for one in found["sandbox"]["properties"]
    }
    assert "p2pfleet init" in advice(found, "configuration")
    assert levels(found)["data folder"] == "warning"


def test_of_a_running_node_it_takes_the_nodes_own_word(invoke: Invoke, home: Path) -> None:
    invoke("init")
    with serving(home) as node:
        told = {**node.status(), "meter": "rapl", "reachable": True, "heard_s": {
            "is_on_battery": 3.0, "others_cpu_pct": 4.0}}  # fmt: skip
        node.answers["status"] = lambda _: told
        result = invoke("doctor", "--json")
    found = document(result)
    assert result.exit_code == 0, result.output
    assert found["sandbox"] == told["sandbox"]
    assert levels(found) | {
        "sandbox": "ok", "peers": "ok", "reachability": "ok", "sensors": "ok", "meter": "ok",
        "data folder": "ok", "configuration": "ok", "versions": "ok",
    } == levels(found)  # fmt: skip


def test_a_problem_makes_it_fail_and_is_told_with_its_remedy(invoke: Invoke, home: Path) -> None:
    invoke("init")
    (home / "identity.key").chmod(0o640)
    with serving(home) as node:
        wrong = "this machine's clock is 3 min ahead of its peers': set it (timedatectl)"
        told = {**node.status(), "clock": {"ahead_ms": 180_000, "warning": wrong}}
        node.answers["status"] = lambda _: told
        result = invoke("doctor")
    assert result.exit_code == ExitCode.FAILED
    assert "-> Run: chmod 600" in result.stdout
    assert "-> Set it (timedatectl)." in result.stdout
    assert "2 to fix" in result.stdout


def test_a_node_that_hangs_is_a_problem_and_holds_nothing_up(
    invoke: Invoke, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    invoke("init")
    monkeypatch.setattr(command, "ANSWER_S", 0.2)
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as hung:
        with short_path(home / SOCKET_NAME) as path:
            hung.bind(path)
        hung.listen()
        result = invoke("doctor", "--json")
    assert result.exit_code == ExitCode.FAILED
    assert levels(document(result))["node"] == "problem"


def test_a_configuration_with_mistakes_is_one_problem_among_others(
    invoke: Invoke, home: Path, node: FakeNode
) -> None:
    invoke("init")
    (home / "node.toml").write_text("slots = 'many'\n")
    found = document(invoke("doctor", "--json"))
    assert levels(found)["configuration"] == "problem"
    assert levels(found)["sandbox"] == "ok"


# ---- one by one ----------------------------------------------------------------------------------


def patient(home: Path, text: str = NO_LIMITS, **status: Any) -> CheckContext:
    """A folder with this node.toml, and a node that says ``status`` if anything."""
    (home / "node.toml").write_text(text)
    config = load_config(None, data_dir=home, read_sections=read_sources)
    told = STATUS.decode(FakeNode(home).status() | status) if status else None
    return CheckContext(home, config, told)


def test_a_file_of_somebody_else_in_the_folder_is_found(invoke: Invoke, home: Path) -> None:
    if os.geteuid() != 0:
        pytest.skip("only root can give a file away")
    invoke("init")
    assert installation.folder(CheckContext(home)).level == "ok"
    os.chown(home / "network.toml", 12345, 12345)
    found = installation.folder(CheckContext(home))
    assert found.level == "problem"
    assert "network.toml" in found.seen
    assert "chown" in found.advice


def test_a_grant_that_the_disk_does_not_have_is_a_warning_and_a_full_disk_a_problem(
    invoke: Invoke, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Usage(NamedTuple):
        free: int

    invoke("init")
    examined = patient(home, f"disk_mb = 1000\n{NO_LIMITS}")
    for free_mb, level in ((5000, "ok"), (900, "warning"), (100, "problem")):
        monkeypatch.setattr(shutil, "disk_usage", lambda _, free=free_mb: Usage(free * 2**20))
        assert machine.disk(examined).level == level


def test_a_reading_that_the_system_lacks_is_named_before_the_first_start(
    invoke: Invoke, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(readings, "KERNEL_FILES", False)
    monkeypatch.setattr(readings, "connection", lambda: readings.Connection("wifi", None))
    invoke("init")
    default = (home / "node.toml").read_text()
    (found,) = sensors.sensors(patient(home, default))
    assert (found.level, "heat limit has no effect" in found.seen) == ("ok", True)
    for limit in ("metered_daily_mb", "max_cpu_celsius"):
        (found,) = sensors.sensors(patient(home, f"{NO_LIMITS}\n{limit} = 70\n"))
        assert (found.level, f"{limit} keeps the node paused" in found.seen) == ("warning", True)


def test_few_file_descriptors_are_told_of_the_process_that_runs(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (512, 4096))
    assert machine.descriptors(CheckContext(tmp_path)).level == "warning"
    monkeypatch.undo()
    own = CheckContext(tmp_path, status={"pid": os.getpid(), "open_files": 9})
    soft = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    assert machine.descriptors(own).seen.startswith(f"{soft} at a time; the node holds 9")


def test_an_onnxruntime_older_than_the_network_asks_for_is_a_problem(
    invoke: Invoke, home: Path
) -> None:
    invoke("init")
    examined = patient(home)
    assert examined.config is not None
    assert [one.level for one in installation.versions(examined)] == ["ok"]
    asked = SignedRequirement("999.1", 1, 1, b"")
    net = msgspec.structs.replace(examined.config.network, requirement=asked)
    newer = msgspec.structs.replace(examined.config, network=net)
    (found,) = installation.versions(CheckContext(home, newer))
    assert found.level == "problem"
    assert "999.1" in found.seen


def test_a_car_without_telemetry_and_a_source_that_fell_silent(invoke: Invoke, home: Path) -> None:
    invoke("init")
    (found,) = sensors.sensors(patient(home, '[energy]\nbased_on = "vehicle"'))
    assert found.level == "problem"
    assert "p2pfleet telemetry setup" in found.advice
    text = f"{NO_LIMITS}max_cpu_celsius = 80\nstale_after_s = 60"
    fresh = patient(home, text, heard_s={"cpu_celsius": 5.0})
    assert [one.level for one in sensors.sensors(fresh)] == ["ok"]
    lost = {"name": "teslamate", "connected": False, "trouble": "The broker is gone.", "advice": ""}
    whole = {**lost, "connected": True, "trouble": "Nobody tells of the network."}
    cut = patient(
        home, text, heard_s={"cpu_celsius": 5.0}, energy={**RUNNING, "sources": [lost, whole]}
    )
    assert [one.seen for one in sensors.sensors(cut)] == ["teslamate: The broker is gone."]
    new = patient(home, text, heard_s={}, uptime_s=1.0)
    assert [one.level for one in sensors.sensors(new)] == ["unknown"]
    for heard, word in (({"cpu_celsius": 300.0}, "5 min 0 s ago"), ({}, "never reported")):
        (old,) = sensors.sensors(patient(home, text, heard_s=heard))
        assert old.level == "warning"
        assert word in old.seen
        assert "energy.max_cpu_celsius = false" in old.advice


def test_a_price_from_the_tariff_is_not_missing(invoke: Invoke, home: Path) -> None:
    invoke("init")
    text = f'{NO_LIMITS}power_source = "cheap"\nmax_price_per_kwh = 0.3'
    readings = {"price_per_kwh": {"value": 0.2, "age_s": None, "stale": False}}

    assert sensors._silent(patient(home, text, heard_s={}))
    assert not sensors._silent(patient(home, text, heard_s={}, readings=readings))


@contextmanager
def listener(answer: bytes | None) -> Iterator[str]:
    """An address where somebody says ``answer`` to whoever connects; ``None``: says nothing."""
    server = socket.create_server(("127.0.0.1", 0))

    def serve() -> None:
        connection, _ = server.accept()
        with connection:
            if answer is not None:
                connection.sendall(answer)
            while connection.recv(64):
                pass

    thread = threading.Thread(target=serve, daemon=True)
    thread.start()
    yield f"/ip4/127.0.0.1/tcp/{server.getsockname()[1]}/p2p/x"
    thread.join(10)
    server.close()


def test_only_what_greets_like_a_node_counts_as_an_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(network, "DIAL_S", 0.5)
    with (
        listener(GREETING + b"\x07/noise\n") as node,
        listener(b"HTTP/1.1 400 Bad Request\r\n\r\n") as other,
        listener(None) as mute,
    ):
        said = trio.run(network.dial, [node, other, mute, "/ip4/127.0.0.1/tcp/1/p2p/x"], False)
    assert said[0] == ""
    assert said[1] == "the service at this address is not a p2pfleet node"
    assert said[2] == "no answer"
    assert said[3]


def test_nobody_answers_is_worse_for_a_newcomer_than_for_who_knows_the_network(
    invoke: Invoke, home: Path
) -> None:
    invoke("init")
    peer = "12D3KooWDpJ7As7BWAwRMfu1VU2WCqNjvq387JEYKDBj4kx6nXTN"
    closed = patient(home, f'bootstrap = ["/ip4/127.0.0.1/tcp/1/p2p/{peer}"]\n{NO_LIMITS}')
    assert trio.run(network.bootstrap, closed).level == "problem"
    (home / "node.sqlite").touch()
    assert trio.run(network.bootstrap, closed).level == "warning"


@pytest.mark.parametrize(
    ("reachable", "address", "level"),
    [
        (True, "/ip4/203.0.113.7/tcp/1/p2p/x", "ok"),
        (False, "/ip4/203.0.113.7/tcp/1/p2p/x/p2p-circuit/p2p/y", "ok"),
        (False, "/ip4/192.168.1.7/tcp/1/p2p/x", "warning"),
        (None, "/ip4/192.168.1.7/tcp/1/p2p/x", "unknown"),
        (None, "/ip4/127.0.0.1/tcp/1/p2p/x", "ok"),
    ],
)
def test_reachability_is_what_the_peers_found(
    tmp_path: Path, reachable: bool | None, address: str, level: str
) -> None:
    status = {"addresses": [address], "reachable": reachable, "projects": []}
    assert network.reachability(CheckContext(tmp_path, status=status)).level == level


def start_findings(home: Path) -> list[tuple[str, str]]:
    config = load_config(None, data_dir=home, read_sections=read_sources)
    return [(one.level, one.seen) for one in trio.run(start.obstacles, CheckContext(home, config))]


def refusal_of_run(home: Path) -> str:
    async def main() -> None:
        async with open_node(load_config(None, data_dir=home, roles=("publisher",))):
            pass

    with pytest.raises(P2pfleetError) as caught:
        trio.run(main)
    return caught.value.message


@pytest.fixture
def used(invoke: Invoke, home: Path) -> Path:
    """A data folder with the stores that a first run leaves."""
    invoke("init")
    (home / "node.toml").write_text(f'listen = ["/ip4/127.0.0.1/tcp/0"]\nmdns = false\n{NO_LIMITS}')
    SqliteStore.open(home / "node.sqlite").close()
    FilePacks(home / "packs", 2**26).close()
    return home


def test_it_changes_nothing_in_a_sound_folder(used: Path) -> None:
    before = {path: path.is_file() and path.read_bytes() for path in used.rglob("*")}
    assert [level for level, _ in start_findings(used)] == ["ok"]
    assert {path: path.is_file() and path.read_bytes() for path in used.rglob("*")} == before


@pytest.mark.parametrize("name", ["node.sqlite", "packs/packs.sqlite", "VERSION"])
def test_it_refuses_a_damaged_store_in_the_words_of_run(used: Path, name: str) -> None:
    file = used / name
    file.write_bytes(file.read_bytes()[:5000] if file.exists() else b"p2pfleet data folder 99")
    assert start_findings(used) == [("problem", refusal_of_run(used))]


@pytest.mark.parametrize("name", ["machines.json", POLICY_STATE_FILE, WORK_FILE])
def test_a_damaged_state_file_is_a_problem(used: Path, name: str) -> None:
    (used / name).write_text("{")
    ((level, seen),) = start_findings(used)
    assert (level, name in seen) == ("problem", True)


def test_a_port_in_use_and_a_held_folder_are_problems(used: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken, lock_data_dir(used):
        address = f"/ip4/127.0.0.1/tcp/{taken.getsockname()[1]}"
        (used / "node.toml").write_text(f'listen = ["{address}"]\n{NO_LIMITS}')
        (_, held), (_, port) = start_findings(used)
    assert "another node" in held
    assert f"cannot listen on {address}" in port


def test_a_read_only_folder_makes_it_fail(
    invoke: Invoke, used: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(_: Path) -> None:
        raise OSError(errno.EROFS, "Read-only file system")

    monkeypatch.setattr(start, "try_writing", refuse)
    found = document(invoke("doctor", "--json"))
    assert (found["fit"], levels(found)["start"]) == (False, "problem")
    assert "Mount it for writing" in advice(found, "start")


def test_more_slots_than_the_cgroup_has_cores_are_a_warning(
    invoke: Invoke, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    invoke("init")
    monkeypatch.setattr(machine, "usable_cores", lambda pid: {77: 2}[pid])
    found = machine.cores(patient(home, f"slots = 3\n{NO_LIMITS}", pid=77))
    assert (found.level, found.advice) == ("warning", "Lower slots in node.toml to 2.")
