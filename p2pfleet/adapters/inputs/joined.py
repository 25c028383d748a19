"""Write the outputs of many units to one ``.npz``, ``.safetensors`` or ``.parquet`` file.

Results arrive unit by unit but are stored output by output, so each output is first spooled to an
anonymous temporary file. Memory holds one unit or a few rows at a time.
"""

from __future__ import annotations

import os
import secrets
import tempfile
import zipfile
from collections.abc import Callable, Iterable, Iterator, Mapping
from math import prod
from pathlib import Path
from typing import IO

import numpy as np
from numpy.lib import format as npy

from p2pfleet.adapters.inputs.bundles import Array, describe
from p2pfleet.adapters.inputs.parquet_file import need_pyarrow
from p2pfleet.adapters.inputs.reading import Refused
from p2pfleet.adapters.inputs.safetensors_file import write_safetensors
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.core.wire.tensors import ITEM_BYTES, Tensor, decode_bundle

UNIT = "unit"

_PIECE_BYTES = 2**20
_GROUP_BYTES = 64 * 2**20


def write_joined(path: Path, form: str, units: Iterable[tuple[int, bytes]], stack: bool) -> int:
    """Write the canonical output bundles of numbered ``units`` into one file; how many there were.

    Every output becomes one array: what the units gave, one behind the other along the first axis,
    or with ``stack`` each as one row. Beside ``y`` lies ``y.unit``, the unit that each row is of;
    in a parquet file, where all columns have the same rows, it is the column ``unit``. ``form`` is
    a key of :data:`FORMATS`. An earlier file is replaced, by the whole new one. Raises
    :class:`P2pfleetError` if outputs do not fit together or into the format, or cannot be written.
    """
    part = path.with_name(f".{path.name}.{secrets.token_hex(8)}.part")
    try:
        joined = _Joined(path.parent, stack)
        try:
            for unit, bundle in units:
                joined.add(unit, decode_bundle(bundle, len(bundle)))
            if not joined.units:
                raise P2pfleetError(
                    "No unit has a final answer, so there is nothing to write.",
                    "Check the job's progress with: p2pfleet job list",
                )
            with part.open("xb") as stream:
                FORMATS[form](stream, joined)
                stream.flush()
                os.fsync(stream.fileno())
            part.replace(path)
        finally:
            joined.close()
            part.unlink(missing_ok=True)
    except Refused as refused:
        raise P2pfleetError(
            f"{path} {refused.clause}.", refused.advice, ExitCode.USAGE
        ) from refused
    except OSError as error:
        raise P2pfleetError(
            f"{path} cannot be written: {error.strerror or error}.",
            "Free some space or choose another path, then fetch the results again.",
        ) from error
    return joined.units


class _Column:
    """Rows of one type and shape, kept in a file without a name."""

    def __init__(self, folder: Path, dtype: str, row: tuple[int, ...]) -> None:
        self.dtype = dtype
        self.row = row
        self.rows = 0
        self.stream: IO[bytes] = tempfile.TemporaryFile(dir=folder)  # noqa: SIM115

    @property
    def shape(self) -> tuple[int, ...]:
        return (self.rows, *self.row)

    @property
    def row_bytes(self) -> int:
        return prod(self.row) * ITEM_BYTES[self.dtype]

    def add(self, rows: int, data: bytes) -> None:
        self.stream.write(data)
        self.rows += rows

    def pieces(self) -> Iterator[bytes]:
        self.stream.seek(0)
        while data := self.stream.read(_PIECE_BYTES):
            yield data

    def next_rows(self, count: int) -> Array:
        data = self.stream.read(count * self.row_bytes)
        return np.frombuffer(data, np.dtype(self.dtype).newbyteorder("<")).reshape(-1, *self.row)


