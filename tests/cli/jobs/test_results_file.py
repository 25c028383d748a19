"""``job results`` into one file."""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file

from p2pfleet.adapters.inputs import bundle_from_arrays, joined, write_outputs
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.jobs.results.single_file import FORMATS, destination, write_results_file
from p2pfleet.ports.sandbox import ModelSignature, TensorSpec
from tests.cli.conftest import Invoke, document
from tests.cli.fake_node import DONE, JOB, FakeNode

Y = ModelSignature((TensorSpec("y", "int64", (None,)),), ())


def fill(folder: Path, units: Mapping[int, int], retry_of: list[int] | None = None) -> None:
    """A results folder in which each of ``units`` gave a number twice."""
    for unit, number in units.items():
        write_outputs(folder, unit, bundle_from_arrays({"y": np.array([number] * 2)}, Y))
    again = None if retry_of is None else {"job": JOB, "units": retry_of}
    (folder / "report.json").write_text(json.dumps({"retry_of": again, "job": {}}))


@pytest.fixture
def folders(node: FakeNode) -> list[Path]:
    """Where the node was told to write its 10 units, all but the last one answered."""
    found: list[Path] = []

    def write(params: Mapping[str, Any]) -> dict[str, Any]:
        found.append(Path(params["output"]))
        fill(found[-1], {unit: unit for unit in range(9)})
        return {"job": DONE}

    node.answers["results"] = write
    node.answers["job"] = lambda _: DONE
    return found


@pytest.mark.parametrize("arguments", [("out.npz",), ("out.data", "--format", "npz")])
def test_the_outputs_of_a_job_are_one_file(
    invoke: Invoke, folders: list[Path], tmp_path: Path, arguments: tuple[str, ...]
) -> None:
    result = invoke("job", "results", JOB[:8], "--output", *arguments, "--json")

    assert result.exit_code == 0, result.stderr
    assert document(result)["output"] == str(tmp_path / arguments[0])
    assert "1 of 10 units have no final result" in result.stderr
    with np.load(tmp_path / arguments[0]) as archive:
        assert archive["y"].tolist() == [unit for unit in range(9) for _ in range(2)]
        assert archive["y.unit"].tolist() == archive["y"].tolist()
    assert not folders[0].exists()


def test_submit_waits_and_writes_one_file(
    invoke: Invoke, folders: list[Path], tmp_path: Path
) -> None:
    for name in ("model.onnx", "in.npz"):
        (tmp_path / name).write_bytes(b"x")

    result = invoke("submit", "model.onnx", "in.npz", "--output", "out.safetensors", "--json")

    assert result.exit_code == 0, result.stderr
    assert document(result)["output"] == str(tmp_path / "out.safetensors")
    assert load_file(tmp_path / "out.safetensors")["y"].shape == (18,)
    assert not folders[0].exists()


def test_without_a_node_there_is_no_file(invoke: Invoke, tmp_path: Path) -> None:
    result = invoke("job", "results", JOB, "--output", "out.npz", "--data-dir", tmp_path / "none")
    assert result.exit_code == ExitCode.NO_NODE
    assert not (tmp_path / "none").exists()


def test_stacking_is_for_files(invoke: Invoke, folders: list[Path], tmp_path: Path) -> None:
    assert "--stack" in invoke("job", "results", JOB, "--output", "out", "--stack").stderr
    assert invoke("job", "results", JOB, "--output", "out.npz", "--stack").exit_code == 0
    with np.load(tmp_path / "out.npz") as archive:
        assert archive["y"].shape == (9, 2)


def test_a_retried_unit_stands_where_it_stood(tmp_path: Path) -> None:
    """Units 1, 3 and 4 were retried, and of these the second and third once more."""
    results = tmp_path / "results"
    fill(results, {0: 10, 2: 12})
    fill(results / "retry", {0: 11}, retry_of=[1, 3, 4])
    fill(results / "retry" / "retry", {1: 14, 0: 13}, retry_of=[1, 2])

    assert write_results_file(results, tmp_path / "all", "npz", stack=True) == 5

    with np.load(tmp_path / "all") as archive:
        assert archive["y"][:, 0].tolist() == [10, 11, 12, 13, 14]
        assert archive["y.unit"].tolist() == [0, 1, 2, 3, 4]


def test_every_format_can_be_written() -> None:
    assert set(FORMATS) == set(joined.FORMATS)


def test_without_pyarrow_a_table_is_refused_before_the_job(
    invoke: Invoke, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    for name in ("model.onnx", "in.npz"):
        (tmp_path / name).write_bytes(b"x")
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    result = invoke("submit", "model.onnx", "in.npz", "--output", "out.parquet")
    assert result.exit_code == ExitCode.USAGE
    assert "pip install pyarrow" in result.stderr


def test_a_name_says_whether_it_is_a_file(tmp_path: Path) -> None:
    (tmp_path / "old.npz").mkdir()
    for name, asked, form in (
        ("a.npz", None, "npz"), ("a.SafeTensors", None, "safetensors"), ("a", None, None),
        ("a.txt", None, None), ("a", "parquet", "parquet"), ("old.npz", None, None),
    ):  # fmt: skip
        assert destination(tmp_path / name, asked) == (tmp_path / name, form)
    for name, asked in (("old.npz", "npz"), ("gone/a.npz", None), ("a", "xlsx")):
        with pytest.raises(P2pfleetError):
            destination(tmp_path / name, asked)
