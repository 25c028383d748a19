"""The interface that all table readers return."""

from __future__ import annotations

import unicodedata
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal, TypeVar

from p2pfleet.core.errors import usage_error

if TYPE_CHECKING:
    import pyarrow as pa

BATCH_ROWS = 4_096
BATCH_BYTES = 2 * 2**20
_NAMES_SHOWN = 12

_Cells = TypeVar("_Cells")


@dataclass(frozen=True, slots=True)
class TableBatch:
    """Consecutive rows of a table.

    Attributes:
        rows: The cells. A row that cannot be read is present, with nulls.
        errors: Why a row cannot be read, by its position in ``rows``.
        lines: For a text file, the line on which each row starts; for a sheet, its row numbers.
    """

    rows: pa.RecordBatch
    errors: dict[int, str]
    lines: Sequence[int] | None = None


@dataclass(slots=True)
class Table:
    """An open table.

    Attributes:
        name: The file's name, or a description such as "the DataFrame".
        format: The kind of source. Cells of "csv" and "text" are all strings.
        schema: The columns, with unique names that are not empty.
        batches: Streams the rows from the first. Only a one-shot Arrow stream cannot be read twice.
        notes: What the reader assumed. Reading may add notes, so show them afterwards.
        delimiter: The character between the cells of a CSV file.
        index: The columns that hold a DataFrame's index.
        stored_names: The column names in a Parquet or Arrow source, before they were cleaned.
    """

    name: str
    format: Literal["csv", "json", "text", "parquet", "arrow", "excel"]
    schema: pa.Schema
    batches: Callable[[], Iterator[TableBatch]]
    notes: list[str] = field(default_factory=list)
    delimiter: str = ""
    index: frozenset[str] = frozenset()
    stored_names: Sequence[str] = ()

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
            f"Choose from {listed(found or self.schema.names)}.",
        )


def text_batches(
    rows: Iterable[tuple[int, int, _Cells | str]],
    blank: _Cells,
    convert: Callable[[list[_Cells]], pa.RecordBatch],
) -> Iterator[TableBatch]:
    """Batch the rows of a text file. Each is its first line, its size, and its cells or fault.

    ``convert`` gets the cells of a batch, with ``blank`` for each row that has a fault.
    """
    held: list[_Cells] = []
    lines: list[int] = []
    errors: dict[int, str] = {}
    size = 0
    for line, characters, cells in rows:
        if isinstance(cells, str):
            errors[len(held)] = f"line {line} {cells}"
        held.append(blank if isinstance(cells, str) else cells)
        lines.append(line)
        size += characters
        if len(held) == BATCH_ROWS or size > BATCH_BYTES:
            yield TableBatch(convert(held), errors, lines)
            held, lines, errors, size = [], [], {}, 0
    if held:
        yield TableBatch(convert(held), errors, lines)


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


def unique_names(given: Iterable[str], table: str, notes: list[str]) -> list[str]:
    """Strip column names, name empty ones ``column_3``, and number repeated ones ``name_2``."""
    stripped = [name.strip() for name in given]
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
