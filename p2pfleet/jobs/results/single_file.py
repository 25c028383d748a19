"""Combine the outputs in a results folder into one file or table, joined to the job's inputs."""

from __future__ import annotations

import heapq
import os
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from p2pfleet.core.errors import ExitCode, P2pfleetError, usage_error
from p2pfleet.extras import require
from p2pfleet.jobs.results.batches import Batching, items_in
from p2pfleet.jobs.results.failures import failure_text

if TYPE_CHECKING:
    import pyarrow as pa

    from p2pfleet.adapters.inputs.result_rows import JobInputs

FORMATS = ("npz", "safetensors", "parquet", "csv", "tsv", "jsonl")

Note = Callable[[str], None]


class _RetryOf(msgspec.Struct, frozen=True):
    job: str
    units: tuple[int, ...]


class _Job(msgspec.Struct, frozen=True):
    id: str = ""
    units: int = 0
    state: str = "active"


class _Report(msgspec.Struct, frozen=True):
    job: _Job = _Job()
    retry_of: _RetryOf | None = None
    unit_names: tuple[str | tuple[Any, ...], ...] = ()
    batch: int = 0


class _Line(msgspec.Struct, frozen=True):
    """A line of certificates.jsonl or of failures.jsonl."""

    unit: int = 0
    batch: int | None = None
    state: str = "failed"
    reason: str = ""


class _Request(msgspec.Struct, frozen=True):
    rows: str | None = None


class _Submitted(msgspec.Struct, frozen=True):
    request: _Request


def destination(to: str | os.PathLike[str], asked: str | None) -> tuple[Path, str | None]:
    """Check where results are to go, before the job is run.

    Args:
        to: A file or a folder.
        asked: The file's format; ``None`` takes it from the name.

    Returns:
        The absolute path and the format, which is ``None`` for a results folder.

    Raises:
        P2pfleetError: Such a file cannot be written.
    """
    path = Path(to).expanduser().absolute()
    suffix = path.suffix.lower().removeprefix(".")
    suffix = "jsonl" if suffix == "ndjson" else suffix
    form = asked or (suffix if suffix in FORMATS and not path.is_dir() else None)
    if form is None:
        return path, None
    if form not in FORMATS:
        raise usage_error(
            f"unknown results format {form!r}.", f"Choose one of {', '.join(FORMATS)}."
        )
    if path.is_dir():
        raise usage_error(f"{path} is a folder.", f"Name a file, as in results.{form}.")
    if form not in ("npz", "safetensors"):
        require("pyarrow", f"writing {path.name}")
    if not path.parent.is_dir():
        raise usage_error(f"the folder {path.parent} does not exist.", "Create it first.")
    if not os.access(path.parent, os.W_OK | os.X_OK):
        raise usage_error(f"{path} cannot be written: permission denied.", "Choose another folder.")
    return path, form


def write_results_file(
    folder: Path,
    path: Path,
    form: str,
    *,
    stack: bool = False,
    data_dir: Path | None = None,
    note: Note = lambda text: None,
    rejected: set[int] | None = None,
) -> int:
    """Write the results in a results folder to one file, in input order.

    The result of a retried unit takes the unit's place in the first job.

    Args:
        folder: The results folder.
        path: The file to write.
        form: One of :data:`FORMATS`.
        stack: Store each unit's outputs as one row instead of concatenating them.
        data_dir: The publisher's data folder, which has the columns of input tables.
        note: Receives remarks for the user, such as a renamed column.
        rejected: Receives the units whose output does not fit their rows, and so count as failed.

    Returns:
        The number of units that have a final result.

    Raises:
        P2pfleetError: The file cannot be written, or the folder is damaged.
    """
    from p2pfleet.adapters.inputs.joined import write_joined

    results = _Results(folder)
    units = write_joined(path, form, results.bundles(), stack, results.inputs(data_dir, note), note)
    results.tell_rejected(note)
    if rejected is not None:
        rejected.update(results.rejected)
    return units


def results_table(folder: Path, data_dir: Path | None, note: Note = lambda text: None) -> pa.Table:
    """Return the table that :func:`write_results_file` writes, in memory."""
    from p2pfleet.adapters.inputs.joined import joined_table

    results = _Results(folder)
    table = joined_table(folder, results.bundles(), results.inputs(data_dir, note), note)
    results.tell_rejected(note)
    return table


def row_counts(
    folder: Path, data_dir: Path, rejected: Container[int] = ()
) -> tuple[int, int] | None:
    """Count the rows of a job's input tables, and those of them that have no result.

    ``rejected`` is from :func:`write_results_file`. Returns ``None`` if the job has no row index.
    """
    from p2pfleet.adapters.inputs.row_index import read_row_index

    results = _Results(folder)
    index = results.row_index(data_dir)
    if index is None:
        return None
    rows = failed = 0
    for batch in read_row_index(index):
        rows += len(batch.units)
        failed += sum(unit in rejected or not results.has(unit) for unit in batch.units.to_pylist())
    return rows, failed


