"""A task that 0.4.0 interrupted goes on with the same command, and repeats no finished row."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pfleet.local.cache import KeptFolder
from tests.archives import extract
from tests.compat import interrupted
from tests.compat.interrupted import CASES, PLACEHOLDER, PROMPTS, TEXTS
from tests.compat.released import DATA, check_scores, command, machine_paths, set_clock
from tests.generation.tiny_model import expected, tokenizer
from tests.tasks.tiny import tokens_of, unit

pytestmark = pytest.mark.e2e

STORED = ["classify-local", "classify-parts", "generate-local", "generate-folder"]


@pytest.fixture(autouse=True)
def working_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name, value in interrupted.environment(tmp_path).items():
        monkeypatch.setenv(name, value)


def read_facts() -> dict[str, Any]:
    return json.loads(Path("facts.json").read_text())


def check_rows(task: str, rows: list[dict[str, Any]]) -> None:
    assert not any(row["error"] for row in rows)
    if task == "classify":
        check_scores([row["score"] for row in rows])
    elif task == "embed":
        vectors = [unit(tokens_of(text).mean(0)) for text in TEXTS]
        np.testing.assert_allclose([row["embedding"] for row in rows], vectors, atol=1e-4)
    else:
        assert [row["text"] for row in rows] == PROMPTS
        for row in rows[::357]:
            assert row["answer"] == tokenizer().decode(expected(Path("model"), row["text"], 2))


def check_that_it_goes_on(case: str) -> None:
    facts = read_facts()
    assert facts["version"] == "0.4.0.dev0"
    if case.endswith("-parts"):
        assert facts["parts"] > 1

    with interrupted.computed_units() as computed:
        done = command(*facts["command"].split())

    total = done["job"]["units"]
    assert 0 < facts["finished"] <= facts["computed"] < total
    assert len(computed) <= total - facts["finished"], "finished rows were computed again"
    assert len(computed) >= total - facts["computed"], "the count misses computed rows"
    assert (done["resumed"], done["job"]["id"]) == (True, facts["job"])
    rows = list(map(json.loads, Path("rows.jsonl").read_bytes().splitlines()))
    check_rows(case.partition("-")[0], rows)
    assert command("verify", "rows.jsonl")["verified"]
    kept = [KeptFolder(path).is_saved for path in Path().glob("cache/*/local/*")]
    assert kept == [True] * case.endswith("-local")


@pytest.mark.parametrize("case", STORED)
def test_a_stored_job_goes_on_without_computing_a_finished_row_again(
    case: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    extract((DATA / "0.4.0" / "interrupted" / f"{case}.tar.xz").read_bytes(), tmp_path)
    assert machine_paths(tmp_path) == []
    for folder in filter(Path.is_dir, tmp_path.rglob("*")):
        folder.chmod(0o700)
    interrupted.relocate(tmp_path, PLACEHOLDER, os.getcwd())
    set_clock(monkeypatch, read_facts()["written_ns"])
    check_that_it_goes_on(case)


@pytest.mark.long
@pytest.mark.parametrize("old", ["0.4.0"], indirect=True)
@pytest.mark.parametrize("case", CASES)
def test_a_job_of_the_released_code_goes_on_without_computing_a_finished_row_again(
    case: str, old: Path
) -> None:
    path = os.pathsep.join([str(old), os.environ["PYTHONPATH"]])
    program = [sys.executable, "-P", interrupted.__file__, case]
    subprocess.run(program, env=os.environ | {"PYTHONPATH": path}, check=True, timeout=600)
    check_that_it_goes_on(case)
