"""Write joined results as named arrays, in an ``.npz`` or ``.safetensors`` file.

An output ``y`` has rows only for finished items, and ``y.unit`` gives the item of each. If its rows
differ in shape, ``y`` is flat: row ``i`` is ``y[offsets[i]:offsets[i + 1]].reshape(shape[i])``,
with the arrays ``y.offsets`` and ``y.shape``.

For a table, ``row``, ``unit`` and the input's columns describe the same rows as ``y``; the other
rows are in ``failed.row``, ``failed.error`` and ``failed.<column>``. The results of a task have
every row instead, with NaN and an ``error`` for those that failed.
"""

import zipfile
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing
from itertools import chain, compress
from pathlib import Path
from typing import IO, Any, NamedTuple

import numpy as np
from numpy.lib import format as npy
from numpy.typing import NDArray

from p2pfleet.tables.inputs.row_index import printable
from p2pfleet.tables.inputs.safetensors_file import write_safetensors
from p2pfleet.tables.outputs.output_spool import Cells, Mask, Spool, SpooledOutput
from p2pfleet.tables.outputs.result_rows import ERROR, FILE, UNIT, Join, Names, Rows, expand
from p2pfleet.tables.outputs.task_join import TaskJoin

ROW, FAILED = "row", "failed."

_INT = np.dtype("<i8")
_PIECE_ROWS = 65_536
_PIECE_BYTES = 2**20
# NumPy pads every string to the longest, at four bytes a character.
_PADDED_BYTES = 256 * 2**20
_PADDED_FACTOR = 32


class _Stored(NamedTuple):
    dtype: np.dtype[Any]
    shape: tuple[int, ...]
    pieces: Iterable[bytes]


_Parts = dict[str, _Stored]
"""The arrays of one column, by the suffix of their names."""


def write_npz(stream: IO[bytes], join: Join, scratch: Path) -> None:
    """Write a file that ``numpy.load`` opens without unpickling."""
    with ExitStack() as spools, zipfile.ZipFile(stream, "w") as archive:
        for name, array in _Arrays(join, scratch, spools, text=True).collect().items():
            # A ZipInfo has a fixed date: equal results make equal files.
            with archive.open(zipfile.ZipInfo(f"{name}.npy"), "w", force_zip64=True) as member:
                header = {
                    "descr": npy.dtype_to_descr(array.dtype), "fortran_order": False,
                    "shape": array.shape,
                }  # fmt: skip
                npy.write_array_header_1_0(member, header)
                member.writelines(array.pieces)


def write_tensors(stream: IO[bytes], join: Join, scratch: Path) -> None:
    """Write a safetensors file. It has no type for text, so it lacks the input's columns."""
    with ExitStack() as spools:
        arrays = _Arrays(join, scratch, spools, text=False).collect().items()
        write_safetensors(
            stream, {name: (one.dtype.name, one.shape, one.pieces) for name, one in arrays}
        )


class _Numbers(Spool):
    """Rows of one type and shape."""

    def __init__(self, folder: Path, dtype: np.dtype[Any], row: tuple[int, ...] = ()) -> None:
        super().__init__(folder)
        self._dtype, self._row, self._rows = dtype, row, 0

    def add(self, rows: NDArray[Any]) -> None:
        self.file.write(rows.astype(self._dtype, copy=False).tobytes())
        self._rows += len(rows)

    def parts(self) -> _Parts:
        return {"": _Stored(self._dtype, (self._rows, *self._row), self.pieces())}


class _Ragged:
    """Rows of different shapes."""

    def __init__(self, folder: Path, dtype: np.dtype[Any], rank: int) -> None:
        self._elements = _Numbers(folder, dtype)
        self._shapes = _Numbers(folder, _INT, (rank,))
        self._offsets = _Numbers(folder, _INT)
        self._offsets.add(np.zeros(1, _INT))
        self._end = 0

    def add(self, elements: NDArray[Any], shapes: NDArray[Any]) -> None:
        self._elements.add(elements)
        self._shapes.add(shapes)
        self._offsets.add(self._end + shapes.prod(axis=1).cumsum())
        self._end += len(elements)

    def parts(self) -> _Parts:
        spools = {"": self._elements, ".offsets": self._offsets, ".shape": self._shapes}
        return {suffix: spool.parts()[""] for suffix, spool in spools.items()}

    def close(self) -> None:
        for spool in (self._elements, self._shapes, self._offsets):
            spool.close()


