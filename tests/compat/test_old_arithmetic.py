"""Quantised weights beside release 0.5.0, which let their products round the activations."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import onnx
import pytest
from onnx.helper import make_node as node

from p2pfleet.adapters.control import client as control
from tests.compat.interrupted import environment
from tests.compat.stored_tasks import EMBED, OUTPUT, TEXTS, read_rows, run, write_embedder
from tests.e2e.local import finished
from tests.sandbox.quantised_models import WIDTH, forms, tensors, unoptimised
from tests.support.e2e.releases import net, released  # noqa: F401
from tests.tasks.tiny import tokens_of, unit

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.long,
    pytest.mark.parametrize("old", ["0.5.0"], indirect=True),
    pytest.mark.filterwarnings("ignore:model has no modules"),
]

UNITS = 12
ROWS = np.random.default_rng(4).standard_normal((UNITS, WIDTH), np.float32)
TERMS = {"split": "0:1", "quorum": 2, "audit": 1.0}


@pytest.fixture(autouse=True)
def in_a_folder(tmp_path, monkeypatch):
    more = "job", "jobs", "submit", "reputation"
    monkeypatch.setattr(control, "STABLE_METHODS", (*control.STABLE_METHODS, *more))
    monkeypatch.chdir(tmp_path)
    for name, value in environment(tmp_path).items():
        monkeypatch.setenv(name, value)


def files(form: str) -> tuple[Path, list[Path]]:
    (model := Path(f"{form}.onnx").absolute()).write_bytes(forms()[form])
    np.savez(rows := Path("rows.npz").absolute(), x=ROWS)
    return model, [rows]


def error_of(client, job: str) -> float:
    """Return how far the results of a job with the form MatMul are from the right ones."""
    assert finished(client, job)["settled"] == UNITS
    client.call("results", job=job, output=str(folder := Path(job).absolute()))
    found = np.concatenate([np.load(one)["y"] for one in sorted(folder.glob("outputs/*.npz"))])
    wanted = unoptimised(forms()["MatMul"], x=ROWS)
    return np.abs(found - wanted).max() / np.abs(wanted).max()


def test_a_released_job_keeps_its_arithmetic_after_an_upgrade(net, old):  # noqa: F811
    with released(old):
        publisher = net.publisher()
    client = publisher.client
    begun = net.submit(*files("MatMul"), publisher, name="begun", **TERMS)
    publisher.stop()
    del publisher._arguments[:2]  # the release's import path
    publisher.start()
    anew = net.submit(*files("MatMul"), publisher, name="begun", **TERMS)
    assert anew != begun
    for _ in range(2):
        net.volunteer()
    assert error_of(client, anew) < 1e-5 < 1e-3 < error_of(client, begun)


@pytest.mark.parametrize(("axis", "reused"), [(0, len(TEXTS)), (1, 0)])
def test_only_the_rows_that_a_release_has_rounded_are_computed_again(old, axis, reused):
    write_embedder()
    (path,) = Path("model").rglob("*.onnx")
    model, scales = onnx.load(path), np.full(4, 0.01, np.float32)
    codes = np.random.default_rng(5).integers(0, 256, (4, 4)).astype(np.uint8)
    model.graph.node[1].CopyFrom(node("DequantizeLinear", ["codes", "scales"], ["w"], axis=axis))
    model.graph.node.append(node("MatMul", ["embedding", "w"], ["last_hidden_state"]))
    model.graph.initializer.extend(tensors(codes=codes, scales=scales))
    onnx.save(model, path)
    wanted = np.array([unit(tokens_of(text).mean(0) @ codes) for text in TEXTS])

    def is_right() -> bool:
        return np.abs([row["embedding"] for row in read_rows()] - wanted).max() < 1e-5

    line = f"{EMBED} {OUTPUT} --local"
    command = [sys.executable, "-m", "p2pfleet", *line.split()]
    subprocess.run(command, env=os.environ | {"PYTHONPATH": str(old)}, check=True)
    assert is_right() == bool(reused)
    done = run(line)
    assert (done["reused"], is_right()) == (reused, True)
    assert ("up to 0.5.0 are not reused" in str(done)) != bool(reused)
    assert run(line)["reused"] == len(TEXTS)
