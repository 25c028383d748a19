"""Jobs that run through a host while their publisher is away."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

from tests.e2e.local import affine_model, inputs
from tests.reuse.commands import TEXTS, assert_right, vectors
from tests.support.waiting import wait_until
from tests.tasks import tiny

PARTS = 4
SMALL_PARTS = """
from p2pfleet.cli import progress
from p2pfleet.core.state.node import parts
from p2pfleet.tasks.text.encoder import TextEncoder
TextEncoder.window, TextEncoder.first_part = 32, 1
parts.LOADED_UNITS = progress.LINE_EVERY_S = 0
from p2pfleet.cli.main import main
main()
"""


def start_task(project, *options):
    """Start a task of ``PARTS`` parts in the current folder."""
    if not Path("model").exists():
        tiny.text_model(Path("model"))
        Path("in.txt").write_text("\n".join(TEXTS[:992]))
    words = "embed model in.txt --own-cores 0 --wait-for-peers --output out.parquet --json"
    with Path("task.log").open("w") as log:
        task = subprocess.Popen(
            [sys.executable, "-c", SMALL_PARTS, *words.split(), *options, "--data-dir", "laptop"],
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=log,
        )  # fmt: skip
    project.enter_context(task)
    project.callback(task.kill)
    return task


def await_line(ending):
    wait_until(ending, lambda: f"{ending}\n" in Path("task.log").read_text())


def collected(task):
    job = json.loads(task.communicate(timeout=240)[0])["job"]
    assert_right(vectors(), TEXTS[:992])
    assert job["basis"]["own"] == 0
    return job


UNITS = 32


def job_files(folder, rows=64, width=256, units=UNITS):
    """A model, and over 1 MiB of inputs, which volunteers do not copy by themselves."""
    model = affine_model(folder / "m.onnx", width=width)
    return model, inputs(folder / "in", units, rows, width)


def detach(project, model, files, *options):
    terms = "--batch", "1", "--audit", "0.1", "--detach"
    made = project.owner("submit", model, *files, *terms, *options)
    return made["job"]["id"]


def custody(host, job):
    return host.client.call("job", job=job)["custody"]


def assert_only_audited(project, job):
    """The laptop executed a sample, and took all other results from volunteers."""
    basis = project.owner("job", "show", job)["basis"]
    assert (basis["settled"], basis["own"], basis["wrong"]) == (UNITS, 0, 0)
    assert basis["executed"] <= UNITS // 4
