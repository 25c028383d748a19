"""The publisher's private record of which unit each input row went to.

It holds the input's own columns, so it never goes to volunteers or into a results folder.

The file is a sequence of Arrow IPC streams in input order, one for each input table, because
tables may differ in their columns. The first three columns of a stream are the row's unit, its
position in that unit and its error; the input's columns follow. The schema's metadata holds the
table's name and the task. If it says ``references``, three more columns precede the input's: the
``source``, ``unit`` and ``repeat`` of each :class:`Reference`. Such a row's first column is empty.

Any other metadata, of the schema or of a field, is the input's (see ``column_metadata``). It is
optional. The task ``true`` stands for that of the stream before, since it may hold a tokenizer.
"""

from __future__ import annotations

import json
import os
import secrets
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import IO, TYPE_CHECKING, Any, NamedTuple, Self

import numpy as np

from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.extras import require
from p2pfleet.system.files import open_file, replace, sync_file
from p2pfleet.tables.inputs.bundles import Array

if TYPE_CHECKING:
    import pyarrow as pa

_KEY = b"p2pfleet.rows"
_OWN_COLUMNS = 3
ROW_DATA = "p2pfleet.data"
"""A column of texts that a task may add to the rows for its own use. Results do not show it."""

ROW_ERROR = "p2pfleet.error"
"""A column of texts in a task's results: why a row's output, though checked, is no answer."""

ROW_DOUBT = "p2pfleet.doubt"
"""A column of texts in a task's results: which of the task's ``doubts`` applies to a row."""

ROW_VALUE = "p2pfleet.value"
"""A column of objects in a task's results, which only the Python API reads."""

ROW_SOURCE = "p2pfleet.source"
"""A column of a task that ``splits``: which of the given rows each row of results comes from."""
HIDDEN = "p2pfleet."
"""Files do not show the results whose names begin so."""

NOT_FINITE = "the model's output is not a finite number"

ResultColumns = dict[str, Array | list[str | None]]
"""Columns by name, with one entry for each row: a list of texts, or an array of numbers, which is
masked if some rows can lack one."""


class JsonTexts(list[str | None]):
    """A column of nested values, each as JSON."""


class Reference(NamedTuple):
    """The place of a result that was computed for another row, in the job numbered ``source``.

    ``repeat`` says that an earlier row of the same table has that result too.
    """

    unit: int
    offset: int
    source: int
    repeat: bool


class OutputRow(NamedTuple):
    """One of :class:`OutputRows`. Without a result, ``value`` is empty and ``second`` missing."""

    value: Array
    data: str | None = None
    second: Array | None = None


@dataclass(frozen=True, slots=True)
class OutputRows:
    """Consecutive rows of a task's input, with their outputs.

    Attributes:
        values: Each row's output, as float32 [rows, width] with NaN in the rows that have no
            result. Outputs that are ``whole`` or ``ragged`` are an array of arrays.
        answered: Which rows have a result.
        data: Each row's ``ROW_DATA``.
        second: The task's second output, like ``values``, if the job has it.
    """

    values: Array
    answered: Array
    data: Sequence[str | None]
    second: Array | None = None

    def __iter__(self) -> Iterator[OutputRow]:
        for at, (value, data) in enumerate(zip(self.values, self.data, strict=True)):
            if self.answered[at]:
                yield OutputRow(value, data, None if self.second is None else self.second[at])
            else:
                yield OutputRow(value[:0], data)


