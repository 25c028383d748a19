"""Read each row's label, and refuse labels from which nothing can be learnt."""

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import PurePath

from p2pfleet.core.errors import option, usage_error
from p2pfleet.tables.inputs.carried import expanded
from p2pfleet.tables.inputs.formats.spelling import is_number, readings
from p2pfleet.tables.inputs.formats.table import is_missing, listed, matching
from p2pfleet.tables.inputs.row_index import ROW_DATA, printable
from p2pfleet.tasks.sources import BadItem, Chunk

LEAST_ROWS = 10
CLASSES_MAX = 10_000
LARGEST = 1e30


@dataclass(frozen=True)
class LabelReader:
    """Reads the ``column`` of a table, or the name of the folder that each file is in."""

    column: str | None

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
        return "" if is_missing(cell) else printable(str(cell)).strip()


def numbers(labels: Sequence[str]) -> list[float]:
    """Read labels with the decimal mark that most of them show. Raises :class:`P2pfleetError`."""
    found = list(map(readings, labels))
    marks = Counter(next(iter(one)) for one in found if len(one) == 1).most_common(1)
    values = []
    for label, one in zip(labels, found, strict=True):
        meant = {float(text) for mark, text in one.items() if not marks or mark == marks[0][0]}
        if len(meant) > 1:
            raise usage_error(
                f"the label {label!r:.80} may be {min(meant):g} or {max(meant):g}.",
                "Write the numbers without separators of thousands, and one with another decimal.",
            )
        if not abs(value := next(iter(meant), math.nan)) < LARGEST:
            raise usage_error(
                f"the label {label!r:.80} is no number, or is written unlike the others.",
                f"Correct or empty it, or omit {option('number', True)} if the labels are classes.",
            )
        values.append(value)
    return values


def check_labels(labels: Sequence[str], number: bool) -> None:
    """Raise :class:`P2pfleetError` unless a head can be fitted and tested on these labels."""
    counts = Counter[float | str](numbers(labels) if number else labels)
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
            if all(map(is_number, labels))
            else f"Name a column of categories with {option('label')}.",
        )