class _Joined:
    """The outputs by name, and the numbers of their units; ``uneven`` names two outputs of which a
    unit gave different numbers of rows."""

    def __init__(self, folder: Path, stack: bool) -> None:
        self.units = 0
        self.outputs: dict[str, _Column] = {}
        self.numbers: dict[str, _Column] = {}
        self.uneven: tuple[str, str] | None = None
        self._folder = folder
        self._stack = stack

    def add(self, unit: int, tensors: Iterable[Tensor]) -> None:
        first: tuple[str, int] | None = None
        for tensor in tensors:
            whole = self._stack or not tensor.shape
            rows, row = (1, tensor.shape) if whole else (tensor.shape[0], tensor.shape[1:])
            column = self.outputs.get(tensor.name)
            if column is None:
                column = self.outputs[tensor.name] = _Column(self._folder, tensor.dtype, row)
                self.numbers[tensor.name] = _Column(self._folder, "int64", ())
            if (tensor.dtype, row) != (column.dtype, column.row):
                raise Refused(
                    f"cannot hold the output {tensor.name!r} as one array: unit {unit} gave "
                    f"{describe(tensor.dtype, tensor.shape)}, but others gave rows of "
                    f"{describe(column.dtype, column.row)}",
                    "Fetch a folder instead, with one file per unit: --output DIR",
                )
            column.add(rows, tensor.data)
            self.numbers[tensor.name].add(rows, np.full(rows, unit, "<i8").tobytes())
            first = first or (tensor.name, rows)
            if rows != first[1]:
                self.uneven = first[0], tensor.name
        self.units += 1

    def arrays(self) -> Mapping[str, _Column]:
        """Each output, and after it the numbers of its units."""
        found: dict[str, _Column] = {}
        for name, column in self.outputs.items():
            found[name] = column
            found[f"{name}.{UNIT}"] = self.numbers[name]
        if len(found) < 2 * len(self.outputs):
            raise Refused(
                f"cannot be written: adding {UNIT!r} to each output's name gives two arrays the "
                "same name",
                "Fetch a folder instead, with one file per unit: --output DIR",
            )
        return found

    def close(self) -> None:
        for column in (*self.outputs.values(), *self.numbers.values()):
            column.stream.close()


# ---- formats ---------------------------------------------------------------------------------


def _write_npz(stream: IO[bytes], joined: _Joined) -> None:
    with zipfile.ZipFile(stream, "w") as archive:
        for name, column in joined.arrays().items():
            # A ZipInfo has a fixed date: equal results make equal files.
            with archive.open(zipfile.ZipInfo(f"{name}.npy"), "w", force_zip64=True) as member:
                dtype = np.dtype(column.dtype).newbyteorder("<")
                header = {
                    "descr": npy.dtype_to_descr(dtype), "fortran_order": False,
                    "shape": column.shape,
                }  # fmt: skip
                npy.write_array_header_1_0(member, header)
                for piece in column.pieces():
                    member.write(piece)


def _write_safetensors(stream: IO[bytes], joined: _Joined) -> None:
    arrays = joined.arrays().items()
    write_safetensors(stream, {name: (one.dtype, one.shape, one.pieces()) for name, one in arrays})


def _write_parquet(stream: IO[bytes], joined: _Joined) -> None:
    pyarrow = need_pyarrow()
    advice = "Choose --format npz or safetensors."
    if joined.uneven is not None:
        one, other = joined.uneven
        raise Refused(
            f"cannot hold both outputs {one!r} and {other!r}: a unit gave different numbers of "
            "rows for them",
            f"Use --stack to get one row per unit. Or: {advice}",
        )
    if UNIT in joined.outputs:
        raise Refused(f"reserves the name {UNIT!r}, but an output has that name", advice)
    columns = {UNIT: next(iter(joined.numbers.values())), **joined.outputs}
    kinds = {}
    for name, column in columns.items():
        kind = pyarrow.from_numpy_dtype(np.dtype(column.dtype))
        if 0 in column.row:
            raise Refused(f"cannot hold the output {name!r}: it has no elements", advice)
        if len(column.row) > 1:
            kind = pyarrow.fixed_shape_tensor(kind, column.row)
        elif column.row:
            kind = pyarrow.list_(kind, column.row[0])
        kinds[name] = kind
        column.stream.seek(0)
    schema = pyarrow.schema(list(kinds.items()))
    group = max(1, _GROUP_BYTES // sum(column.row_bytes for column in columns.values()))
    with pyarrow.parquet.ParquetWriter(stream, schema) as writer:
        for _ in range(0, columns[UNIT].rows, group):
            arrays = []
            for name, kind in kinds.items():
                numbers = pyarrow.array(columns[name].next_rows(group).reshape(-1))
                storage = getattr(kind, "storage_type", kind)
                if columns[name].row:
                    numbers = pyarrow.FixedSizeListArray.from_arrays(numbers, type=storage)
                if storage is not kind:
                    numbers = pyarrow.ExtensionArray.from_storage(kind, numbers)
                arrays.append(numbers)
            writer.write_batch(pyarrow.record_batch(arrays, schema=schema))


FORMATS: Mapping[str, Callable[[IO[bytes], _Joined], None]] = {
    "npz": _write_npz,
    "safetensors": _write_safetensors,
    "parquet": _write_parquet,
}