class _Results:
    """A results folder with its retries. Units have their numbers in the first job."""

    def __init__(self, folder: Path) -> None:
        from p2pfleet.adapters.inputs.unit_names import UnitNames
        from p2pfleet.jobs.results.writer import CERTIFICATES, FAILURES, PACKED, REPORT, RETRY

        self._files: dict[int, str] = {}
        self._reasons: dict[int, str] = {}
        self.rejected: dict[int, str] = {}
        self._packed: list[list[tuple[Path, Sequence[int]]]] = []
        numbers: Sequence[int] | None = None
        try:
            self._report = report = msgspec.json.decode(
                (folder / REPORT).read_bytes(), type=_Report
            )
            self._names = UnitNames.of(report.unit_names)
            self._in_batches = bytearray(report.job.units)
            while True:
                self._state = report.job.state
                for file in (folder / "outputs").glob("[0-9]*.npz"):
                    unit = int(file.stem)
                    self._files[unit if numbers is None else numbers[unit]] = str(file)
                batching = Batching(report.job.units, report.batch)
                failed = dict(_failures(folder / CERTIFICATES, batching))
                failed.update(_failures(folder / FAILURES, batching))
                for unit, reason in failed.items():
                    self._reasons[unit if numbers is None else numbers[unit]] = reason
                self._packed.append([])
                for file in sorted((folder / PACKED).glob("[0-9]*.bin")):
                    span = batching.span(int(file.stem))
                    units = span if numbers is None else numbers[span.start : span.stop]
                    self._packed[-1].append((file, units))
                    for own, unit in zip(span, units, strict=True):
                        self._in_batches[unit] = own not in failed
                folder = folder / RETRY
                if not folder.is_dir():
                    return
                report = msgspec.json.decode((folder / REPORT).read_bytes(), type=_Report)
                assert report.retry_of is not None, "only a retry is written there"
                again = report.retry_of.units
                numbers = again if numbers is None else [numbers[unit] for unit in again]
        except (OSError, ValueError, msgspec.MsgspecError) as error:
            raise P2pfleetError(
                f"the results in {folder} cannot be read: {error}.",
                "Fetch the results of the job again.",
                ExitCode.DAMAGED,
            ) from error

    def bundles(self) -> Iterator[tuple[int, bytes]]:
        from p2pfleet.adapters.inputs.outputs import read_outputs_file

        files = ((unit, read_outputs_file(Path(self._files[unit]))) for unit in sorted(self._files))
        return heapq.merge(files, *map(_unpacked, self._packed))

    def has(self, unit: int | None) -> bool:
        """Return whether a unit has an output."""
        packed = unit is not None and unit < len(self._in_batches) and self._in_batches[unit]
        return bool(packed) or unit in self._files

    def row_index(self, data_dir: Path | None) -> Path | None:
        from p2pfleet.adapters.inputs.row_index import row_index_path

        # A retry numbers its units anew, so no row index describes it.
        if data_dir is None or self._report.retry_of is not None:
            return None
        path = row_index_path(data_dir, self._report.job.id)
        return path if path.is_file() else None

    def inputs(self, data_dir: Path | None, note: Note) -> JobInputs:
        from p2pfleet.adapters.inputs.result_rows import JobInputs

        report, index = self._report, self.row_index(data_dir)
        if report.retry_of is not None:
            note(
                f"These are only the retried units of job {report.retry_of.job[:12]}. The results "
                "of that job include them, in input order."
            )
        elif index is None and data_dir is not None and self._lost_rows(data_dir):
            note(
                "This data folder has no record of the job's inputs, so their names and columns "
                "are missing. Rows are in the order of the units. That is not the input's order "
                "for embed, classify, or a table with ragged or unreadable rows."
            )
        return JobInputs(report.job.units, self._names, self._error, index, self._reject)

    def tell_rejected(self, note: Note) -> None:
        """Mention the outputs that were left out: the job's own counts include them."""
        if self.rejected:
            note(
                f"{len(self.rejected):,} of the settled units count as failed here. The first: "
                f"{self._error(min(self.rejected))}"
            )

    def _reject(self, unit: int, reason: str) -> None:
        self._reasons[unit] = self.rejected[unit] = reason

    def _lost_rows(self, data_dir: Path) -> bool:
        """Whether the job was recovered from the network, or was submitted with a row index."""
        from p2pfleet.adapters.inputs.row_index import row_index_path

        job = self._report.job.id
        with suppress(OSError, msgspec.MsgspecError):
            data = row_index_path(data_dir, job).with_name(f"{job}.json").read_bytes()
            return msgspec.json.decode(data, type=_Submitted).request.rows is not None
        return not self._report.unit_names

    def _error(self, unit: int) -> str:
        names = self._names
        name = names[unit] if unit < len(names) else ""
        if unit in self._reasons:
            return failure_text(unit, name, self._reasons[unit])
        return f"unit {unit} is not finished: the job is {self._state}"


def _unpacked(batches: Sequence[tuple[Path, Sequence[int]]]) -> Iterator[tuple[int, bytes]]:
    """Yield the units that have an output, from each batch's file and the numbers of its units."""
    for file, units in batches:
        pairs = zip(units, items_in(file.read_bytes(), len(units)), strict=True)
        yield from ((unit, item) for unit, item in pairs if isinstance(item, bytes))


def _failures(lines: Path, batching: Batching) -> Iterator[tuple[int, str]]:
    """Yield each failed unit and its reason."""
    with suppress(FileNotFoundError), lines.open("rb") as file:
        for text in file:
            line = msgspec.json.decode(text, type=_Line)
            if line.state == "failed":
                units = (line.unit,) if line.batch is None else batching.span(line.batch)
                yield from ((unit, line.reason) for unit in units)
