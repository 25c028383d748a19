"""What a parquet file does to its reader ends a process, and not the one that asked."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import parquet

from p2pfleet.adapters.inputs import files, parquet_process, read_input_file
from p2pfleet.adapters.inputs.parquet_process import open_apart
from p2pfleet.adapters.inputs.reading import Refused
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.ports.sandbox import ModelSignature, TensorSpec

X = ModelSignature((TensorSpec("x", "float32", (None, 3)),), ())


@pytest.fixture(autouse=True)
def _apart(_no_process: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "open_apart", open_apart)


def test_rows_come_from_another_process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parquet_process, "_PIECE_BYTES", 50)
    rows = np.arange(60, dtype=np.float32).reshape(20, 3)
    parquet.write_table(pa.table({"x": list(rows)}), tmp_path / "x.parquet")

    np.testing.assert_array_equal(read_input_file(tmp_path / "x.parquet", X)["x"], rows)


def test_what_is_refused_there_is_refused_here(tmp_path: Path) -> None:
    path = tmp_path / "x.parquet"
    parquet.write_table(pa.table({"y": [1.0], "z": [1.0]}), path)
    wants = ModelSignature((*X.inputs, TensorSpec("y", "float64", (None,))), ())
    with pytest.raises(P2pfleetError, match=f"{path}: the inputs do not fit the model: 'x' is mis"):
        read_input_file(path, wants)
    parquet.write_table(pa.table({"x": pa.array([1, None], pa.float32())}), path)
    with pytest.raises(P2pfleetError, match=f"{path} is rejected: column 'x' has empty cells"):
        read_input_file(path, X)


def test_a_row_without_an_end_takes_no_more_memory_than_it_may(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(parquet_process, "MEMORY_BYTES", 5 * 2**27)
    path = tmp_path / "x.parquet"
    zeros = pa.array(np.zeros(2**25))  # 256 MiB, and four bytes each to tell where it is
    parquet.write_table(pa.table({"x": pa.ListArray.from_arrays([0, len(zeros)], zeros)}), path)
    assert path.stat().st_size < 2**20

    with pytest.raises(P2pfleetError, match="memory"):
        read_input_file(path, X)


def test_a_reader_that_dies_is_a_refusal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "x.parquet"
    parquet.write_table(pa.table({"x": list(np.zeros((4, 3), np.float32))}), path)
    with path.open("rb") as stream, ExitStack() as opened:
        child = parquet_process._Child(stream, X)
        opened.callback(child.close)
        assert child.answer().arrays == {"x": ("float32", (4, 3))}
        child._process.kill()
        with pytest.raises(Refused, match="the reader process ended"):
            child.reading("x", "float32", (3,))(1)
        monkeypatch.setattr(parquet_process.sys, "executable", "/bin/false")
        with pytest.raises(Refused, match="the reader process ended"):
            open_apart(stream, X, opened)
