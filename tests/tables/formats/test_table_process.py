"""The reader process: its results, its limits and its end."""

from __future__ import annotations

import gzip
import subprocess
import sys
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import parquet

from p2pfleet.core.errors import P2pfleetError, for_caller
from p2pfleet.ports.sandbox import ModelSignature, TensorSpec
from p2pfleet.tables.inputs.formats import grouping, process
from tests.tables.whole_file import read_input_file

X = ModelSignature((TensorSpec("x", "float32", (None, 3)),), ())
CAP_BYTES = 5 * 2**27


@pytest.fixture(autouse=True)
def _in_a_process(_no_process: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(grouping, "blocks_from_process", process.blocks_from_process)


@pytest.fixture(autouse=True)
def _time_limit() -> None:
    """Replace the folder's limit: a million rows take longer on a busy machine."""


def test_rows_come_from_another_process(tmp_path: Path) -> None:
    rows = np.arange(15_000, dtype=np.float32).reshape(-1, 3)
    parquet.write_table(pa.table({"x": list(rows)}), tmp_path / "x.parquet")

    np.testing.assert_array_equal(read_input_file(tmp_path / "x.parquet", X)["x"], rows)


@pytest.mark.parametrize(("name", "start"), [("x.csv.gz", b"x\n"), ("x.json.gz", b'[\n{"x": "')])
def test_a_line_beyond_the_limit_is_refused_without_being_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, start: bytes
) -> None:
    monkeypatch.setattr(process, "MEMORY_BYTES", CAP_BYTES)
    (tmp_path / name).write_bytes(gzip.compress(start) + gzip.compress(b"1" * 2**20) * 2_048)

    with pytest.raises(P2pfleetError, match="line 2 is longer than the limit of 16,777,216"):
        read_input_file(tmp_path / name, X)


def test_a_parquet_row_cannot_exhaust_the_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(process, "MEMORY_BYTES", CAP_BYTES)
    path = tmp_path / "x.parquet"
    zeros = pa.array(np.zeros(2**25))  # 256 MiB, and four bytes each for Parquet's levels
    parquet.write_table(pa.table({"x": pa.ListArray.from_arrays([0, len(zeros)], zeros)}), path)
    assert path.stat().st_size < 2**20

    with pytest.raises(P2pfleetError, match="memory"):
        read_input_file(path, X)


def test_a_reader_that_dies_is_a_refusal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "x.csv").write_text("1,2,3\n")
    monkeypatch.setattr(process, "_PROGRAM", "import os; os.write(1, b'9' + bytes(9)); os._exit(1)")

    with pytest.raises(P2pfleetError, match="the reader process ended"):
        read_input_file(tmp_path / "x.csv", X)


# VmHWM starts anew at exec; ru_maxrss would inherit the peak of the test process.
MEASURE = """
import re, sys
from pathlib import Path
from p2pfleet.tables.inputs import units_from_files
from p2pfleet.tables.inputs.row_index import RowIndexWriter
from p2pfleet.tables.inputs.formats import blocks, grouping
from p2pfleet.ports.sandbox import ModelSignature, TensorSpec

grouping.blocks_from_process = blocks.read_blocks
path = Path(sys.argv[1])
model = ModelSignature((TensorSpec("x", "float32", (None, 3)),), ())
with RowIndexWriter(path.with_name("rows")) as rows:
    units = sum(1 for _ in units_from_files([path], model, rows=rows))
print(units, rows.count, re.search(r"VmHWM:\\s*(\\d+)", Path("/proc/self/status").read_text())[1])
"""


@pytest.mark.long
@pytest.mark.parametrize("suffix", ["csv", "jsonl", "parquet"])
def test_memory_does_not_grow_with_the_table(tmp_path: Path, suffix: str) -> None:
    path = tmp_path / f"t.{suffix}"
    peaks = []
    for count in (100_000, 1_000_000):
        if suffix == "parquet":
            numbers = np.random.default_rng(0).random((3, count))
            titles = [f"the title of paper number {row:060d}" for row in range(count)]
            parquet.write_table(pa.table([titles, *numbers], ["title", "a", "b", "c"]), path)
        else:
            header = "title,a,b,c\n" if suffix == "csv" else ""
            line = "paper %060d,0.25,1.5,3\n" if header else '{"t":"p%060d","a":1,"b":2,"c":0.5}\n'
            path.write_text(header + "".join(line % row for row in range(count)))
        command = [sys.executable, "-c", MEASURE, str(path)]
        units, rows, peak_kib = map(int, subprocess.check_output(command).split())
        assert (units, rows) == (count // 1_000, count)
        peaks.append(peak_kib // 1_024)

    print(f"{suffix}: {peaks[0]} MiB for 100,000 rows, {peaks[1]} MiB for 1,000,000")
    assert peaks[1] < peaks[0] + 24


@pytest.mark.parametrize(("keywords", "word"), [(False, "--columns a"), (True, "columns='a'")])
def test_the_reader_names_options_as_its_caller_does(tmp_path, keywords, word):
    path = tmp_path / "wide.csv"
    path.write_text("a,b\n1,2\n")
    signature = ModelSignature((TensorSpec("x", "float32", (None, 1)),), ())
    with for_caller(keywords=keywords), pytest.raises(P2pfleetError) as refused:
        read_input_file(path, signature)
    assert f"as in {word}." in refused.value.advice
