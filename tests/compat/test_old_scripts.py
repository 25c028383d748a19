"""Run the example scripts of the last release, unchanged, against this code."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.compat.releases import PREVIOUS

pytestmark = [pytest.mark.e2e, pytest.mark.long]

CHECKOUT = Path(__file__).parents[2]
WITH_SCRIPTS = pytest.mark.parametrize("old", [PREVIOUS], indirect=True)


def python(folder: Path, *arguments: object) -> str:
    """Run in ``folder``, which has no package ``p2pfleet`` that could shadow this one."""
    done = subprocess.run(
        [sys.executable, *map(str, arguments)],
        env=os.environ | {"PYTHONPATH": str(CHECKOUT), "XDG_CACHE_HOME": str(CHECKOUT / ".cache")},
        cwd=folder, capture_output=True, text=True, timeout=600, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@WITH_SCRIPTS
def test_scikit_learn_script(old: Path, tmp_path: Path) -> None:
    assert "1000 of 1000" in python(tmp_path, old / "nodes/publisher/scikit_learn.py")


@WITH_SCRIPTS
@pytest.mark.parametrize(
    ("command", "key", "value"),
    [
        ("seti/search.py --nodes 2", "units", 8),
        ("train-digits/train.py --rounds 3", "same_to_the_bit", True),
        ("filetypes/identify.py --files 40 --nodes 2", "ok", True),
        ("embed/embed.py --nodes 2", "ok", True),
    ],
)
def test_job_script(old: Path, tmp_path: Path, command: str, key: str, value: object) -> None:
    script, *words = command.split()
    document = json.loads(python(tmp_path, old / "testnet/jobs" / script, *words, "--json"))
    assert document[key] == value
    assert len(document.get("hits", ())) == (7 if "seti" in script else 0)


@WITH_SCRIPTS
@pytest.mark.parametrize("job", ["seti", "train-digits"])
def test_make_script(old: Path, tmp_path: Path, job: str) -> None:
    python(tmp_path, old / "testnet/jobs" / job / "make.py", "--check")