class _Text:
    """Strings: a NumPy string array if ``padded`` and of bearable size, else flat UTF-8."""

    def __init__(self, folder: Path, padded: bool) -> None:
        self._bytes = _Numbers(folder, np.dtype("u1"))
        self._offsets = _Numbers(folder, _INT)
        self._offsets.add(np.zeros(1, _INT))
        self._padded = padded
        self._rows = self._end = 0
        self._longest = 1

    def add(self, texts: Iterable[str | None]) -> None:
        encoded = []
        for text in texts:
            self._longest = max(self._longest, len(text or ""))
            encoded.append((text or "").encode())
        data = b"".join(encoded)
        self._bytes.add(np.frombuffer(data, "u1"))
        self._offsets.add(self._end + np.fromiter(map(len, encoded), _INT).cumsum())
        self._rows += len(encoded)
        self._end += len(data)

    def parts(self) -> _Parts:
        dtype = np.dtype(f"<U{self._longest}")
        most = max(_PADDED_BYTES, _PADDED_FACTOR * self._end)
        if self._padded and self._rows * dtype.itemsize <= most:
            return {"": _Stored(dtype, (self._rows,), self._strings(dtype))}
        return {".utf8": self._bytes.parts()[""], ".offsets": self._offsets.parts()[""]}

    def _strings(self, dtype: np.dtype[Any]) -> Iterator[bytes]:
        self._bytes.file.seek(0)
        self._offsets.file.seek(_INT.itemsize)
        step, start = max(1, _PIECE_BYTES // dtype.itemsize), 0
        while data := self._offsets.file.read(step * _INT.itemsize):
            ends = np.frombuffer(data, _INT)
            lengths = np.diff(ends, prepend=start).tolist()
            start = int(ends[-1])
            yield np.array([self._bytes.file.read(n).decode() for n in lengths], dtype).tobytes()

    def close(self) -> None:
        self._bytes.close()
        self._offsets.close()


class _Arrays:
    """Collects the arrays of a file. ``text`` says whether the format can hold strings."""

    def __init__(self, join: Join, scratch: Path, spools: ExitStack, text: bool) -> None:
        self._join, self._scratch, self._spools, self._text = join, scratch, spools, text
        self._results: dict[str, _Numbers | _Ragged | _Text] = {}
        self._own: dict[str, _Numbers | _Text] = {}
        self._inputs: dict[str, _Numbers | _Text] = {}
        self._input_types: dict[str, np.dtype[Any] | None] = {}

    def collect(self) -> dict[str, _Stored]:
        join = self._join
        if join.job.row_index is not None:
            self._read_rows()
        if self._text and join.job.name_of and not join.by_input_row:
            items = range(join.items)
            self._texts(self._own, f"{UNIT}.{FILE}", map(join.name_of, items))
            errors = (None if join.done[u] else printable(join.job.error_of(u)) for u in items)
            self._texts(self._own, f"{UNIT}.{ERROR}", errors)
        names = Names(join.results, join.note)
        arrays: dict[str, _Stored] = {}

        def put(name: str, parts: _Parts) -> None:
            if ".utf8" in parts and self._text:
                join.note(
                    f"The texts of {name!r} differ too much in length for a NumPy string array. "
                    f"They are stored as bytes in '{name}.utf8', cut at '{name}.offsets'."
                )
            for suffix, part in parts.items():
                arrays[names.own(name + suffix) if suffix else name] = part

        for name in join.results:
            if name not in self._results:
                put(name, _by_item(join.outputs[name], join.stack))
            elif join.task is None:
                put(name, {**self._results[name].parts(), f".{UNIT}": self._own[UNIT].parts()[""]})
            else:
                put(name, self._results[name].parts())
        for name, column in self._own.items():
            put(names.own(name), column.parts())
        for name, written in names.of_inputs(self._inputs).items():
            put(written, self._inputs[name].parts())
        return arrays

    def _read_rows(self) -> None:
        join = self._join
        if self._text:
            self._input_types = {name: self._input_type(name) for name in join.inputs}
        first = [join.no_rows()] if isinstance(join, TaskJoin) else []
        for rows in chain(first, join.batches()):
            failed = np.array([error is not None for error in rows.errors], bool)
            if join.task is not None:
                self._add_results(rows)
                self._texts(self._own, ERROR, rows.errors)
                self._add_inputs(rows, np.ones_like(failed), "")
                continue
            if join.by_input_row:
                good = join.done[rows.items]
                self._add_results(rows)
                self._numbers(self._own, UNIT, rows.items[good])
                self._numbers(self._own, ROW, rows.numbers[good])
                self._add_inputs(rows, good, "")
            if self._text:
                self._numbers(self._own, FAILED + ROW, rows.numbers[failed])
                self._texts(self._own, FAILED + ERROR, compress(rows.errors, failed))
                if failed.any():
                    self._add_inputs(rows, failed, FAILED)

    def _add_results(self, rows: Rows) -> None:
        for name, cells in rows.results.items():
            column = self._join.results[name]
            if not isinstance(cells, Cells):
                self._texts(self._results, name, cells)
            elif name in self._join.whole and self._join.task is None:
                continue
            elif column.shape is None:
                if name not in self._results:
                    made = _Ragged(self._scratch, cells.elements.dtype, column.rank)
                    self._results[name] = self._spools.enter_context(closing(made))
                ragged = self._results[name]
                assert isinstance(ragged, _Ragged)
                ragged.add(cells.elements, cells.shapes)
            else:
                values = cells.elements.reshape(len(cells.shapes), *column.shape)
                if column.optional and values.dtype.kind != "f":  # 0 would look like an answer
                    values = values.astype(np.float64)
                if self._join.task is not None:
                    gap = np.nan if values.dtype.kind == "f" else 0
                    full = np.full((len(cells.present), *column.shape), gap, values.dtype)
                    full[cells.present] = values
                    values = full
                self._numbers(self._results, name, values)

    def _add_inputs(self, rows: Rows, chosen: Mask, prefix: str) -> None:
        import pyarrow as pa

        from p2pfleet.tables.outputs.cell_text import plain_text

        if self._text and self._join.named:
            self._texts(self._own, prefix + FILE, compress(rows.files, chosen))
        for name, dtype in self._input_types.items():
            array = rows.inputs.get(name, pa.nulls(len(chosen)))
            if dtype is None:
                texts = compress(plain_text(array).to_pylist(), chosen)
                self._texts(self._inputs, prefix + name, texts)
            else:
                numbers = array.cast(pa.from_numpy_dtype(dtype)).to_numpy(zero_copy_only=False)
                self._numbers(self._inputs, prefix + name, numbers[chosen])

    def _input_type(self, name: str) -> np.dtype[Any] | None:
        """Return the NumPy type that holds an input column exactly, or ``None`` for text."""
        import pyarrow as pa

        column = self._join.inputs[name]
        kind, *others = column.types
        exact = pa.types.is_integer(kind) or pa.types.is_boolean(kind)
        if others or not (
            pa.types.is_floating(kind) or (exact and column.values == self._join.count)
        ):
            return None
        dtype: np.dtype[Any] = pa.array([], kind).to_numpy(zero_copy_only=False).dtype
        return dtype

    def _numbers(self, columns: dict[str, Any], name: str, rows: NDArray[Any]) -> None:
        if name not in columns:
            made = _Numbers(self._scratch, rows.dtype, rows.shape[1:])
            columns[name] = self._spools.enter_context(closing(made))
        columns[name].add(rows)

    def _texts(self, columns: dict[str, Any], name: str, texts: Iterable[str | None]) -> None:
        if name not in columns:
            columns[name] = self._spools.enter_context(closing(_Text(self._scratch, self._text)))
        columns[name].add(texts)


def _by_item(output: SpooledOutput, stack: bool) -> _Parts:
    """Return the arrays of an output whose rows are in the order of the items."""
    heights, shapes = output.heights(stack), output.row_shapes(stack)
    sizes = shapes.prod(axis=1)
    count, row = int(heights.sum()), output.row_shape(stack)

    def per_row(values: NDArray[Any]) -> _Stored:
        pieces = (values[at].astype(_INT).tobytes() for at, _ in expand(heights, _PIECE_ROWS))
        return _Stored(_INT, (count, *values.shape[1:]), pieces)

    items = {f".{UNIT}": per_row(output.items)}
    if row is not None:
        return {"": _Stored(output.dtype, (count, *row), output.pieces()), **items}
    starts = (heights * sizes).cumsum() - heights * sizes
    ends = (
        (starts[at] + (within + 1) * sizes[at]).astype(_INT).tobytes()
        for at, within in expand(heights, _PIECE_ROWS)
    )
    return {
        "": _Stored(output.dtype, (int((heights * sizes).sum()),), output.pieces()),
        ".offsets": _Stored(_INT, (count + 1,), chain([bytes(_INT.itemsize)], ends)),
        ".shape": per_row(shapes),
        **items,
    }
