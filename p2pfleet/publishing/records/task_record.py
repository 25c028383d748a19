"""The file ``submitted/ID.parts``: the jobs and row indexes that make up a task's table."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.ids import JobId
from p2pfleet.durable_file import make_folder, os_errors_explained, replace_file
from p2pfleet.publishing.records.group import ExpectedRows
from p2pfleet.publishing.records.job_note import JobNote
from p2pfleet.publishing.records.request import SubmitRequest
from p2pfleet.publishing.records.stored_terms import kept_terms, terms_hash
from p2pfleet.publishing.records.usage import Usage
from p2pfleet.system.files import locked
from p2pfleet.tables.inputs.row_index import read_row_index, row_index_path

VERSION: Final = 3
_SUFFIX: Final = ".parts"


class Origin(msgspec.Struct, frozen=True):
    """What a command or a call has asked for, apart from the rows and the terms.

    Attributes:
        model: The hash of the model and of the rules that execute it.
        paths: The hash of the input's paths; empty for rows from memory.
        size: The bytes of those files, or the number of those rows; 0 if unknown.
        limit: The number of rows that were asked for, if not all.
        output: The absolute path of the output, if there is one.
        mark: The ``resume_mark`` of the task, which later runs need to make the same rows.
        once: The input is an iterator, which cannot be read again.
        any_limit: Its answers also have a key without their token limit. Those of 0.5.0 do not.
    """

    model: str = ""
    paths: str = ""
    size: int = 0
    limit: int | None = None
    output: str = ""
    mark: str = ""
    once: bool = False
    any_limit: bool = False


class Moved(NamedTuple):
    """Items of an earlier ``job``, as the compressed ``steps`` between their numbers."""

    job: str
    steps: bytes


class Part(msgspec.Struct, frozen=True):
    """A job that has results for a task.

    Attributes:
        job: Its id, in hexadecimal.
        items: The number of its items.
        rows: In version 1, the task's rows up to its end.
        run: Which run of the task published it, from 1. A job of 0.4.0 has 0, and no keys.
        reused: Another task published it.
        uses: What ``usage.packed`` gives.
        whole: Each of its rows is exactly one row of the table.
        moved: The items of earlier parts that it computes in their place (``moves``).
    """

    job: str
    items: int
    rows: int = 0
    run: int = 0
    reused: bool = False
    uses: bytes = b""
    whole: bool = True
    moved: tuple[Moved, ...] = ()

    @property
    def id(self) -> JobId:
        """The id of its job."""
        return JobId(bytes.fromhex(self.job))


class Segment(msgspec.Struct, frozen=True):
    """Consecutive rows of a task's input.

    Attributes:
        index: The name of their row index.
        job: The job that was published for those without a result; empty if none was needed.
        rows: The task's rows up to its end.
        sources: The jobs that the row index refers to by number.
    """

    index: str
    job: str
    rows: int
    sources: tuple[str, ...] = ()


class Record(msgspec.Struct, frozen=True):
    """One task.

    Attributes:
        name: The task's name, without the number of a part.
        source: Not used. The format requires it.
        preparer: As in ``PartInfo``, like ``expected`` and ``repeats``.
        preparing: That client has not submitted the last segment.
        prepared: The segments have all rows of the input.
        cancelled: It was cancelled, or replaced by another task.
        closed: Its results were fetched, or it was retried: the same command starts a new task.
        task: Its id, in hexadecimal. That is its first job's, unless its first rows needed none.
        terms: The hash of the terms of its jobs.
        reused: The rows that had a settled result when the latest run read them.
        runs: How many commands or calls have worked on it.
        original: If its only job is a copy, the id of the job of an earlier key that it copies.
        removed: It only lists the jobs that other tasks still need.
        postponed: The long rows that are left for a further pass. Their errors say so.
        input: The name of its input, for display.
        asked: The terms of the latest run that a part with the rows of another job needs.
        steered: The priority and expiry that its owner has set since.
        paused: Its owner has stopped the work, until she resumes it.
        redo: The jobs whose missing rows are to be published again.
    """

    name: str
    source: str = ""
    parts: tuple[Part, ...] = ()
    preparer: str = ""
    preparing: bool = False
    prepared: bool = False
    cancelled: bool = False
    closed: bool = False
    expected: ExpectedRows | None = None
    version: int = 1
    task: str = ""
    segments: tuple[Segment, ...] = ()
    origin: Origin = Origin()
    terms: str = ""
    repeats: dict[int, int] = {}
    reused: int = 0
    runs: int = 0
    original: str = ""
    removed: bool = False
    postponed: int = 0
    input: str = ""
    asked: dict[str, Any] = {}
    steered: dict[str, Any] = {}
    paused: bool = False
    redo: tuple[str, ...] = ()

    @classmethod
    def read(cls, notes: Path, task: str) -> Record | None:
        """Return the record of ``task`` among the publisher's ``notes``, if it has one.

        A damaged one becomes a task of which only the first part was prepared, never a whole job.
        """
        try:
            record = msgspec.json.decode((notes / f"{task}{_SUFFIX}").read_bytes(), type=cls)
        except FileNotFoundError:
            return None
        except OSError, msgspec.MsgspecError:
            record = cls("", "", (Part(task, 0),), closed=True)
        if record.version == 1:
            segments = tuple(Segment(part.job, part.job, part.rows) for part in record.parts)
            record = replace(record, task=task, segments=segments)
        elif record.own_jobs and not (record.asked or record.removed):
            record = _with_terms_of_first_job(record, notes)
        return replace(record, version=max(VERSION, record.version))

    def limits_in_keys(self, notes: Path) -> set[int]:
        """Return the token limits of its answers whose only key includes the limit."""
        if self.origin.any_limit or self.removed:
            return set()
        requests = (JobNote.read(notes, part.job).request for part in self.parts)
        return {one["decoding"][0] for one in requests if one.get("decoding")}

    def indexed_input(self, data_dir: Path) -> str:
        """Name the first table that it has read, for a record of 0.6.0, which has no ``input``."""
        if self.origin.paths and self.segments:
            with suppress(P2pfleetError, StopIteration):
                return next(read_row_index(row_index_path(data_dir, self.segments[0].index))).source
        return ""

    @property
    def id(self) -> JobId:
        """The task's id."""
        return JobId(bytes.fromhex(self.task))

    @property
    def own_jobs(self) -> list[JobId]:
        """The jobs that were published for this task."""
        return [part.id for part in self.parts if not part.reused]

    @property
    def rows(self) -> int:
        """The number of rows that were submitted."""
        return self.segments[-1].rows if self.segments else 0

    @property
    def distinct_rows(self) -> int:
        """Those of them that are not equal to an earlier one."""
        return self.rows - sum((times - 1) * count for times, count in self.repeats.items())

    @property
    def usage(self) -> Usage | None:
        """Which results it uses; ``None`` if that is each result of its own jobs, once."""
        plain = all(part.whole and not part.reused for part in self.parts)
        if plain and self.parts[0].job == self.task:
            return None
        return Usage(self.task, self.name, tuple(part.uses for part in self.parts), self.repeats)

    @property
    def has_keys(self) -> bool:
        """Whether its rows can be found by their keys. Only then can it be continued."""
        return bool(self.runs and self.prepared) or all(one.run or one.reused for one in self.parts)

    @property
    def is_meant_to_go_on(self) -> bool:
        """Whether it waits for its owner, because it is paused or was interrupted."""
        return self.paused or not (self.prepared or self.cancelled or self.closed)

    def is_held(self) -> bool:
        """Whether its client is still there. No other may then continue it."""
        return is_locked(self.preparer)

    def lacks_long_rows(self) -> bool:
        """Whether its client has gone without publishing them."""
        return self.postponed > 0 and not self.is_held()

    def is_resumable(self) -> bool:
        """Whether another client may continue it."""
        return not (self.closed or self.cancelled or self.removed or self.is_held())

    def save(self, notes: Path) -> None:
        """Write it durably among the publisher's ``notes``."""
        with os_errors_explained(notes):
            make_folder(notes)
            replace_file(notes / f"{self.task}{_SUFFIX}", msgspec.json.encode(self))

    def delete(self, notes: Path) -> None:
        """Undo :meth:`save`."""
        with os_errors_explained(notes):
            (notes / f"{self.task}{_SUFFIX}").unlink(missing_ok=True)


