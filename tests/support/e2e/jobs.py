"""Inputs and commands for jobs on real nodes."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import pytest
from onnx import numpy_helper

from p2pfleet.adapters.store import SqliteStore
from p2pfleet.core.model.ids import parse_job
from p2pfleet.core.wire.codec import decode
from p2pfleet.core.wire.messages import Certificate
from p2pfleet.core.wire.names import MAX_FRAME_BYTES
from p2pfleet.core.wire.tensors import Tensor, encode_bundle
from p2pfleet.resources import resource_path
from p2pfleet.tasks.pictures import encoder as pictures
from tests.e2e.local import Testnet, p2pfleet
from tests.tasks.tiny import STEPS, picture_model, softmax


def ledger(data_dir: Path, job: str) -> dict[int, tuple[str, bytes]]:
    """Digest by unit of what is certified or settled, straight from the store."""
    store = SqliteStore.open(data_dir / "node.sqlite")
    try:
        found = {}
        for unit, state, detail in store.units(parse_job(job)):
            if state in ("certified", "settled"):
                certificate: Certificate = decode(detail, Certificate, MAX_FRAME_BYTES)
                found[unit] = (state, bytes(certificate.digest))
        return found
    finally:
        store.close()


FOLDER = "P2PFLEET_HOSTILE_MODELS"
TERMS: dict[str, Any] = {"cpu_s": 0.5, "memory_mb": 256, "output_mb": 16, "lease_s": 20}


def bundle_of(feeds: dict[str, Any]) -> bytes:
    return encode_bundle(
        tuple(
            Tensor(name, value.dtype.name, value.shape, value.tobytes())
            for name, value in ((name, np.asarray(value)) for name, value in feeds.items())
        )
    )


CACHE = Path(__file__).parents[3] / ".cache"
TIMEOUT_S = 240


def script(job: str, name: str, *arguments: str | Path) -> tuple[int, Any, str]:
    """Exit code, JSON document and what was said besides."""
    done = subprocess.run(
        [sys.executable, resource_path("testnet", "jobs", job, name), *arguments, "--json"],
        env=os.environ | {"XDG_CACHE_HOME": str(CACHE)},
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    assert done.stdout, done.stderr
    return done.returncode, json.loads(done.stdout), done.stderr


COLOURS = np.random.default_rng(0).integers(0, 256, (260, 3), np.uint8)
SCORES = [
    softmax(row).max()
    for row in (COLOURS / 255 - np.array(STEPS["image_mean"])) / np.array(STEPS["image_std"])
]


@pytest.fixture(autouse=True)
def small_parts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """In this process, parts have 16, 32 and 64 pictures, in units of two."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("P2PFLEET_DATA_DIR", str(tmp_path / "home"))
    monkeypatch.setattr(pictures, "FIRST_PART_PICTURES", 16)
    monkeypatch.setattr(pictures, "LARGE_UNIT_PIXELS", 2 * 8**2)
    picture_model(tmp_path / "model")


def picture(row: int) -> Any:
    return np.tile(COLOURS[row], (8, 8, 1))


@contextmanager
def paused(net: Testnet) -> Iterator[None]:
    for number in range(2):
        net.client(number).call("pause")
    try:
        yield
    finally:
        for number in range(2):
            net.client(number).call("resume")


JARGON = re.compile(r"\b(?:units?|basis|logits|[0-9a-f]{64})\b")


def succeed(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
    done = p2pfleet(*arguments)
    assert done.returncode == 0, done.stdout + done.stderr
    return done


def poison(folder, token):
    """Make the embedding of one token NaN."""
    model = onnx.load(folder / "model.onnx")
    table = model.graph.initializer[0]
    values = numpy_helper.to_array(table).copy()
    values[token] = np.nan
    table.CopyFrom(numpy_helper.from_array(values, table.name))
    onnx.save(model, folder / "model.onnx")


ROOT = Path(__file__).parents[3]
DIGITS = ROOT / "testnet" / "jobs" / "digits"


def fetched(machine, address):
    """Return a page's text; empty if nothing serves it."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with suppress(OSError), machine.host.inside(), opener.open(address, timeout=60) as page:
        return page.read().decode()
    return ""
