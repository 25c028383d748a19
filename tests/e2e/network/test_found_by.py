"""A testnet without its first node: a new car finds the others, and ``peers`` says how."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import AbstractContextManager
from pathlib import Path

import pytest

from p2pfleet.config.network_file import load_network, save_network
from p2pfleet.core.model.ids import parse_peer
from p2pfleet.core.model.network import NetworkFile
from tests.e2e.local import (
    NodeProcess,
    Testnet,
    affine_model,
    document,
    inputs,
    node,
    p2pfleet,
    running_testnet,
)
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e

NODES = 4


@pytest.fixture(scope="module")
def testnet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Testnet]:
    with running_testnet(tmp_path_factory.mktemp("found"), NODES, fresh=True) as running:
        running.kill(0)
        yield running


@pytest.fixture
def closed_port() -> Iterator[int]:
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        yield held.getsockname()[1]


def live_ids(testnet: Testnet) -> list[str]:
    return [testnet.client(number).call("ping")["peer"] for number in range(1, NODES)]


def found_by(car: NodeProcess) -> dict[str, str]:
    return {one["peer"]: one["found_by"] for one in car.client.call("peers")}


def test_later_nodes_have_smaller_ids_and_so_dial_the_earlier_ones(testnet: Testnet) -> None:
    ids = list(map(parse_peer, live_ids(testnet)))
    assert ids == sorted(ids, reverse=True)


def test_a_new_car_that_knows_one_address_finds_the_others_only_by_the_dht(
    testnet: Testnet, tmp_path: Path, closed_port: int
) -> None:
    entry, *others = live_ids(testnet)
    address = testnet.client(1).call("status")["addresses"][0]
    network = tmp_path / "network.toml"
    save_network(network, NetworkFile(load_network(testnet.network).parameters, (address,)))
    # As behind a carrier's NAT, nobody can dial the car. So no peer is there before it dials.
    settings = (
        f'announce = ["/ip4/127.0.0.1/tcp/{closed_port}"]\n'
        'relay = "off"\nupnp = false\nmdns = false\n'
    )
    on, off = tmp_path / "on", tmp_path / "off"

    def add_settings(folder: Path, lines: str) -> None:
        (folder / "node.toml").write_text(lines + (folder / "node.toml").read_text())

    def run(folder: Path) -> AbstractContextManager[NodeProcess]:
        return node(folder, "run", "--data-dir", folder, "--listen", "/ip4/127.0.0.1/tcp/0")

    for folder, lines in ((on, settings), (off, f"{settings}dht = false\n")):
        document(
            "init", "--profile", "vehicle", "--agree", "--network", network, "--data-dir", folder
        )
        add_settings(folder, lines)

    with run(off) as without:
        wait_until("the car without the DHT has a peer", lambda: found_by(without))
        with run(on) as car:
            wait_until("the car has found all", lambda: len(found_by(car)) == NODES - 1)
            assert found_by(car) == {entry: "bootstrap", **dict.fromkeys(others, "dht")}
            heading, *rows = p2pfleet("peers", "--data-dir", on).stdout.splitlines()
            column = heading.index("found by")
            shown = {row.split()[0]: row[column:].split()[0] for row in rows}
            assert shown == {entry: "bootstrap", **dict.fromkeys(others, "DHT")}
        # It has had longer than the other car needed.
        assert found_by(without) == {entry: "bootstrap"}
        seen = {one["peer"]: one["found_by"] for one in testnet.client(1).call("peers")}
        assert seen[without.client.call("ping")["peer"]] == "inbound"

    add_settings(on, "dht = false\n")
    with run(on) as car:
        wait_until("the car is back with all", lambda: len(found_by(car)) == NODES - 1)
        assert found_by(car) == {entry: "bootstrap", **dict.fromkeys(others, "remembered")}


def test_a_volunteer_says_from_whom_it_heard_of_a_finished_job(
    testnet: Testnet, tmp_path: Path
) -> None:
    model, files = affine_model(tmp_path / "model.onnx"), inputs(tmp_path / "inputs", 2)
    place = "--network", testnet.network, "--data-dir", tmp_path / "publisher"
    job = document("submit", model, *files, *place, "--output", tmp_path / "results")["job"]
    assert "heard" not in job

    volunteer = "--data-dir", testnet.directory / f"node-{NODES - 1}"
    client = testnet.client(NODES - 1)
    wait_until(
        "it has the closure", lambda: [one["state"] for one in client.call("jobs")] == ["completed"]
    )
    (listed,) = document("job", "list", *volunteer)
    source, by = listed["heard"]["from"], listed["heard"]["by"]
    ways = {"gossip", "publisher" if source == job["publisher"] else "repair"}
    assert by in ways
    assert source in {job["publisher"], *live_ids(testnet)[:-1]}
    assert document("job", "show", job["id"][:12], *volunteer)["heard"] == listed["heard"]
    shown = p2pfleet("job", "show", job["id"][:12], *volunteer).stdout.splitlines()
    (line,) = [line for line in shown if line.startswith("heard of")]
    assert line.endswith("its publisher" if by == "publisher" else f"{by} from {source}")