@dataclass(frozen=True, slots=True)
class TaskResults:
    """How the outputs of a task's job become the columns of its results.

    Attributes:
        output: The model's output that holds the results.
        columns: Computes the results of some rows. What it gives for a row without a result is
            left out of files. Without rows it gives the columns' names and types.
        width: The length of a row of the output, if the task knows it.
        fault: Given if each unit is one row, whose value is the whole output, of any length.
            Returns why that output is malformed, or an empty string.
        json_lines: Yields the lines of a JSONL file, in place of the rows. It takes the rows, each
            with its ``ROW_DATA``, and the Unix time at which the job was published.
        second: Another output that ``columns`` gets if there is one.
        splits: A row gives any number of rows of results, which have a ``ROW_SOURCE``. A row
            without a result must give one, and files show it as it is.
        ragged: The length of a row of the output differs between units. ``columns`` gets whole
            batches of the row index, so it can combine rows that were added together.
        not_finite: The error of a row whose output is NaN or infinite.
        table_format: The format of the table that is saved beside a results folder.
        write_subtitles: For a transcript, its function of that name.
        doubts: Warnings about results, each with the share of the rows up to which it is omitted.
    """

    output: str
    columns: Callable[[OutputRows], ResultColumns]
    width: int | None = None
    fault: Callable[[Array], str] | None = None
    json_lines: Callable[[Iterable[Mapping[str, Any]], int], Iterable[object]] | None = None
    second: str = ""
    splits: bool = False
    ragged: bool = False
    not_finite: str = NOT_FINITE
    table_format: str = "csv"
    write_subtitles: Callable[..., int] | None = None
    doubts: Mapping[str, float] | None = None

    @property
    def whole(self) -> bool:
        """Whether a row's value is the whole output of its unit."""
        return self.fault is not None


def row_index_path(data_dir: Path, job: str) -> Path:
    """Return where the node in ``data_dir`` keeps the row index of ``job``, a full id in hex."""
    return data_dir / "submitted" / f"{job}.rows.arrow"


def printable(text: str) -> str:
    """Return ``text`` as valid Unicode: undecodable bytes of a file name become ``\\xNN``."""
    try:
        return text.encode("utf-8", "surrogateescape").decode("utf-8", "backslashreplace")
    except UnicodeEncodeError:
        return text.encode("utf-8", "backslashreplace").decode()


def taken(column: pa.Array, rows: Sequence[int] | Array) -> pa.Array:
    """Return the ``rows`` of a column of any type. Arrow's ``take`` lacks some, such as views."""
    import pyarrow as pa

    try:
        return column.take(pa.array(rows, pa.int64()))
    except pa.ArrowNotImplementedError:
        return pa.concat_arrays([column.slice(0, 0), *(column.slice(at, 1) for at in rows)])


