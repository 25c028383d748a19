"""Nodes whose processors appear to lack some instructions."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from p2pfleet.config.network_file import save_network
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.local.fork_server import ForkServer
from tests.e2e.local import NodeProcess, finished
from tests.masked_cpus.package import build
from tests.support.waiting import wait_until

LEVELS = ("native", "avx2", "avx", "sse")
EACH = 2
LOOPBACK = "/ip4/127.0.0.1/tcp/0"
CHECKOUT = Path(__file__).parents[3]
JOB_S = 400.0


class MaskedNode(NodeProcess):
    """A volunteer whose onnxruntime takes the CPU for another one."""

    def __init__(self, data_dir: Path, network: Path, package: Path) -> None:
        super().__init__(
            data_dir, "testnet", "node", "--data-dir", data_dir, "--network", network,
            "--listen", LOOPBACK, "--slots", "1", "--role", "volunteer",
        )  # fmt: skip
        self._paths = os.pathsep.join([str(package), str(CHECKOUT), os.environ["PYTHONPATH"]])

    def begin(self, starter: ForkServer) -> None:
        """Start without waiting. ``starter`` keeps the PYTHONPATH of its first node."""
        with self._log.open("ab") as log, patch.dict(os.environ, PYTHONPATH=self._paths):
            self.process = starter.start(self._arguments, log.fileno())


@pytest.fixture(scope="module")
def packages(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Path]]:
    """A folder for PYTHONPATH for each level."""
    folder = tmp_path_factory.mktemp("cpus")
    first = build(LEVELS[0], folder / LEVELS[0])
    others = {level: build(level, folder / level, like=first) for level in LEVELS[1:]}
    yield {LEVELS[0]: first, **others}
    # It is too large to lie about until pytest clears its old folders.
    for library in folder.glob("*/onnxruntime/capi/*.so"):
        library.unlink()


class Network:
    """A publisher, and volunteers of several levels."""

    def __init__(self, owner: NodeProcess, volunteers: list[MaskedNode]) -> None:
        self.owner = owner
        self.volunteers = volunteers

    def classes(self) -> dict[str, str]:
        """The numeric class of each volunteer, as the publisher's ``peers`` shows it."""
        return {
            row["peer"]: row["numeric_class"]
            for row in self.owner.client.call("peers")
            if "volunteer" in row["roles"]
        }

    def run(self, model: Path, inputs: Path, results: Path, **terms: Any) -> dict[str, Any]:
        """Publish a job, wait for its end, fetch its results."""
        client = self.owner.client
        terms = {"name": "layers", "split": "0:1", "batch": 1, **terms}
        answer = client.call("submit", model=str(model), inputs=[str(inputs)], **terms)
        found = finished(client, answer["job"], JOB_S)
        client.call("results", job=answer["job"], output=str(results))
        return found

    def alike(self) -> set[str]:
        """The volunteers of the publisher's numeric class."""
        own = self.owner.client.call("status")["sandbox"]["numeric_class"]
        return {peer for peer, theirs in self.classes().items() if theirs == own}

    def voters(self, job: dict[str, Any]) -> set[str]:
        """The volunteers that voted in a job."""
        shares = self.owner.client.call("account", job=job["id"])["shares"]
        return {one["peer"] for one in shares} & self.classes().keys()

    def contradicted(self) -> dict[str, int]:
        """How often the publisher holds something against each volunteer that it has met."""
        return {row["peer"]: row["contradicted"] for row in self.owner.client.call("reputation")}


@contextlib.contextmanager
def masked_network(folder: Path, packages: dict[str, Path], each: int = EACH) -> Iterator[Network]:
    """Start a publisher, and ``each`` volunteers for every level in ``packages``."""
    file = folder / "network.toml"
    network = NetworkFile(NetworkParameters("testnet-classes", testnet=True))
    save_network(file, network)
    owner = NodeProcess(
        folder / "owner", "run", "--profile", "publisher", "--network", file,
        "--data-dir", folder / "owner", "--listen", LOOPBACK,
    )  # fmt: skip
    volunteers: list[MaskedNode] = []
    starters = {level: ForkServer() for level in packages}
    try:
        owner.start()
        addresses = tuple(owner.client.call("status")["addresses"])
        save_network(file, NetworkFile(network.parameters, addresses))
        for level, package in packages.items():
            for number in range(each):
                volunteer = MaskedNode(folder / f"{level}-{number}", file, package)
                volunteer.begin(starters[level])
                volunteers.append(volunteer)
        found = Network(owner, volunteers)

        def met() -> bool:
            for one in volunteers:
                assert one.process is not None
                assert one.process.poll() is None, f"a node ended:\n{one.log()[-2000:]}"
            return len(found.classes()) == len(volunteers)

        wait_until("the publisher knows every volunteer", met)
        yield found
    finally:
        for process in (*volunteers, owner):
            if process.process is not None:
                process.process.terminate()
        for process in (*volunteers, owner):
            process.stop()
        for starter in starters.values():
            starter.close()
