"""The finished rows of a task that 0.4.0 interrupted come out through ``job results``."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from p2pfleet.cli.main import cli
from tests.archives import extract
from tests.compat import interrupted
from tests.compat.released import DATA, command, machine_paths, set_clock
from tests.generation.tiny_model import expected, tokenizer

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
    if task == "classify":
        assert all(0 < row["score"] <= 1 for row in rows)
    for row in rows[::357] if task == "generate" else ():
        assert row["answer"] == tokenizer().decode(expected(Path("model"), row["text"], 2))


@pytest.mark.parametrize("case", STORED)
def test_a_stored_job_gives_its_finished_rows_without_computing_any(
    case: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    extract((DATA / "0.4.0" / "interrupted" / f"{case}.tar.xz").read_bytes(), tmp_path)
    assert machine_paths(tmp_path) == []
    for folder in filter(Path.is_dir, tmp_path.rglob("*")):
        folder.chmod(0o700)
    facts = read_facts()
    set_clock(monkeypatch, facts["written_ns"])
    assert facts["job"] in [job["id"] for job in command("job", "list")]

    with interrupted.computed_units(limit=0):
        words = ["job", "results", facts["job"], "--so-far", "--output", "rows.jsonl"]
        print(CliRunner().invoke(cli, words, catch_exceptions=False).output)

    rows = map(json.loads, Path("rows.jsonl").read_bytes().splitlines())
    finished = [row for row in rows if not row["error"]]
    assert len(finished) >= facts["finished"] > 0
    check_rows(case.partition("-")[0], finished)
