"""Send a task's input through the readers and writers, with each text's checksum as its result."""

from __future__ import annotations

import tempfile
import zlib
from pathlib import Path

import numpy as np

from p2pfleet.tables.inputs.row_index import RowIndexWriter, TaskResults
from p2pfleet.tables.outputs.joined import write_joined
from p2pfleet.tables.outputs.result_rows import IndexedPart, JobInputs
from p2pfleet.tasks.task_input import TaskInput

TASK = TaskResults("y", lambda rows: {"score": rows.values[:, 0]}, 1)


def score(text: object) -> float:
    return zlib.crc32(text.encode()) % 2**24 if isinstance(text, str) and text else np.nan


def echo(source: object, to: Path, column: str | None = "text", **how) -> list[str]:
    """Write the results to ``to``, with a part for each chunk of rows. Return the warnings."""
    rows, parts, outputs, warnings = TaskInput(source, **how), [], [], []
    rows.state.output = to
    with tempfile.TemporaryDirectory() as folder:
        for unit, chunk in enumerate(rows.read({"column": column}, [], warnings=warnings)):
            with RowIndexWriter(Path(folder, str(unit)), {"kind": "echo"}) as index:
                count = len(chunk.items)
                index.add(chunk.columns, [0] * count, range(count), {}, source=chunk.source)
            parts.append(IndexedPart(index.path, unit, TASK))
            outputs.append((unit, {"y": np.float32([[score(one)] for one in chunk.items])}))
        write_joined(to, to.suffix[1:], outputs, False, JobInputs(task=TASK, indexes=parts))
    return warnings
