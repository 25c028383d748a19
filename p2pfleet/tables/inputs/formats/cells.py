"""Turn one column of a batch into numbers of the model's type, with an error for each bad row."""

import json
import re
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from decimal import Decimal
from functools import cached_property
from math import isinf
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from p2pfleet.core.wire.tensors import MAX_RANK
from p2pfleet.tables.inputs.bundles import Array
from p2pfleet.tables.inputs.casting import cast, integer_range, misfit
from p2pfleet.tables.inputs.formats.spelling import readings
from p2pfleet.tables.inputs.formats.table import Table

Indices = npt.NDArray[np.int64]

_LIST_TEXT = r"^\s*\["
_ELEMENT = re.compile(r"""[^\s,\[\]"']+""")
_EVIDENCE_CELLS = 200


class AmbiguousNumber(Exception):
    """A cell whose value depends on the decimal mark, in a table that does not reveal it."""

    def __init__(self, row: int, cell: str) -> None:
        super().__init__(cell)
        self.row = row
        self.cell = cell


@dataclass(frozen=True, slots=True)
class Cells:
    """The numbers of one column. Row ``i`` is ``values[bounds[i]:bounds[i + 1]]``.

    Attributes:
        shapes: The distinct shapes of rows; ``kinds`` has each row's position in it.
        errors: What is wrong with a row, by its position.
    """

    values: Array
    bounds: Indices
    shapes: Sequence[tuple[int, ...]]
    kinds: Indices
    errors: dict[int, str]


class DecimalMarks:
    """Decide whether ``1,234`` and ``1.234`` have decimals, from the unambiguous cells."""

    def __init__(self, table: Table, columns: Sequence[str]) -> None:
        self._table = table
        self._columns = columns

    def of(self, column: str) -> str | None:
        """Return the decimal mark of ``column``, or None if nothing shows it."""
        if self._table.format == "excel":  # a column of strings may mix typed numbers and texts
            return None
        votes = self._votes.get(column) or self._votes.get("")
        return votes.most_common(1)[0][0] if votes else None

    @property
    def usual(self) -> str | None:
        """The mark to assume without evidence. Semicolons come from decimal-comma locales."""
        if self._table.format == "excel":
            return None if self._votes[""][","] else "."
        return None if self._table.delimiter == ";" else "."

    @cached_property
    def _votes(self) -> dict[str, Counter[str]]:
        """Count by column, and under "" for all, in the first batch that has any evidence."""
        votes: dict[str, Counter[str]] = {"": Counter()}
        for batch in self._table.batches():
            for name in self._columns:
                column = batch.rows.column(name)
                if not is_text(column.type):
                    continue
                marked = pc.unique(column.filter(pc.match_substring_regex(column, "[.,]")))
                found = map(readings, marked[:_EVIDENCE_CELLS].to_pylist())
                votes[name] = Counter(next(iter(one)) for one in found if len(one) == 1)
                votes[""] += votes[name]
            if votes[""]:
                break
        return votes


def is_text(kind: pa.DataType) -> bool:
    """Tell whether ``kind`` is a string type."""
    return bool(pa.types.is_string(kind) or pa.types.is_large_string(kind))


def element_type(kind: pa.DataType) -> pa.DataType:
    """Return the type inside any number of lists, or inside a tensor in C order."""
    order = list(getattr(kind, "permutation", None) or [])
    inner = getattr(kind, "storage_type", kind) if order == sorted(order) else kind
    while pa.types.is_nested(inner) and hasattr(inner, "value_type"):
        inner = inner.value_type
    return inner


def is_numeric(kind: pa.DataType) -> bool:
    """Tell whether ``kind`` is a type of single numbers."""
    tests = (pa.types.is_integer, pa.types.is_floating, pa.types.is_boolean, pa.types.is_decimal)
    return any(test(kind) for test in tests)


def parse_list(cell: str) -> tuple[tuple[int, ...], list[str]] | None:
    """Return the shape and elements of a list as JSON, Python or numpy print it, if it is one."""
    elements = _ELEMENT.findall(cell)
    outline = _ELEMENT.sub("0 ", cell).translate({ord(","): " ", ord('"'): "", ord("'"): ""})
    if re.search(r"[\[,]\s*,", cell):  # an element is missing
        return None
    try:
        shape = np.shape(json.loads(re.sub(r"(?<=[0\]])\s*(?=[0\[])", ",", outline)))
    except ValueError, RecursionError:
        return None
    return (shape, elements) if len(shape) < MAX_RANK else None


def read_cells(column: pa.Array, name: str, dtype: str, marks: DecimalMarks) -> Cells:
    """Convert a column of numbers, texts or lists of either. Raises :class:`AmbiguousNumber`."""
    errors: dict[int, str] = {}
    column = getattr(column, "storage", column)
    listed = is_text(column.type) and pc.any(pc.match_substring_regex(column, _LIST_TEXT)).as_py()
    flat, bounds, shapes, kinds = (_parse_lists if listed else _flatten)(column, errors)
    faults: dict[int, str] = {}
    if pa.types.is_decimal(flat.type):
        values = _parse(flat.cast(pa.string()), dtype, lambda: ".", ".", faults)
    elif is_text(flat.type) or pa.types.is_null(flat.type):
        mark = (lambda: ".") if listed else (lambda: marks.of(name))
        try:
            values = _parse(flat.cast(pa.large_string()), dtype, mark, marks.usual, faults)
        except AmbiguousNumber as found:
            raise AmbiguousNumber(_owners(bounds, [found.row])[0], found.cell) from None
    else:
        valid = flat.is_valid().to_numpy(zero_copy_only=False)
        present = flat.drop_null().to_numpy(zero_copy_only=False)
        given = np.zeros(len(flat), present.dtype) if flat.null_count else present
        if flat.null_count:
            given[valid] = present
        values, unfit = cast(given, dtype)
        faults = dict.fromkeys(_first_of_each_row(~valid, bounds), "the value is missing")
        faults |= {at: misfit(given[at], dtype) for at in _first_of_each_row(unfit, bounds)}
    for row, fault in zip(_owners(bounds, list(faults)), faults.values(), strict=True):
        errors.setdefault(row, fault)
    return Cells(values, bounds, shapes, kinds, errors)


