"""The job ``train-digits``: gradients written by hand, and what they lead to."""

from __future__ import annotations

import os
import platform
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pfleet import fit_here
from p2pfleet.models.local_model import LocalModel
from tests.masked_cpus.package import build

sys.path.append(str(Path(__file__).parents[2] / "testnet" / "jobs"))
sys.path.append(str(Path(__file__).parents[2] / "testnet" / "jobs" / "train-digits"))

from curve import curve
from learning import HERE, PLAN, digits, first_parameters, share_read

CHECKOUT = Path(__file__).parents[2]
STEP = HERE / "train-step.onnx"


def test_the_models_are_as_they_are_made_here() -> None:
    done = subprocess.run(
        [sys.executable, HERE / "make.py", "--check"], capture_output=True, text=True, check=False
    )
    assert done.stdout == "all files are up to date\n", done.stderr


def test_the_gradients_are_those_of_the_loss() -> None:
    """Along a random direction in each parameter, against two losses close by."""
    learned, _ = digits()
    batch = {name: rows[::150] for name, rows in learned.items()}
    step, random = LocalModel(STEP.read_bytes()), np.random.default_rng(4)
    parameters: dict[str, Any] = {
        name: value + random.normal(0, 0.1, value.shape).astype(np.float32)
        for name, value in first_parameters().items()
    }
    found = step.run({**batch, **parameters})
    for name, value in parameters.items():
        way = random.standard_normal(value.shape).astype(np.float32)
        way *= np.float32(0.02 / np.sqrt((way**2).sum()))
        above, below = (
            float(step.run({**batch, **parameters, name: value + sign * way})["loss"])
            for sign in (1, -1)
        )
        expected = float((found[f"grad.{name}"] * way).sum())
        size = float(np.sqrt((found[f"grad.{name}"] ** 2).sum())) * 0.02
        assert (above - below) / 2 == pytest.approx(expected, abs=0.01 * size), name


def test_it_learns_to_read_at_least_92_of_100_digits_that_it_never_saw() -> None:
    learned, held_out = digits()
    assert len(learned["image"]) == 7500
    assert len(held_out["image"]) == 297
    found = fit_here(STEP, first_parameters(), learned, rounds=60, **PLAN)
    assert share_read(found.parameters, held_out) >= 0.92
    assert found.losses[-1] < 0.1


@pytest.mark.skipif(
    (sys.platform, platform.machine()) != ("linux", "x86_64"),
    reason="imitates x86-64 CPUs on Linux on x86-64 only",
)
def test_volunteers_with_other_processors_agree_about_gradients(tmp_path: Path) -> None:
    """One without AVX rounds otherwise, at the beginning as well as when little is left to learn;
    by a tenth of what is allowed at most."""
    learned, _ = digits()
    late = fit_here(STEP, first_parameters(), learned, rounds=30, **PLAN).parameters
    batch = {name: rows[::20] for name, rows in learned.items()}
    cases = [{**batch, **parameters} for parameters in (first_parameters(), late)]
    for number, case in enumerate(cases):
        np.savez(tmp_path / f"{number}.npz", **case)
    program = (
        "import sys, numpy as np\n"
        "from pathlib import Path\n"
        "from p2pfleet.models.local_model import LocalModel\n"
        "step = LocalModel(Path(sys.argv[1]).read_bytes())\n"
        "for file in sys.argv[2:]:\n"
        "    np.savez(file + '.out', **step.run(dict(np.load(file))))\n"
    )
    copy, files = build("sse", tmp_path / "sse"), [tmp_path / f"{n}.npz" for n in range(2)]
    subprocess.run(
        [sys.executable, "-c", program, STEP, *files],
        env=os.environ | {"PYTHONPATH": os.pathsep.join([str(copy), str(CHECKOUT)])},
        timeout=60, check=True,
    )  # fmt: skip
    step, differ = LocalModel(STEP.read_bytes()), False
    for file, case in zip(files, cases, strict=True):
        there = np.load(f"{file}.out.npz")
        for name, here in step.run(case).items():
            apart = np.abs(there[name] - here).max()
            differ = differ or apart > 0
            assert apart <= 0.1 * (1e-5 + 1e-4 * np.abs(here).max()), name
    assert differ, "both processors are the same"


def test_the_curve_goes_through_the_losses() -> None:
    picture = curve([2.0, 1.0, 0.5], "Learning <digits>", "three rounds")
    assert "Learning &lt;digits&gt;" in picture
    assert picture.count("<path") > 3
    assert curve([1.0], "one", "round")
