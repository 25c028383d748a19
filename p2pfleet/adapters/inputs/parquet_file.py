"""Read Parquet files, one column per model input. Needs the optional pyarrow.

A row is reshaped to the model's input shape if the element counts match. A table with one feature
per column is read as a matrix.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from math import prod
from typing import Any, BinaryIO

import numpy as np

from p2pfleet.adapters.inputs.bundles import Array, check_names
from p2pfleet.adapters.inputs.reading import Refused, StoredArray, check_shape, explained
from p2pfleet.core.wire.tensors import ITEM_BYTES
from p2pfleet.ports.sandbox import ModelSignature, TensorSpec

PARQUET_MAGIC = b"PAR1"
_BATCH_BYTES = 4 * 2**20
_BUFFER_BYTES = 2**20
# Where pandas keeps the index of a frame.
_INDEX = "__index_level_"


def need_pyarrow() -> Any:
    """``pyarrow``, with its part ``parquet``. Raises :class:`Refused` if it is not installed."""
    try:
        import pyarrow.parquet
    except ImportError as error:
        raise Refused(
            "is a Parquet file, but pyarrow is not installed",
            "Install it in p2pfleet's environment: pip install pyarrow",
        ) from error
    return pyarrow


def open_parquet(stream: BinaryIO, signature: ModelSignature) -> dict[str, StoredArray]:
    """The arrays that the model has inputs for; other columns are left out.

    For a model with one input of two axes and no column of its name, all columns together are that
    input. Raises :class:`Refused`, and :class:`P2pfleetError` for a column that is missing.
    """
    pyarrow = need_pyarrow()
    with damage_told(pyarrow):
        file = pyarrow.parquet.ParquetFile(stream, buffer_size=_BUFFER_BYTES, pre_buffer=False)
    names = [name for name in file.schema_arrow.names if not name.startswith(_INDEX)]
    if len(set(names)) < len(names):
        raise Refused("has two columns with the same name", "Give each column a unique name.")
    if file.metadata.num_rows <= 0:
        raise Refused("has no rows", "Write a file with at least one.")
    specs = signature.inputs
    if names and len(specs) == 1 and len(specs[0].shape) == 2 and specs[0].name not in names:
        try:
            return {specs[0].name: _Columns(pyarrow, file, names, specs[0]).stored()}
        except Refused as refused:
            if refused.clause.startswith("is damaged"):
                raise
            taken = (
                f"No column is named {specs[0].name!r}, so all columns were used for that input."
            )
            raise Refused(refused.clause, f"{taken} {refused.advice}") from refused
    if not {spec.name for spec in specs} <= set(names):
        check_names(names, signature)
    return {spec.name: _Columns(pyarrow, file, [spec.name], spec).stored() for spec in specs}


@contextmanager
def damage_told(pyarrow: Any) -> Iterator[None]:
    """What pyarrow raises becomes :class:`Refused`."""
    try:
        yield
    except MemoryError:  # which pyarrow's own is as well
        raise
    except (pyarrow.ArrowException, OSError) as error:
        reason = " ".join(str(error).split())[:200].rstrip(".")
        raise Refused(f"is damaged: {reason}", "Write it again.") from error


class _Columns:
    """One input of the model: the column ``names[0]``, or several side by side."""

    def __init__(self, pyarrow: Any, file: Any, names: Sequence[str], spec: TensorSpec) -> None:
        self._pyarrow = pyarrow
        self._names = names
        self._rows: int = file.metadata.num_rows
        self._dtype = _common_dtype(file.schema_arrow, names)
        # How long the lists are in the rows of a column, from the outermost.
        self._lengths: list[int] = []
        self._batches = self._batches_of(file, 1)
        first = self._next()
        self._row: tuple[int, ...] = first.shape[1:]
        self._batches = self._batches_of(file, max(1, _BATCH_BYTES // max(1, first.nbytes)))
        self._left = first[:0]
        tensor = getattr(file.schema_arrow.field(names[0]).type, "shape", self._row)
        for shape in (tensor, spec.shape[1:]):
            fixed = tuple(axis for axis in shape if axis is not None)
            if len(fixed) == len(shape) and prod(fixed) == prod(self._row):
                self._row = fixed
        self._left = self._left.reshape(-1, *self._row)

    def _batches_of(self, file: Any, rows: int) -> Iterator[Any]:
        # Nothing else is asked of the file: some of what pyarrow tells of a column's chunks ends
        # the whole process if they are damaged.
        found: Iterator[Any] = file.iter_batches(rows, columns=self._names, use_threads=False)
        return found

    def stored(self) -> StoredArray:
        """It as an array that is read some rows at a time."""
        return StoredArray(self._dtype, (self._rows, *self._row), self._read)

    def _read(self, count: int) -> Array:
        found = np.empty((count, *self._row), self._dtype)
        done = 0
        while done < count:
            if not len(self._left):
                self._left = self._next().reshape(-1, *self._row)
            part = self._left[: count - done]
            found[done : done + len(part)] = part
            self._left = self._left[len(part) :]
            done += len(part)
        return found

    def _next(self) -> Array:
        with damage_told(self._pyarrow):
            batch = next(self._batches, None)
        if batch is None:
            raise Refused("is damaged: it has fewer rows than it declares")
        columns = []
        for name in self._names:
            with explained(f"column {name[:80]!r}"):
                columns.append(self._numbers(batch.column(name)))
        return columns[0] if len(columns) == 1 else np.stack(columns, axis=1)

    def _numbers(self, column: Any) -> Array:
        """The column as an array, if its rows have as many numbers as those before."""
        rows, depth = len(column), 0
        column = getattr(column, "storage", column)
        while not column.null_count and hasattr(column, "value_lengths"):
            lengths = column.value_lengths().to_numpy()
            if len(self._lengths) == depth:
                self._lengths.append(int(lengths[0]) if len(lengths) else 0)
            if (lengths != self._lengths[depth]).any():
                raise Refused(
                    "has lists of different lengths",
                    "Give all rows the same length, or write one .npz file per row.",
                )
            column, depth = column.flatten(), depth + 1
        if column.null_count:
            raise Refused(
                "has empty cells",
                "Fill them or leave those rows out: frame.fillna(0) or frame.dropna() in pandas.",
            )
        numbers: Array = column.to_numpy(zero_copy_only=False)
        return numbers.reshape(rows, *self._lengths)


def _common_dtype(schema: Any, names: Sequence[str]) -> str:
    """The type of the numbers in all of these columns."""
    dtypes = {name: _dtype(name, schema.field(name).type) for name in names}
    first = dtypes[names[0]]
    for name, dtype in dtypes.items():
        if dtype != first:
            raise Refused(
                f"has columns of different types: {names[0][:80]!r} is {first}, "
                f"{name[:80]!r} is {dtype}",
                "Drop the columns that are not features, and convert the rest to one type.",
            )
    return first


def _dtype(name: str, kind: Any) -> str:
    inner = getattr(kind, "storage_type", kind)
    if sorted(order := getattr(kind, "permutation", None) or []) != order:
        inner = kind  # its axes are not in the order of its numbers
    while hasattr(inner, "value_type") and not hasattr(inner, "index_type"):
        inner = inner.value_type
    try:
        dtype: str = np.dtype(inner.to_pandas_dtype()).name
    except (NotImplementedError, TypeError):
        dtype = "object"
    with explained(f"column {name[:80]!r}"):
        check_shape(str(kind) if dtype not in ITEM_BYTES else dtype, ())
    return dtype
