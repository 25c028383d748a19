"""Write workbooks, and read tables."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any

import openpyxl
import pyarrow as pa
import pytest

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.tables.inputs.formats import open_table

ROWS: list[list[Any]] = [["id", "text", "score"], ["007", "a cat", 0.5], ["008", "a dog", 12]]


def book(rows: Iterable[list[Any]] = ROWS, *merged: str, **others: list[list[Any]]) -> Any:
    made = openpyxl.Workbook()
    for name, content in {"Sheet": rows, **others}.items():
        sheet = made[name] if name in made else made.create_sheet(name)
        for row in content:
            sheet.append(row)
    for cells in merged:
        made.active.merge_cells(cells)
    return made


def saved(made: Any, name: str = "t.xlsx") -> Path:
    made.save(name)
    return Path(name)


def read(source: object) -> tuple[dict[str, list[Any]], dict[int, str], str]:
    """Return the columns, the errors by row, and the notes."""
    with open_table(source) as table:
        batches, errors = [], {}
        for batch in table.batches():
            start = sum(map(len, batches))
            errors |= {start + row: error for row, error in batch.errors.items()}
            batches.append(batch.rows)
        found = pa.Table.from_batches(batches, table.schema).to_pydict()
        return found, errors, "\n".join(table.notes)


def refusal(source: object) -> str:
    with pytest.raises(P2pfleetError) as caught:
        read(source)
    return str(caught.value)
