"""Generation across numeric classes and releases, and with the exports of a published model."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import numpy as np
import pytest

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.core.model.decoding import Decoding
from tests.e2e.local import finished
from tests.e2e.small_network import small_network
from tests.generation import classes
from tests.generation.exports import exported
from tests.generation.networks import CHECKOUT, answers, publish, volunteer
from tests.generation.tiny import VOCABULARY, Plain, decoder
from tests.support.models.processors import here, older_cpu
from tests.support.waiting import wait_until

__all__ = ["older_cpu"]

pytestmark = [pytest.mark.long, pytest.mark.e2e]


@pytest.fixture
def net(tmp_path):
    with small_network(tmp_path / "net") as network:
        yield network


@here
def test_two_classes_accept_10000_tokens_of_smollm2_from_each_other(older_cpu, tmp_path):
    def run(package, step, half):
        environment = os.environ | {"PYTHONPATH": f"{package}:{CHECKOUT}"}
        command = [sys.executable, "-m", classes.__name__, step, str(half), tmp_path]
        return json.loads(subprocess.check_output(command, env=environment))

    for kind, _ in classes.GROUPS:
        exported(kind)  # in the child, the exporter would print into the JSON
    for half, (first, second) in enumerate([(older_cpu, CHECKOUT), (CHECKOUT, older_cpu)]):
        generated, checked = run(first, "generate", half), run(second, "check", half)
        print(f"{classes.DECODINGS[half]}: sketch differs by {checked['largest']:.1e} at most")
        assert generated["class"] != checked["class"]
        assert checked["verdicts"] == ["same"] * 80


@here
def test_volunteers_of_two_classes_are_never_penalised(net, older_cpu):
    """The publisher audits every answer. A model that regenerates is left to its own class.

    One volunteer decodes its share of the 10,240 tokens in one group, the other in four.
    """
    native, older = volunteer(net), volunteer(net, package=older_cpu, slots=4)
    prompts = np.random.default_rng(0).integers(0, VOCABULARY, (20, 9)).tolist()
    for layout, decoding in (
        ("optimum", Decoding(256)),
        ("genai", Decoding(256, (), 10**6, 900_000)),
    ):
        job = publish(net, decoder(layout), prompts, decoding, audit=1.0)
        basis = finished(net.owner.client, job, 600)["basis"]
        assert (basis["executed"], basis["wrong"], basis["near"]) == (20, 0, 0)
    assert [net.records()[one.peer] for one in (native, older)] == [(40, 0), (40, 0)]

    job = publish(net, decoder(dynamic=True), prompts[:2], Decoding(8))
    reason = "1 has another numeric class"
    wait_until(
        "the job says why", lambda: reason in net.owner.client.call("job", job=job)["reason"]
    )
    wait_until(
        "the other class skips it",
        lambda: any("numeric class" in row["reason"] for row in older.client.call("jobs")),
    )
    volunteer(net)
    assert finished(net.owner.client, job)["settled"] == 2
    assert net.records()[older.peer] == (40, 0)


def test_the_builders_export_of_smollm2_gives_what_plain_onnxruntime_gives(net):
    folder = exported("genai")
    prompts = classes.prompts(folder)[::27]
    net.owner.client = ControlClient(net.owner.data_dir, timeout_s=600)
    for _ in range(2):
        volunteer(net)
    job = publish(net, folder / "model.onnx", prompts, Decoding(32, (2,)))
    assert finished(net.owner.client, job, 900)["settled"] == len(prompts)
    plain = Plain(folder / "model.onnx", head_size=64)
    assert answers(net, job, len(prompts)) == [plain.greedy(one, 32, (2,)) for one in prompts]
    assert all(contradicted == 0 for _, contradicted in net.records().values())
