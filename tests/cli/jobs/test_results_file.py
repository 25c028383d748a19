"""``job results`` into one file."""

from __future__ import annotations

import sys
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.evidence.folder import destination
from tests.cli.conftest import Invoke, document
from tests.cli.fake_node import DONE, JOB, FakeNode
from tests.evidence.served import Served


@pytest.fixture
def served(node: FakeNode) -> Served:
    """A job of 10 units, of which all but the last gave their number twice."""
    found = Served(node.data_dir, **DONE)
    found.add(JOB, [*({"y": [unit] * 2} for unit in range(9)), None], [f"{n}" for n in range(10)])
    node.answers["scan"] = lambda params: found.scan(**params)
    node.answers["changes"] = lambda params: found.changes(**params)
    node.answers["job"] = lambda _: DONE
    return found


@pytest.mark.parametrize("arguments", [("out.npz",), ("out.data", "--format", "npz")])
def test_the_outputs_of_a_job_are_one_file(
    invoke: Invoke, served: Served, tmp_path: Path, arguments: tuple[str, ...]
) -> None:
    result = invoke("job", "results", JOB[:8], "--output", *arguments, "--json")

    assert (result.exit_code, document(result)["complete"]) == (ExitCode.FAILED, False)
    assert document(result)["output"] == str(tmp_path / arguments[0])
    assert "1 of 10 units have no final result" in result.stderr
    with np.load(tmp_path / arguments[0]) as archive:
        assert archive["y"].tolist() == [unit for unit in range(9) for _ in range(2)]
        assert archive["y.unit"].tolist() == archive["y"].tolist()


def test_submit_waits_and_writes_one_file(invoke: Invoke, served: Served, tmp_path: Path) -> None:
    for name in ("model.onnx", "in.npz"):
        (tmp_path / name).write_bytes(b"x")

    result = invoke("submit", "model.onnx", "in.npz", "--output", "out.safetensors", "--json")

    assert result.exit_code == ExitCode.FAILED, "the file lacks a unit, whatever the job counts"
    assert document(result)["output"] == str(tmp_path / "out.safetensors")
    assert load_file(tmp_path / "out.safetensors")["y"].shape == (18,)


def test_a_job_without_results_leaves_the_file_and_is_not_saved(
    invoke: Invoke, node: FakeNode, served: Served, tmp_path: Path
) -> None:
    served.add(JOB, [{"y": [unit]} for unit in range(10)], [f"{n}" for n in range(10)])
    path = tmp_path / "out.csv"
    command = "job", "results", JOB, "--output", path
    assert invoke(*command).exit_code == ExitCode.OK
    table, saves = path.read_bytes(), len(node.of("fetched"))
    served.add(JOB, [None] * 10, [f"{n}" for n in range(10)])
    for options, code in (((), ExitCode.FAILED), (("--so-far",), ExitCode.OK)):
        result = invoke(*command, *options, "--json")
        found = document(result)
        assert (result.exit_code, found["output"], found["complete"]) == (code, None, False)
        assert found["kept"] == [{"path": str(path), "copy": str(path), "reason": "unfinished"}]
    said = invoke(*command).output
    assert "left as it is" in said
    assert "results:" not in said
    assert (path.read_bytes(), len(node.of("fetched"))) == (table, saves)

    node.answers["job"] = lambda _: {**DONE, "state": "cancelled", "settled": 0}
    for name in ("model.onnx", "in.npz"):
        (tmp_path / name).write_bytes(b"x")
    result = invoke("submit", "model.onnx", "in.npz", "--output", path, "--json")
    assert (result.exit_code, document(result)["kept"]) == (ExitCode.FAILED, found["kept"])


def test_without_a_node_there_is_no_file(invoke: Invoke, tmp_path: Path) -> None:
    result = invoke("job", "results", JOB, "--output", "out.npz", "--data-dir", tmp_path / "none")
    assert result.exit_code == ExitCode.NO_NODE
    assert not (tmp_path / "none").exists()


def test_stacking_is_for_files(invoke: Invoke, served: Served, tmp_path: Path) -> None:
    assert "--stack" in invoke("job", "results", JOB, "--output", "out", "--stack").stderr
    assert (
        invoke("job", "results", JOB, "--output", "out.npz", "--stack", "--so-far").exit_code == 0
    )
    with np.load(tmp_path / "out.npz") as archive:
        assert archive["y"].shape == (9, 2)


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
        ("a.v2", None, None), ("a", "parquet", "parquet"), ("old.npz", None, None),
    ):  # fmt: skip
        assert destination(tmp_path / name, asked) == (tmp_path / name, form)
    for name, asked in (("old.npz", "npz"), ("a.txt", None), ("a.srt", None), ("a", "xlsx")):
        with pytest.raises(P2pfleetError):
            destination(tmp_path / name, asked)
