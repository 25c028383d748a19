"""Machines of one owner, as real nodes: each tells those that are listed on it, nobody else."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from p2pfleet.config.network_file import load_network, save_network
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from tests.e2e.local import NodeProcess, document, p2pfleet
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e


def test_an_owner_sees_machines_together_and_one_that_left_as_it_was_last(tmp_path: Path) -> None:
    network = tmp_path / "mine.toml"
    save_network(network, NetworkFile(NetworkParameters("mine", testnet=True)))
    with ExitStack() as stack:

        def machine(name: str) -> NodeProcess:
            folder = tmp_path / name
            document("init", "--network", network, "--data-dir", folder)
            node = NodeProcess(
                folder, "run", "--data-dir", folder, "--listen", "/ip4/127.0.0.1/tcp/0"
            )
            stack.callback(node.stop)
            node.start()
            return node

        way = machine("way")  # a stranger: both others know its address only
        addresses = way.client.call("status")["addresses"]
        save_network(network, NetworkFile(load_network(network).parameters, tuple(addresses)))
        car, laptop = machine("car"), machine("laptop")
        names = {one: one.client.call("ping")["peer"] for one in (car, laptop, way)}

        def seen(by: NodeProcess, name: str) -> dict[str, Any]:
            listed = document("machines", "--data-dir", by.data_dir)["machines"]
            return next(one for one in listed if one["name"] == name)

        def add(on: NodeProcess, name: str, other: NodeProcess) -> None:
            document("machines", "add", name, names[other], "--data-dir", on.data_dir)

        add(laptop, "car", car)
        add(way, "car", car)
        wait_until("the car says nothing", lambda: seen(laptop, "car")["state"] == "silent")
        add(car, "laptop", laptop)
        wait_until("the car answers", lambda: seen(laptop, "car")["state"] == "here")
        assert p2pfleet("pause", "--data-dir", car.data_dir).returncode == 0
        told = seen(laptop, "car")["report"]
        assert told["action"] == "pause"
        assert "you asked for it" in told["sentence"]
        assert seen(way, "car")["report"] is None, "a stranger was told"

        car.stop()
        wait_until("the car is away", lambda: seen(laptop, "car")["state"] == "away")
        assert seen(laptop, "car")["report"]["sentence"] == told["sentence"]
