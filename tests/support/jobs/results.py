"""Finished jobs whose results a client reads."""

from __future__ import annotations

import csv
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from onnx import TensorProto, helper

from p2pfleet.core.model.job import RunOptions
from p2pfleet.publishing.command.single_file import JobResults
from p2pfleet.tables.inputs.row_index import RowIndexWriter, row_index_path
from tests.evidence.served import Served
from tests.evidence.stored_job import bundle

JOB, RETRY = "ab" * 32, "cd" * 32
Unit = Mapping[str, Any] | str | None
"""A unit's outputs, the reason why it failed, or ``None`` if it is open."""
Place = tuple[int, int] | str
"""A row's unit and offset, or the reason why it was not sent."""


class Job:
    """A job in a data folder."""

    def __init__(self, root: Path) -> None:
        self.root, self.id, self.node = root, JOB, Served(root)
        self.notes: list[str] = []
        self.index = row_index_path(root, JOB)

    def units(
        self, *units: Unit, names: Sequence[str] | None = None, retry_of: Sequence[int] = ()
    ) -> None:
        names = [f"part{n}" for n in range(len(units))] if names is None else names
        retried = {"job": JOB, "units": retry_of} if retry_of else None
        self.node.add(RETRY if retry_of else JOB, units, names, retried)

    def results(self) -> JobResults:
        return JobResults(self.node, self.root, self.id, self.notes.append)

    def row_counts(self) -> tuple[int, int] | None:
        return self.results().write(self.root / "counted.npz", "npz").rows

    def rows(self, *tables: tuple[str, Any, Sequence[Place]], task: Any = None) -> None:
        with RowIndexWriter(self.index, task) as index:
            for source, columns, places in tables:
                index.add(
                    pa.record_batch(columns),
                    [None if isinstance(one, str) else one[0] for one in places],
                    [0 if isinstance(one, str) else one[1] for one in places],
                    {row: one for row, one in enumerate(places) if isinstance(one, str)},
                    source=source,
                )

    def write(self, form: str, stack: bool = False) -> Path:
        path = self.root / f"out.{form}"
        self.results().write(path, form, stack)
        return path

    def arrays(self) -> dict[str, Any]:
        with np.load(self.write("npz")) as archive:
            return {name: archive[name].tolist() for name in archive}

    def read(self, form: str, *parsed: str, stack: bool = False) -> dict[str, list[Any]]:
        """The columns of a table. In CSV, those that are ``parsed`` hold JSON."""
        path = self.write(form, stack)
        if form == "parquet":
            return dict(pq.read_table(path).to_pydict())
        if form == "jsonl":
            lines = path.read_bytes().splitlines()
            rows = [json.loads(line, parse_constant=pytest.fail) for line in lines]
        else:
            with path.open(encoding="utf-8-sig", newline="") as file:
                rows = [
                    {k: (json.loads(v) if k in parsed else v) if v else None for k, v in r.items()}
                    for r in csv.DictReader(file, delimiter="," if form == "csv" else "\t")
                ]
        return {name: [row[name] for row in rows] for name in rows[0]}


F32 = np.float32
BATCHED = RunOptions(batch=2, items=12)
JUNK = {
    "no bundle": b"abc",
    "name": bundle(z=np.zeros((1, 4), F32)),
    "no outputs": bundle(),
    "dtype": bundle(y=np.zeros((1, 4), np.int32)),
    "width": bundle(y=np.zeros((1, 3), F32)),
    "rows": bundle(y=np.zeros((2, 4), F32)),
    "rank": bundle(y=np.zeros((1, 1, 4), F32)),
}


def doubler(inputs=(1, 4), outputs=(1, 4)):
    x = helper.make_tensor_value_info("x", TensorProto.FLOAT, inputs)
    y = helper.make_tensor_value_info("y", TensorProto.FLOAT, outputs)
    graph = helper.make_graph([helper.make_node("Add", ["x", "x"], ["y"])], "double", [x], [y])
    opsets = [helper.make_opsetid("", 17)]
    return helper.make_model(graph, opset_imports=opsets, ir_version=8).SerializeToString()


def doubled(number, shape=(1, 4)):
    return bundle(y=np.full(shape, 2 * number, F32))