_Flat = tuple[pa.Array, Indices, list[tuple[int, ...]], Indices]


def _flatten(column: pa.Array, errors: dict[int, str]) -> _Flat:
    """Remove the levels of lists one by one, recording each row's length at each."""
    rows = len(column)
    bounds = np.arange(rows + 1, dtype=np.int64)
    axes = []
    while hasattr(column, "value_lengths"):
        missing = column.is_null().to_numpy(zero_copy_only=False)
        lengths = column.value_lengths().fill_null(0).to_numpy().astype(np.int64)
        first = np.append(lengths, 0)[bounds[:-1]]
        uneven = lengths != np.repeat(first, np.diff(bounds))
        for mask, fault in ((missing, "the value is missing"), (uneven, "its lists are uneven")):
            for row in _owners(bounds, _first_of_each_row(mask, bounds)):
                errors.setdefault(row, fault)
        axes.append(first)
        bounds = np.append(0, np.cumsum(lengths))[bounds]
        column = column.flatten()
    if not axes:
        return column, bounds, [()], np.zeros(rows, np.int64)
    shapes, kinds = np.unique(np.stack(axes, axis=1), axis=0, return_inverse=True)
    return column, bounds, [tuple(shape) for shape in shapes.tolist()], kinds.reshape(-1)


def _parse_lists(column: pa.Array, errors: dict[int, str]) -> _Flat:
    shapes: dict[tuple[int, ...], int] = {}
    elements: list[str | None] = []
    bounds, kinds = [0], []
    for row, cell in enumerate(column.to_pylist()):
        parsed = parse_list(cell) if cell and re.match(_LIST_TEXT, cell) else ((), [cell])
        if parsed is None:
            errors[row] = f"{cell[:40]!r} is not a rectangular list of numbers"
        shape, found = parsed or ((), [cell])
        elements += found
        bounds.append(len(elements))
        kinds.append(shapes.setdefault(shape, len(shapes)))
    return pa.array(elements, pa.large_string()), np.array(bounds), list(shapes), np.array(kinds)


def _owners(bounds: Indices, positions: Sequence[int]) -> list[int]:
    rows: list[int] = (np.searchsorted(bounds, positions, side="right") - 1).tolist()
    return rows


def _first_of_each_row(mask: Array, bounds: Indices) -> list[int]:
    positions = np.flatnonzero(mask)
    _, first = np.unique(np.searchsorted(bounds, positions, side="right"), return_index=True)
    found: list[int] = positions[first].tolist()
    return found


def _parse(
    texts: pa.Array,
    dtype: str,
    mark: Callable[[], str | None],
    usual: str | None,
    faults: dict[int, str],
) -> Array:
    """Parse with pyarrow if every cell is plain, and otherwise each distinct cell in Python."""
    is_float = np.dtype(dtype).kind == "f"
    with suppress(pa.ArrowInvalid):
        plain = texts.cast(pa.float64() if is_float else pa.int64())
        if not plain.null_count:
            values, unfit = cast(plain.to_numpy(), dtype)
            # pyarrow also reads hexadecimal integers, and takes 1e999 for infinity.
            doubtful = unfit.any() or np.isinf(values).any() or _contains(texts, "x")
            if not doubtful and (not _contains(texts, ".") or (mark() or usual) == "."):
                return values
    encoded = texts.fill_null("").dictionary_encode()
    which = encoded.indices.to_numpy()
    numbers: list[Any] = []
    wrong: dict[int, str] = {}
    for place, cell in enumerate(encoded.dictionary.to_pylist()):
        found = readings(cell)
        if len(set(found.values())) > 1:
            chosen = mark() or (usual if "," not in cell else None)
            if chosen is None:
                raise AmbiguousNumber(int(np.argmax(which == place)), cell)
            found = {chosen: found[chosen]}
        try:
            numbers.append(_number(cell, next(iter(found.values()), None), dtype, is_float))
        except ValueError as error:
            numbers.append(0)
            wrong[place] = str(error)
    values, unfit = cast(np.array(numbers, np.float64 if is_float else dtype), dtype)
    wrong |= {place: misfit(numbers[place], dtype) for place in np.flatnonzero(unfit).tolist()}
    for position in np.flatnonzero(np.isin(which, list(wrong))).tolist():
        faults[position] = wrong[int(which[position])]
    return np.asarray(values[which])


def _contains(texts: pa.Array, part: str) -> bool:
    return bool(pc.any(pc.match_substring(texts, part, ignore_case=part.isalpha())).as_py())


def _number(cell: str, spelled: str | None, dtype: str, is_float: bool) -> float | int:
    if spelled is None:
        raise ValueError(
            f"{cell[:40]!r} is not a number" if cell.strip() else "the value is missing"
        )
    if is_float:
        if isinf(number := float(spelled)) and "inf" not in spelled:
            raise ValueError(misfit(spelled[:40], dtype))
        return number
    low, high = integer_range(dtype)
    exact = Decimal(spelled)
    if not exact.is_finite() or not low <= exact <= high or exact != int(exact):
        raise ValueError(misfit(spelled[:40], dtype))
    return int(exact)