class RowIndexWriter:
    """Write a row index. The file appears when the ``with`` block ends, if a row was added.

    Args:
        path: The file to write.
        task: The ``kind`` of the job's task, and what that needs to read the results. ``None`` for
            an ordinary job.

    Attributes:
        count: The number of rows added so far.
    """

    def __init__(self, path: Path, task: Mapping[str, Any] | None = None) -> None:
        self.path = path
        self.count = 0
        self._task, self._written_task = task, ""
        self._part = path.with_name(f".{path.name}.{secrets.token_hex(8)}.part")
        self._file: IO[bytes] | None = None
        self._stream: pa.ipc.RecordBatchStreamWriter | None = None
        self._table: tuple[str, pa.Schema] | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self._file is None:
            return
        try:
            if kind is None:
                with self._writing():
                    self._end_table()
                    self._file.flush()
                    sync_file(self._file.fileno())
                    self._file.close()
                    replace(self._part, self.path)
        finally:
            with suppress(OSError):
                self._file.close()
            self._part.unlink(missing_ok=True)

    def add(
        self,
        columns: pa.RecordBatch,
        units: Sequence[int | None],
        offsets: Sequence[int],
        errors: Mapping[int, str],
        *,
        source: str = "",
        references: Sequence[Reference | None] = (),
    ) -> None:
        """Append rows, in input order.

        Args:
            columns: The columns to carry over into the results. There may be none.
            units: Each row's unit in the job; ``None`` for a row that was not sent.
            offsets: Each row's position along the first axis of its unit.
            errors: Why a row was not sent, by its position in this batch.
            source: The name of the table that the rows come from.
            references: For a task, where each row without a unit has its result, if anywhere.

        Raises:
            P2pfleetError: The file cannot be written.
        """
        import pyarrow as pa

        count = len(units)
        assert len(offsets) == count
        assert not columns.num_columns or columns.num_rows == count
        if not count:
            return
        reasons: list[str | None] = [None] * count
        for row, reason in errors.items():
            reasons[row] = printable(reason)
        own = [
            pa.array(units, pa.int64()),
            pa.array(offsets, pa.int64()),
            pa.array(reasons, pa.string()),
        ]
        if references:
            own += (
                pa.array([one and one.source for one in references], pa.int32()),
                pa.array([one and one.unit for one in references], pa.int32()),
                pa.array([one is not None and one.repeat for one in references]),
            )
        fields = [pa.field(f"p2pfleet.{at}", one.type) for at, one in enumerate(own)]
        schema = pa.schema([*fields, *columns.schema])
        with self._writing():
            if self._file is None:
                flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
                self._file = os.fdopen(open_file(self._part, flags), "wb")
            if self._stream is None or self._table != (source, schema):
                self._end_table()
                about = {_KEY: self._about(source, bool(references))}
                described = schema.with_metadata((columns.schema.metadata or {}) | about)
                self._stream = pa.ipc.new_stream(self._file, described)
                self._table = source, schema
            self._stream.write_batch(pa.record_batch([*own, *columns.columns], schema=schema))
        self.count += count

    def _about(self, source: str, references: bool) -> str:
        before, self._written_task = self._written_task, json.dumps(self._task)
        task = True if self._task and before == self._written_task else self._task
        return json.dumps({"source": printable(source), "task": task, "references": references})

    def _end_table(self) -> None:
        if self._stream is not None:
            self._stream.close()
            self._stream = None

    @contextmanager
    def _writing(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise P2pfleetError(
                f"{self.path} cannot be written: {error.strerror or error}.",
                "Free some space, then submit the job again.",
            ) from error


@dataclass(frozen=True, slots=True)
class IndexedRows:
    """Consecutive rows of one input table, as :meth:`RowIndexWriter.add` recorded them."""

    source: str
    task: Mapping[str, Any] | None
    units: pa.Array
    offsets: pa.Array
    errors: pa.Array
    columns: pa.RecordBatch
    data: pa.Array
    references: Sequence[pa.Array] = ()

    def places(self) -> tuple[Array, Array, Array]:
        """Return each row's source (-1: this job), its unit (-1: none) and whether it repeats."""
        units = self.units.fill_null(-1).to_numpy()
        if not self.references:
            return np.full(len(units), -1), units, np.zeros(len(units), bool)
        sources, others = (one.fill_null(-1).to_numpy() for one in self.references[:2])
        return sources, np.maximum(units, others), np.asarray(self.references[2])

    def slice(self, start: int, count: int) -> IndexedRows:
        """Return up to ``count`` of the rows."""
        arrays = self.units, self.offsets, self.errors, self.columns, self.data
        references = [one.slice(start, count) for one in self.references]
        sliced: list[Any] = [*(one.slice(start, count) for one in arrays), references]
        return IndexedRows(self.source, self.task, *sliced)


def read_row_index(path: Path) -> Iterator[IndexedRows]:
    """Read a row index batch by batch, in input order.

    Raises:
        P2pfleetError: The file is damaged, or pyarrow is not installed.
    """
    require("pyarrow", "joining results to the rows of a table")
    import pyarrow as pa

    task = None
    try:
        with pa.OSFile(os.fsencode(path)) as file:
            while file.tell() < file.size():
                stream = pa.ipc.open_stream(file)
                about = json.loads((stream.schema.metadata or {})[_KEY])
                task = task if about["task"] is True else about["task"]
                own = _OWN_COLUMNS * (2 if about.get("references") else 1)
                theirs = {key: one for key, one in stream.schema.metadata.items() if key != _KEY}
                for batch in stream:
                    columns = batch.select(range(own, batch.num_columns))
                    columns = columns.replace_schema_metadata(theirs)
                    units, offsets, errors, *more = batch.columns[:own]
                    data = pa.nulls(len(units))
                    if task and ROW_DATA in columns.schema.names:
                        data, columns = columns[ROW_DATA], columns.drop_columns(ROW_DATA)
                    yield IndexedRows(
                        about["source"], task, units, offsets, errors, columns, data, more
                    )
    except (OSError, ValueError, KeyError) as error:
        raise P2pfleetError(
            f"the row index {path} cannot be read: {error}.",
            "Delete that file to get the outputs without the input's columns.",
            ExitCode.DAMAGED,
        ) from error
