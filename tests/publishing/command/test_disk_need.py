"""The estimate of disk space covers the whole task, and saving it."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from p2pfleet.publishing.command.disk_need import disk_needs, disk_warnings
from p2pfleet.publishing.records.group import ExpectedRows
from p2pfleet.tasks.builder import PreparedTask

GB = 10**9
PART = {"last": False, "expected": ExpectedRows(1_000, True)}
VECTORS: Any = {"sizes": {"model_bytes": 0, "input_bytes": 0, "output_bytes": GB // 10, "rows": 10}}
PHOTOS: Any = {"sizes": {"model_bytes": 0, "input_bytes": GB, "output_bytes": 0, "rows": 10}}


@pytest.fixture(autouse=True)
def disk(monkeypatch: pytest.MonkeyPatch) -> None:
    usage = SimpleNamespace(total=99 * GB, free=25 * GB)
    monkeypatch.setattr("shutil.disk_usage", lambda path: usage)


@pytest.mark.parametrize(
    ("terms", "fields", "to", "gigabytes"),
    [
        (VECTORS, PART, "new/out.parquet", 30),
        (VECTORS, {"scale": 100}, "out.csv", 50),
        (VECTORS, PART, "", 20),
        (PHOTOS, PART, "out.csv", 8.6),
        (PHOTOS, {"scale": 100}, "out.csv", 200),
    ],
)
def test_a_first_part_or_a_sample_stands_for_all_rows(
    tmp_path: Path, terms: Any, fields: dict[str, Any], to: str, gigabytes: float
) -> None:
    task = PreparedTask(tmp_path, tmp_path, tmp_path / "none", "task", 10, (), (), **fields)
    needs = disk_needs(terms, tmp_path, tmp_path / to, to.partition(".")[2], task, not task.last)
    assert [one["needed_bytes"] for one in needs] == [pytest.approx(gigabytes * GB, rel=0.01)]
    warnings = disk_warnings(needs, "output")
    assert len(warnings) == (gigabytes > 25)
    assert all("--output" in one and "--data-dir" not in one for one in warnings)
