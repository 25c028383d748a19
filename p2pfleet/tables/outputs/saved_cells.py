"""Read some columns of a results file again, in batches of rows.

Input tables are read by guessing their layout and skipping what does not fit. A verifier must see
the rows that the user's own program will see, so these readers skip only blank lines and refuse
whatever programs read differently, such as a repeated column.
"""

from __future__ import annotations

import codecs
import csv
import io
import json
from collections import Counter
from collections.abc import Collection, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from itertools import islice, pairwise
from math import prod
from pathlib import Path
from typing import TYPE_CHECKING, Any, TextIO

import numpy as np

from p2pfleet.extras import require
from p2pfleet.tables.inputs.files import open_saved_arrays
from p2pfleet.tables.inputs.reading import Refused, StoredArray, open_regular

if TYPE_CHECKING:
    import pyarrow as pa

ARRAY_FORMATS = ("npz", "safetensors")
BATCH_ROWS = 1_024
_BATCH_BYTES = 4 * 2**20
_DELIMITERS = ",\t;|"

Batch = Sequence[Iterable[Any]]
"""The cells of some rows: one sequence for each column that was asked for."""


class SavedCells:
    """The columns ``wanted`` of the file ``path`` in the format ``form``.

    Attributes:
        names: All columns that the file has, once :meth:`batches` has ended.
        delimiter: That of a CSV or TSV file, whose cells are all text; otherwise empty.
    """

    def __init__(self, path: Path, form: str, wanted: Collection[str]) -> None:
        self.names: dict[str, None] = {}
        self.delimiter = ""
        self._path, self._form, self._wanted = path, form, wanted

    def batches(self) -> Generator[Batch]:
        """Yield the rows in order. The cells of a missing column are ``None``.

        Raises:
            Refused: The file is damaged or ambiguous.
        """
        if self._form in ARRAY_FORMATS:
            yield from self._arrays()
        elif self._form == "parquet":
            yield from self._parquet()
        else:
            with closing(
                self._json_lines() if self._form == "jsonl" else self._delimited()
            ) as rows:
                yield from _batched(rows)

    def _found(self, names: Sequence[str]) -> None:
        for name, count in Counter(names).items():
            if count > 1 and name in self._wanted:
                raise Refused(f"has {count} columns named {name!r}", "Remove those that you added.")
        self.names.update(dict.fromkeys(names))

    @contextmanager
    def _text(self) -> Iterator[TextIO]:
        with open_regular(self._path) as stream:
            wide = stream.read(2) in (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
            stream.seek(0)
            # Bytes of another encoding matter only in the cells that are checked.
            encoding = "utf-16" if wide else "utf-8-sig"
            with io.TextIOWrapper(stream, encoding, "surrogateescape", newline="") as text:
                yield text

    def _delimited(self) -> Generator[tuple[int, list[Any]]]:
        csv.field_size_limit(2**31 - 1)

        def header(cells: Iterable[str]) -> list[str]:
            guarded = {f"'{name}": name for name in self._wanted}  # see spreadsheet_text
            return [cell if cell in self._wanted else guarded.get(cell, cell) for cell in cells]

        def matches(delimiter: str) -> int:
            with self._text() as text:
                first = next(filter(_not_blank, csv.reader(text, delimiter=delimiter)), [])
            return sum(name in self._wanted for name in header(first))

        self.delimiter = max(_DELIMITERS, key=matches)
        with self._text() as text:
            reader = csv.reader(text, delimiter=self.delimiter, strict=True)
            try:
                rows = filter(_not_blank, reader)
                names = header(next(rows, []))
                self._found(names)
                places = [names.index(one) if one in names else len(names) for one in self._wanted]
                if min(places) == len(names):
                    return  # the first line is not the header
                for cells in rows:
                    if len(cells) > len(names):
                        raise csv.Error(f"it has {len(cells)} cells for {len(names)} columns")
                    own = [cells[at] if at < len(cells) else None for at in places]
                    yield sum(map(len, cells)), own
            except csv.Error as error:
                raise Refused(f"cannot be read at line {reader.line_num:,}: {error}") from error

    def _json_lines(self) -> Generator[tuple[int, list[Any]]]:
        decoder = json.JSONDecoder(object_pairs_hook=_Object)
        with self._text() as text:
            for number, line in enumerate(text, 1):
                if not line.strip():
                    continue
                try:
                    row = decoder.decode(line)
                    if not isinstance(row, _Object):
                        raise ValueError("it is not a JSON object")
                    if repeated := row.repeated.intersection(self._wanted):
                        raise ValueError(f"it repeats the key {min(repeated)!r}")
                except (ValueError, RecursionError) as error:
                    reason = getattr(error, "msg", error)
                    raise Refused(f"cannot be read at line {number:,}: {reason}") from error
                self.names.update(dict.fromkeys(row))
                yield len(line), [row.get(name) for name in self._wanted]

    def _parquet(self) -> Iterator[Batch]:
        require("pyarrow", f"reading {self._path.name}")
        import pyarrow as pa
        import pyarrow.parquet as pq

        with open_regular(self._path) as stream:
            try:
                file = pq.ParquetFile(stream, pre_buffer=False, buffer_size=_BATCH_BYTES)
                self._found(file.schema_arrow.names)
                present = [name for name in self._wanted if name in self.names]
                for group in range(file.num_row_groups if present else 0):
                    about = file.metadata.row_group(group)
                    rows = _rows_at_once(about.total_byte_size // max(1, about.num_rows))
                    for batch in file.iter_batches(rows, [group], present, use_threads=False):
                        yield [
                            _arrow_cells(batch[name]) if name in present else [None] * len(batch)
                            for name in self._wanted
                        ]
            except pa.ArrowException as error:
                raise Refused(f"cannot be read as Parquet: {error!s:.200}") from error

    def _arrays(self) -> Iterator[Batch]:
        with open_saved_arrays(self._path) as arrays:
            columns: dict[str, StoredArray] = dict(arrays)
            for name in self._wanted:
                if f"{name}.utf8" in columns and f"{name}.offsets" in columns:
                    self._found([name] * (1 + (name in columns)))
                    parts = columns.pop(f"{name}.utf8"), columns.pop(f"{name}.offsets")
                    columns[name] = _flat_texts(*parts)
            self._found(list(columns))
            found = {name: columns[name] for name in self._wanted if name in columns}
            if len({one.rows for one in found.values()}) > 1:
                counts = ", ".join(f"{name} has {one.rows:,}" for name, one in found.items())
                raise Refused(f"has arrays with different numbers of rows: {counts}")
            left = max((one.rows for one in found.values()), default=0)
            step = _rows_at_once(sum(4 * prod(one.shape[1:]) for one in found.values()))
            while count := min(step, left):
                left -= count
                read = {name: one.read(count) for name, one in found.items()}
                cells = {name: one.tolist() if one.ndim == 1 else one for name, one in read.items()}
                yield [cells.get(name, [None] * count) for name in self._wanted]


class _Object(dict[str, Any]):
    """A JSON object that knows which of its keys were ``repeated``."""

    def __init__(self, pairs: list[tuple[str, Any]]) -> None:
        super().__init__(pairs)
        self.repeated: set[str] = set()
        if len(self) < len(pairs):
            self.repeated = {key for key, n in Counter(key for key, _ in pairs).items() if n > 1}


def has_repeated_keys(value: Mapping[str, Any]) -> bool:
    """Return whether an object in a JSONL cell had a key twice."""
    return isinstance(value, _Object) and bool(value.repeated)


def _not_blank(cells: list[str]) -> bool:
    return len(cells) > 1 or bool("".join(cells).strip(" "))


def _rows_at_once(row_bytes: int) -> int:
    return max(1, min(BATCH_ROWS, _BATCH_BYTES // max(1, row_bytes)))


def _batched(rows: Iterator[tuple[int, list[Any]]]) -> Iterator[Batch]:
    """Turn rows, each with its size, into columns."""
    while True:
        held, size = [], 0
        for length, cells in islice(rows, BATCH_ROWS):
            held.append(cells)
            if (size := size + length) >= _BATCH_BYTES:
                break
        if not held:
            return
        yield list(zip(*held, strict=True))


def _arrow_cells(array: pa.Array) -> Any:
    """Return the cells, with vectors of floats as NumPy arrays: lists of them are slow to make."""
    import pyarrow as pa

    kind = array.type
    if isinstance(kind, pa.FixedShapeTensorType) and not array.null_count:
        elements = array.storage.flatten().to_numpy(zero_copy_only=False)
        cells = elements.reshape(len(array), *kind.shape)
        if kind.permutation:
            cells = cells.transpose(0, *(axis + 1 for axis in kind.permutation))
        return cells
    if pa.types.is_floating(getattr(kind, "value_type", kind)) and pa.types.is_nested(kind):
        return array.to_numpy(zero_copy_only=False)
    return array.to_pylist()


def _flat_texts(data: StoredArray, offsets: StoredArray) -> StoredArray:
    """Join the two arrays in which a text column is stored as UTF-8."""
    fault = Refused("has a text column whose offsets do not fit its bytes")
    flat = len(data.shape) == len(offsets.shape) == 1 and offsets.rows
    if not flat or (data.dtype, offsets.dtype) != ("uint8", "int64") or offsets.read(1)[0]:
        raise fault
    start = 0

    def read(count: int) -> Any:
        nonlocal start
        ends = [start, *offsets.read(count).tolist()]
        if ends != sorted(ends) or ends[-1] > data.rows:
            raise fault
        raw = data.read(ends[-1] - start).tobytes()
        texts = (raw[first - start : last - start] for first, last in pairwise(ends))
        found = np.array([one.decode(errors="surrogateescape") for one in texts], object)
        start = ends[-1]
        return found

    return StoredArray("text", (offsets.rows - 1,), read)
