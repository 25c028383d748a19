"""Read each row's label, and refuse labels from which nothing can be learnt."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import PurePath

from p2pfleet.core.errors import option, usage_error
from p2pfleet.tables.inputs.carried import expanded
from p2pfleet.tables.inputs.formats.table import is_missing, listed, matching
from p2pfleet.tables.inputs.row_index import ROW_DATA, printable
from p2pfleet.tasks.sources import BadItem, Chunk

LEAST_ROWS = 10
CLASSES_MAX = 10_000


@dataclass(frozen=True)
class LabelReader:
    """Reads the ``column`` of a table, or the name of the folder that each file is in."""

    column: str | None
    number: bool

    def read(self, chunk: Chunk) -> list[str]:
        """Return each row's label; empty if it has none. Raises :class:`P2pfleetError`."""
        if chunk.of_files and self.column is None:
            return [self._text(PurePath(one).parent.name) for one in chunk.columns[0].to_pylist()]
        names = [] if chunk.of_files else chunk.columns.schema.names
        found = [one for one in matching(self.column or "", names) if one not in chunk.read]
        if not self.column or len(found) != 1:
            others = [one for one in names if one not in chunk.read]
            given = f"{option('label', self.column)} names no" if self.column else "name the"
            raise usage_error(
                f"{given} column of labels.",
                f"Give {option('label')} one of {listed(others)}."
                if others
                else f"Give a table with such a column. Or omit {option('label')}, and put the "
                "files of each class into a folder of its name.",
            )
        return list(map(self._text, chunk.columns[found[0]].to_pylist()))

    def labelled(self, chunk: Chunk) -> Chunk:
        """Add the labels to the rows. A row without one is not computed."""
        import pyarrow as pa

        labels = self.read(chunk)
        items = [
            item if label or isinstance(item, BadItem) else BadItem("it has no label")
            for item, label in zip(chunk.items, labels, strict=True)
        ]
        added = {ROW_DATA: pa.array([label or None for label in labels], pa.string())}
        return replace(
            chunk, items=items, columns=expanded(chunk.columns, range(len(items)), added)
        )

    def _text(self, cell: object) -> str:
        if isinstance(cell, list | dict | bytes):
            raise usage_error(
                f"the label {cell!r:.80} is no single text or number.",
                "Give one label for each row. For several, train a model for each, on yes and no.",
            )
        if isinstance(cell, float) and cell.is_integer():  # a column with gaps, from pandas
            cell = int(cell)
        text = "" if is_missing(cell) else printable(str(cell)).strip()
        if self.number and text and not _is_number(text):
            raise usage_error(
                f"the label {text!r:.80} is no number like 1234.5.",
                f"Correct or empty it, or omit {option('number', True)} if the labels are classes.",
            )
        return text


def check_labels(labels: Sequence[str], number: bool) -> None:
    """Raise :class:`P2pfleetError` unless a head can be fitted and tested on these labels."""
    counts = Counter(map(float, labels) if number else labels)
    if not counts:
        raise usage_error(
            "no row has a label.",
            f"Name a filled column with {option('label')}, or put the files of each class into a "
            "folder of its name.",
        )
    if len(counts) == 1:
        raise usage_error(
            f"all rows have the label {labels[0]!r:.80}.", "Add rows with at least one other."
        )
    if len(labels) < LEAST_ROWS:
        raise usage_error(
            f"only {len(labels)} rows have a label; training needs {LEAST_ROWS}.",
            "Label more rows. About fifty for each class give useful results.",
        )
    single = sum(count == 1 for count in counts.values())
    if not number and (2 * single > len(labels) or len(counts) > CLASSES_MAX):
        raise usage_error(
            f"{len(labels):,} rows have {len(counts):,} different labels, too many for classes.",
            f"Add {option('number', True)} to predict them as numbers."
            if all(map(_is_number, labels))
            else f"Name a column of categories with {option('label')}.",
        )


def _is_number(text: str) -> bool:
    try:
        return math.isfinite(float(text)) and abs(float(text)) < 1e30
    except ValueError:
        return False
