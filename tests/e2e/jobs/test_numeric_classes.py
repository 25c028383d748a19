"""Honest nodes whose processors round differently: they agree, and nobody's record suffers."""

from __future__ import annotations

import contextlib
import os
import platform
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest

from p2pfleet.config.network_file import save_network
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.evidence.verify import verify_results
from p2pfleet.local.fork_server import ForkServer
from p2pfleet.sandbox.inside.onnx_writer import node, write_model
from p2pfleet.sandbox.inside.probe_values import floats
from tests.e2e.local import NodeProcess, document, finished, wait_until
from tests.masked_cpus.package import build

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.skipif(
        (sys.platform, platform.machine()) != ("linux", "x86_64"),
        reason="imitates x86-64 CPUs on Linux on x86-64 only",
    ),
]

LEVELS = ("native", "avx2", "avx", "sse")
EACH = 2
UNITS, EXACT_UNITS = 220, 24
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


@pytest.fixture(scope="module")
def float_model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A small network of layers whose last digits depend on the instruction set: the convolution
    parts AVX from SSE, the products AVX2 from AVX, the softmax AVX-512 from AVX2."""
    nodes = [
        node("Conv", "x k", "c", group=3, pads=(1, 1, 1, 1)), node("Tanh", "c", "t"),
        node("Flatten", "t", "f", axis=1),
        node("MatMul", "f w0", "m0"), node("Tanh", "m0", "t0"),
        node("MatMul", "t0 w1", "m1"), node("Softmax", "m1", "s", axis=-1),
        node("MatMul", "s w2", "y"),
    ]  # fmt: skip
    constants = {
        "k": floats(2, 3, 1, 3, 3), "w0": (floats(3, 627, 48) / 5).astype(np.float32),
        "w1": floats(4, 48, 64), "w2": floats(5, 64, 32),
    }  # fmt: skip
    model = write_model(nodes, {"x": floats(1, 1, 3, 11, 19)}, {"y": "float32"}, constants)
    path = tmp_path_factory.mktemp("model") / "layers.onnx"
    path.write_bytes(model)
    return path


def _inputs(path: Path, units: int) -> Path:
    random = np.random.default_rng(7)
    np.savez(path, x=random.standard_normal((units, 3, 11, 19)).astype(np.float32))
    return path


_ANSWERS = """
import hashlib, sys
import numpy as np
import p2pfleet
from p2pfleet.sandbox.inside.model import open_session
session = open_session(open(sys.argv[1], "rb").read())
for row in np.load(sys.argv[2])["x"]:
    (answer,) = session.run(["y"], {"x": row[None]})
    print(hashlib.sha256(answer.tobytes()).hexdigest())
"""


def _digests(package: Path, model: Path, inputs: Path) -> list[str]:
    """What a CPU of this level says to each unit."""
    paths = os.pathsep.join(map(str, (package, CHECKOUT)))
    done = subprocess.run(
        [sys.executable, "-P", "-c", _ANSWERS, str(model), str(inputs)],
        env=os.environ | {"PYTHONPATH": paths},
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )
    return done.stdout.split()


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


def test_honest_nodes_of_four_numeric_classes_agree_and_lose_no_reputation(
    packages: dict[str, Path], float_model: Path, tmp_path: Path
) -> None:
    inputs = _inputs(tmp_path / "inputs.npz", UNITS)
    few = _inputs(tmp_path / "few.npz", EXACT_UNITS)
    answers = {level: _digests(packages[level], float_model, inputs) for level in LEVELS}
    # Without AVX-512 a machine's own class is that of AVX2: three are left.
    wanted = len(LEVELS) - (answers["native"] == answers["avx2"])
    differing = sum(len(set(unit)) == wanted for unit in zip(*answers.values(), strict=True))
    assert differing > UNITS // 5, "all classes differ in many units"

    with masked_network(tmp_path, packages) as network:
        classes = network.classes()
        assert len(set(classes.values())) == wanted
        assert "" not in classes.values()

        job = network.run(float_model, inputs, tmp_path / "near", quorum=3, max_wrong=0.1)
        assert (job["settled"], job["failed"]) == (UNITS, 0), job
        assert job["basis"]["ratchet"]
        assert 0 < job["basis"]["wrong_share_max"] <= 0.1
        judged = network.contradicted()
        assert set(judged) == set(classes), "everybody took part"
        assert not any(judged.values()), judged
        proof = verify_results(tmp_path / "near")
        assert proof.problems == ()
        assert proof.settled == UNITS
        # In how many depends on who is quick: some classes often give equal bytes.
        assert proof.endorsed >= 5, "votes for other digests stand in certificates"

        # Byte for byte, only the publisher's class takes part.
        exact = network.run(float_model, few, tmp_path / "exact", quorum=2, tolerance=False)
        assert (exact["state"], exact["settled"]) == ("completed", EXACT_UNITS)
        assert (exact["basis"]["wrong"], exact["basis"]["near"]) == (0, 0)
        assert network.voters(exact) <= network.alike()
        assert not any(network.contradicted().values()), network.contradicted()
        assert verify_results(tmp_path / "exact").problems == ()
        assert verify_results(tmp_path / "exact").endorsed == 0


def test_without_volunteers_of_its_class_a_job_names_the_option_that_completes_it(
    packages: dict[str, Path], float_model: Path, tmp_path: Path
) -> None:
    inputs = _inputs(tmp_path / "inputs.npz", EXACT_UNITS)
    with masked_network(tmp_path, {"sse": packages["sse"]}) as network:
        assert not network.alike()
        client = network.owner.client
        submit = (
            "submit", float_model, inputs, "--split", "0:1", "--exact",
            "--data-dir", tmp_path / "owner",
        )  # fmt: skip
        (warning,) = document(*submit, "--dry-run")["warnings"]
        assert "2 have another numeric class" in warning
        assert "--audit 0" in warning

        pinned = document(*submit)
        own_class = client.call("status")["sandbox"]["numeric_class"]
        assert pinned["terms"]["numeric_class"] == own_class[:24]
        job = pinned["job"]["id"]
        wait_until(
            "the job says why it waits",
            lambda: "--audit 0 accepts other classes" in client.call("job", job=job)["reason"],
        )
        assert document(*submit)["resumed"]

        done = document(*submit, "--audit", "0", "--wait")
        assert done["terms"]["numeric_class"] is None
        assert (done["job"]["state"], done["job"]["settled"]) == ("completed", EXACT_UNITS)
        assert done["job"]["basis"]["wrong_share_max"] is None
        assert "confidence" not in done["job"]["basis"]["sentence"]

        assert client.call("job", job=job)["votes"] == 0
        client.call("cancel", job=job)
        again = document("job", "retry", job, "--audit", "0", "--wait", *submit[-2:])
        assert again["job"]["settled"] == EXACT_UNITS
        assert not any(network.contradicted().values()), network.contradicted()
