"""The interface that all table readers return."""

from __future__ import annotations

import math
import re
import sys
import unicodedata
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal

from p2pfleet.core.errors import usage_error

if TYPE_CHECKING:
    import pyarrow as pa

BATCH_ROWS = 4_096
BATCH_BYTES = 2 * 2**20
_NAMES_SHOWN = 12
SURROGATE = re.compile("[\ud800-\udfff]")


@dataclass(frozen=True, slots=True)
class TableBatch:
    """Consecutive rows of a table.

    Attributes:
        rows: The cells. A row that cannot be read is present, with nulls.
        errors: Why a row cannot be read, by its position in ``rows``.
        lines: For a text file, the line on which each row starts; for a sheet, its row numbers.
        broken: For each row that had invalid characters, their columns. U+FFFD replaces them.
        categories: The columns of ``rows`` that the source has with a dictionary, in that form.
        values: The caller's own objects in each column, such as pictures, which Arrow cannot hold.
    """

    rows: pa.RecordBatch
    errors: dict[int, str]
    lines: Sequence[int] | None = None
    broken: Mapping[int, Sequence[str]] = field(default_factory=dict)
    categories: Mapping[int, pa.Array] = field(default_factory=dict)
    values: Mapping[str, list[Any]] = field(default_factory=dict)

    def carried(self) -> pa.RecordBatch:
        """Return the rows with the types that the results give them."""
        rows = self.rows
        for at, column in self.categories.items():
            rows = rows.set_column(at, rows.field(at).with_type(column.type), column)
        return rows

    def fault(self, row: int, read: Collection[str]) -> str | None:
        """Say why the columns ``read`` of a row cannot be used, if they cannot."""
        for name in self.broken.get(row, ()):
            if name in read:
                line = "" if self.lines is None else f"line {self.lines[row]}, "
                return f"{line}column {name[:60]!r} has a broken character"
        return self.errors.get(row)


@dataclass(slots=True)
class Table:
    """An open table.

    Attributes:
        name: The file's name, or a description such as "the DataFrame".
        format: The kind of source. Cells of "csv" and "text" are all strings. The rows of
            "records" are dicts to the caller.
        schema: The columns, with unique names that are not empty.
        batches: Streams the rows from the first. Only a one-shot Arrow stream cannot be read twice.
        notes: What the reader assumed. Reading may add notes, so show them afterwards.
        delimiter: The character between the cells of a CSV file.
        index: The columns that hold a DataFrame's index.
        stored_names: The column names in a Parquet or Arrow source, before they were cleaned.
        warnings: Doubtful guesses. Those about the header are complete after the first batch.
    """

    name: str
    format: Literal["csv", "json", "text", "parquet", "arrow", "excel", "records"]
    schema: pa.Schema
    batches: Callable[[], Iterator[TableBatch]]
    notes: list[str] = field(default_factory=list)
    delimiter: str = ""
    index: frozenset[str] = frozenset()
    stored_names: Sequence[str] = ()
    warnings: list[str] = field(default_factory=list)

    def find(self, asked: str) -> list[str]:
        """Return the column named ``asked``, or else those that differ in case or outer spaces."""
        return matching(asked, self.schema.names)

    def column(self, asked: str) -> str:
        """Return the table's spelling of a column name.

        Args:
            asked: The name in any letter case.

        Raises:
            P2pfleetError: No column has this name, or several have.
        """
        found = self.find(asked)
        if len(found) == 1:
            return found[0]
        raise usage_error(
            f"{self.name} has {'several columns like' if found else 'no column'} {asked[:80]!r}.",
            " ".join([f"Choose from {listed(found or self.schema.names)}.", *self.warnings]),
        )


