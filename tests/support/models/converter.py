"""A fake converter, and the libraries of the real one."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from p2pfleet.convert import Converter, checked_export, environment, proof
from tests.support.models.checkpoints import MODULES
from tests.tasks.tiny import text_model, tokens_of, write

TEXTS = {"a short text": "red cat", "a long text": "dog " * 5 + "blue " * 20}
MEANS = [tokens_of(" ".join(text.split()[:10])).mean(0) for text in TEXTS.values()]
STAND_IN = """
import os, shutil, sys
from pathlib import Path
here, (kind, source, target, probes) = Path(__file__).parent, map(Path, sys.argv[1:])
with (here / "runs").open("a") as runs:
    print(sorted(os.environ), file=runs)
shutil.copy(here / "model.onnx", target)
shutil.copy(here / "checks.json", probes.parent)
"""


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return tmp_path / "cache" / "p2pfleet"


@pytest.fixture
def model(tmp_path, monkeypatch):
    """A text encoder with mean pooling, whose library gives ``MEANS``."""
    folder = text_model(tmp_path / "tiny")
    (folder / "model.onnx").rename(tmp_path / "model.onnx")
    (tmp_path / "exporter.py").write_text(STAND_IN)
    monkeypatch.setattr(checked_export, "EXPORTER", tmp_path / "exporter.py")
    monkeypatch.setattr(Converter, "python", lambda *_: Path(sys.executable))
    monkeypatch.setattr(environment, "POLL_S", 0.01)
    monkeypatch.setattr(proof, "TEXTS", TEXTS)
    expect(folder, task="embed", values=np.array(MEANS).tolist())
    return write(folder, {
        "model.safetensors": 0,
        "config.json": {"model_type": "bert", "max_position_embeddings": 12},
        "modules.json": MODULES,
        "1_Pooling/config.json": {"pooling_mode": "mean"},
    })  # fmt: skip


def expect(model, **check):
    write(model.parent, {"checks.json": [{"probes": "texts", **check}]})


def in_converter(*arguments):
    variables = os.environ | {"ORT_DISABLE_TELEMETRY": "1", "USE_HUB_KERNELS": "NO"}
    command = [Converter(lambda _: True).python("the test"), "-I", *arguments]
    return subprocess.run(command, env=variables, check=True, stdout=subprocess.PIPE).stdout


def library(function, model, rows):
    Path("rows.json").write_text(json.dumps(rows))
    in_converter(Path(__file__).parents[2] / "convert/library.py", function, model)
    return json.loads(Path("expected.json").read_text())