def _with_terms_of_first_job(record: Record, notes: Path) -> Record:
    """Complete a record of version 2. It lacks ``asked``, and hashed its terms in another way."""
    note = JobNote.read(notes, record.own_jobs[0].hex())
    if not note.request:
        return record
    try:
        request = SubmitRequest.from_flat(note.given | {"name": record.name})
    except P2pfleetError:  # its rows must still open; a new run then replaces the task
        return record
    return replace(record, asked=kept_terms(request), terms=terms_hash(request))


def is_locked(preparer: str) -> bool:
    """Whether a client still holds the lock on the folder ``preparer``."""
    if not preparer:
        return False
    try:
        with locked(Path(preparer), wait=False):
            return False
    except OSError as error:
        return isinstance(error, BlockingIOError)


def stored_records(notes: Path) -> Iterator[Record]:
    """Yield the records among the publisher's ``notes``."""
    for path in sorted(notes.glob(f"{'[0-9a-f]' * 64}{_SUFFIX}")):
        if (record := Record.read(notes, path.stem)) is not None:
            yield record


def segments_of(record: Record | None, job: str) -> tuple[Segment, ...]:
    """Return the segments of ``job``. Without a record it has one, whose index may not exist."""
    return record.segments if record and record.segments else (Segment(job, job, 0),)
