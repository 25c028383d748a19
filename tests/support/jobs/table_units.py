"""Cut a table into the units of a model."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.ports.sandbox import ModelSignature, TensorSpec
from p2pfleet.tables.inputs import arrays_from_bundle, units_from_files
from p2pfleet.tables.inputs.row_index import RowIndexWriter, read_row_index


def model(*shape: int | None, dtype: str = "float32") -> ModelSignature:
    return ModelSignature((TensorSpec("x", dtype, shape),), (TensorSpec("y", dtype, shape[:1]),))


PAIRS = model(None, 2)


@dataclass
class Read:
    units: dict[str, Any]
    notes: str
    places: list[tuple[int | None, int]]
    errors: list[str]
    carried: list[dict[str, Any]]

    @property
    def rows(self) -> list[Any]:
        return [row for unit in self.units.values() for row in unit]


def read(path: Path | list[Path], signature: ModelSignature = PAIRS, **options: Any) -> Read:
    paths = path if isinstance(path, list) else [path]
    notes: list[str] = []
    with RowIndexWriter(paths[0].with_name("rows")) as rows:
        units = {
            name: arrays_from_bundle(bundle, 2**24)["x"].tolist()
            for name, bundle in units_from_files(
                paths, signature, rows=rows, note=notes.append, **options
            )
        }
    assert len(set(notes)) == len(notes)
    found = Read(units, "\n".join(notes), [], [], [])
    for part in read_row_index(rows.path) if rows.count else ():
        found.places += zip(part.units.to_pylist(), part.offsets.to_pylist(), strict=True)
        found.errors += part.errors.drop_null().to_pylist()
        found.carried += part.columns.to_pylist()
    return found


def refusal(path: Path, signature: ModelSignature = PAIRS, **options: Any) -> str:
    with pytest.raises(P2pfleetError) as caught:
        read(path, signature, **options)
    return str(caught.value)