def text_batches[Cells](
    rows: Iterable[tuple[int, int, Cells | str]],
    blank: Cells,
    convert: Callable[[list[Cells]], tuple[pa.RecordBatch, Mapping[int, Sequence[str]]]],
) -> Iterator[TableBatch]:
    """Batch the rows of a text file. Each is its first line, its size, and its cells or fault.

    ``convert`` gets the cells of a batch, with ``blank`` for each row that has a fault. It
    returns what :func:`batch_of` does.
    """
    held: list[Cells] = []
    lines: list[int] = []
    errors: dict[int, str] = {}
    size = 0

    def batch() -> TableBatch:
        converted, broken = convert(held)
        return TableBatch(converted, errors, lines, broken)

    for line, characters, cells in rows:
        if isinstance(cells, str):
            errors[len(held)] = f"line {line} {cells}"
        held.append(blank if isinstance(cells, str) else cells)
        lines.append(line)
        size += characters
        if len(held) == BATCH_ROWS or size > BATCH_BYTES:
            yield batch()
            held, lines, errors, size = [], [], {}, 0
    if held:
        yield batch()


def batch_of(
    columns: Iterable[Sequence[object]], schema: pa.Schema
) -> tuple[pa.RecordBatch, dict[int, list[str]]]:
    """Convert columns of Python values; return the batch and its ``TableBatch.broken``."""
    import pyarrow as pa

    arrays, broken = [], dict[int, list[str]]()
    for cells, name, kind in zip(columns, schema.names, schema.types, strict=True):
        try:
            arrays.append(pa.array(cells, kind))
        except UnicodeError:
            valid = list(map(mended, cells))
            arrays.append(pa.array(valid, kind))
            for row, (old, new) in enumerate(zip(cells, valid, strict=True)):
                if old != new:
                    broken.setdefault(row, []).append(name)
    return pa.RecordBatch.from_arrays(arrays, schema=schema), broken


def mended(value: Any) -> Any:
    """Put U+FFFD for each lone surrogate, which also stands for a byte that was not decoded."""
    if isinstance(value, list):
        return list(map(mended, value))
    return SURROGATE.sub("\ufffd", value) if isinstance(value, str) else value


def matching(asked: str, names: Sequence[str]) -> list[str]:
    """Return ``asked`` if it is among ``names``, or else those that differ in case or spaces."""
    if asked in names:
        return [asked]
    return [name for name in names if _folded(name) == _folded(asked)]


def listed(names: Sequence[str]) -> str:
    """Format column names for a message, leaving out the middle of a long list."""
    if len(names) <= _NAMES_SHOWN:
        return ", ".join(repr(name[:60]) for name in names)
    return f"{listed(names[: _NAMES_SHOWN - 2])}, ..., {listed(names[-1:])}"


def add_note(notes: list[str], note: str) -> None:
    """Append ``note`` unless an earlier pass over the file has done so."""
    if note not in notes:
        notes.append(note)


def spacer_warning(table: str, word: str, first: int, keep: str) -> str:
    """Say that empty lines or rows are skipped although other programs count them."""
    return (
        f"{table} has empty {word}s among its data (first: {word} {first}). They are skipped, so "
        f"the results after them move up. Delete them, or {keep} to keep their place."
    )


def is_missing(value: object) -> bool:
    """Whether a Python value is ``None``, NaN or pandas' ``NA``."""
    missing = getattr(sys.modules.get("pandas"), "NA", None)
    return value is None or value is missing or (isinstance(value, float) and math.isnan(value))


def unique_names(given: Iterable[str], table: str, notes: list[str]) -> list[str]:
    """Strip column names, name empty ones ``column_3``, and number repeated ones ``name_2``."""
    stripped = [mended(name).strip() for name in given]
    reserved = set(stripped)
    counts: dict[str, int] = {}
    names, renamed = [], []
    for number, name in enumerate(stripped, 1):
        base = unique = name or f"column_{number}"
        if base in counts or (not name and base in reserved):
            while unique in reserved:
                counts[base] = counts.get(base, 1) + 1
                unique = f"{base}_{counts[base]}"
            renamed.append(unique)
        counts.setdefault(base, 1)
        reserved.add(unique)
        names.append(unique)
    if renamed:
        notes.append(f"{table} repeats column names; the later ones are now {listed(renamed)}")
    return names


def _folded(name: str) -> str:
    return unicodedata.normalize("NFKC", name).strip().casefold()
