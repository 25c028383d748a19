"""Honest nodes whose processors round differently: they agree, and nobody's record suffers."""

from __future__ import annotations

import os
import platform
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from p2pfleet.evidence.verify import verify_results
from p2pfleet.sandbox.inside.onnx_writer import node, write_model
from p2pfleet.sandbox.inside.probe_values import floats
from tests.e2e.local import document
from tests.support.e2e.masked_nodes import (
    CHECKOUT,
    LEVELS,
    masked_network,
    packages,
)
from tests.support.waiting import wait_until

__all__ = ["packages"]

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.skipif(
        (sys.platform, platform.machine()) != ("linux", "x86_64"),
        reason="imitates x86-64 CPUs on Linux on x86-64 only",
    ),
]

UNITS, EXACT_UNITS = 220, 24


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


@pytest.mark.long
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
