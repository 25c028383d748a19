"""Read the settled results of a job and of its retries into one file or table."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from functools import partial
from itertools import accumulate
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
import trio

from p2pfleet.adapters.inputs import Array
from p2pfleet.adapters.inputs.row_index import TaskResults, read_row_index, row_index_path
from p2pfleet.adapters.outputs.joined import Written, joined_table, write_joined
from p2pfleet.adapters.outputs.result_rows import JobInputs, Join
from p2pfleet.adapters.outputs.row_digests import Columns, FileDigests, digest_file
from p2pfleet.core.errors import ExitCode, P2pfleetError, usage_error
from p2pfleet.jobs.results.answers import AnswerStream, JobNote, Value
from p2pfleet.jobs.results.failures import failure_text, name_of
from p2pfleet.jobs.results.file_evidence import SignedFile, write_evidence
from p2pfleet.jobs.results.folder import (
    FORMATS,
    SUBTITLES,
    check_results_folder,
    check_writable,
    destination,
    evidence_path,
    subtitles_path,
    table_path,
    unsupported_format,
)
from p2pfleet.jobs.results.outcomes import CHANGES
from p2pfleet.jobs.results.row_text import counted
from p2pfleet.jobs.results.writer import evicted
from p2pfleet.jobs.tasks import task_results
from p2pfleet.jobs.tasks.openai_batch import write_error_file
from p2pfleet.jobs.tasks.sound.windows import WindowSpan
from p2pfleet.ports.control import BlockingLink, Link
from p2pfleet.runtime.replies.jobs import SCAN, JobView

if TYPE_CHECKING:
    import pyarrow as pa

_READS_MAX = 3
"""How often an output is located and read. The node may move it in between."""


class ThreadLink:
    """A blocking version of a link, for use in a trio worker thread."""

    def __init__(self, link: Link) -> None:
        self._link = link

    def call(self, method: str, /, **params: Any) -> object:
        """See :meth:`Link.call`."""
        return trio.from_thread.run(partial(self._link.call, method, **params))


def task_of(index: Path) -> TaskResults | None:
    """Return how the task that a row index names makes its columns, if it names one."""
    about = next((rows.task for rows in read_row_index(index)), None)
    return None if about is None else task_results(about)


def _table_format(about: Mapping[str, Any]) -> str:
    task = task_results(about)
    return "jsonl" if task.json_lines else task.table_format


class JobResults:
    """The results that a node has of an own job, joined to the job's inputs. Methods block.

    The result of a retried item takes that item's place in the first job. Methods raise
    :class:`P2pfleetError` if an output is missing or damaged, or a file cannot be written.

    Args:
        link: The link to the node.
        data_dir: The node's data folder, which has the outputs and the columns of input tables.
        job: The job's full id.
        note: Receives remarks for the user, such as a renamed column.

    Attributes:
        views: The views of the job and of its retries, once their results have been read.
        evidence: The file that :meth:`save` wrote beside the results, if it could.
        error_file: Where it also wrote the failed requests of an OpenAI batch, if there are any.
        beside: What it also wrote for the task, such as subtitles.
        noun: What the rows that :meth:`save` counts are.
    """

    def __init__(
        self,
        link: BlockingLink,
        data_dir: Path,
        job: str,
        note: Callable[[str], None] = lambda text: None,
    ) -> None:
        self.views: list[JobView] = []
        self.evidence: Path | None = None
        self.error_file: Path | None = None
        self.beside: dict[str, Path] = {}
        self.noun = "row"
        self._link, self._data_dir, self._job, self._note = link, data_dir, job, note
        self._noted, self._is_batch = JobNote(), False
        self._names: Sequence[str] = ()
        self._parts: list[tuple[str, int]] = []
        self._reasons: dict[int, str] = {}
        self._rejected: dict[int, str] = {}

    def about(self) -> Mapping[str, Any] | None:
        """Return the description of the job's task, if this data folder has one."""
        index = row_index_path(self._data_dir, self._job)
        if not index.is_file() or JobNote.read(self._data_dir, self._job).retry_of is not None:
            return None
        return next((rows.task for rows in read_row_index(index)), None)

    def check(self, path: Path, form: str | None) -> None:
        """Raise :class:`P2pfleetError` unless the results can go to ``path``, and beside it."""
        about = self.about() or {}
        if form is None:
            check_results_folder(path, self._job, create=False)
        elif form in SUBTITLES:
            if "subtitles" not in about:
                raise unsupported_format(path, form)
            if any(
                WindowSpan.of(rows.data[-1].as_py()).recording
                for rows in self._inputs().indexed_rows()
            ):
                raise usage_error(
                    f"{path.name} can hold the subtitles of one recording, but there are several.",
                    "Name a table, such as transcripts.csv. If the job was started with "
                    "--subtitles, each recording gets its file beside that.",
                )
        if about and form not in FORMATS:
            destination(table_path(path, _table_format(about)), None)
        if about.get("subtitles"):
            check_writable(subtitles_path(path, form), folder=True)

    def save(
        self,
        path: Path,
        form: str | None,
        scratch: Callable[[], AbstractContextManager[Path]],
        stack: bool = False,
        check: Callable[[], None] = lambda: None,
    ) -> Written:
        """Write one file like :meth:`write`, and the publisher's signed evidence beside it.

        If ``path`` is a results folder or subtitles, that file is the task's table beside it.
        ``scratch`` gives an empty folder that the node can write to, which is in its data folder.
        If only the evidence cannot be written, a note says so and the results are kept.
        """
        self.check(path, form)
        about = self.about() or {}
        subtitles = partial(self._write_subtitles, path, form, about.get("subtitles"))
        if form is None or form in SUBTITLES:
            form = _table_format(about)
            path = self.beside["table"] = table_path(path, form)
        hashed: list[tuple[Columns, FileDigests]] = []
        evidence, faults = evidence_path(path), list[str]()

        def inspect(file: Path, columns: Columns) -> None:
            try:
                hashed.append((columns, digest_file(file, form, columns, check)))
            except P2pfleetError as error:
                faults.append(error.message.replace(str(file), str(path)))
            with suppress(OSError):  # it is of the file that is about to be replaced
                evidence.unlink()

        written = self.write(path, form, stack, check, inspect, subtitles)
        if self._is_batch and form == "jsonl":
            self.error_file = write_error_file(path, self._note)
        for columns, found in hashed:
            signed = msgspec.to_builtins(SignedFile.of(form, written.items, columns, found))
            sign = partial(self._link.call, "results", job=self._job, outputs=False, file=signed)
            try:
                with scratch() as folder:
                    sign(output=str(folder))
                    write_evidence(evidence, folder, found.tags)
                self.evidence = evidence
            except P2pfleetError as error:
                faults.append(error.message)
            except OSError as error:
                faults.append(f"{evidence} cannot be written: {error.strerror or error}.")
        for fault in faults:
            self._note(
                f"The results are saved without evidence, so verify cannot check them: {fault}"
            )
        return written

    def write(
        self,
        path: Path,
        form: str,
        stack: bool = False,
        check: Callable[[], None] = lambda: None,
        inspect: Callable[[Path, Columns], None] = lambda file, columns: None,
        then: Callable[[Join], None] = lambda join: None,
    ) -> Written:
        """Write one file in input order; see :func:`write_joined`."""
        inputs, outputs = self._inputs(), self._outputs()
        written = write_joined(path, form, outputs, stack, inputs, self._note, check, inspect, then)
        self._tell_rejected()
        return written

    def table(self) -> pa.Table:
        """Return the table that :meth:`write` writes, in memory."""
        inputs = self._inputs()
        table = joined_table(self._data_dir, self._outputs(), inputs, self._note)
        self._tell_rejected()
        return table

    def _write_subtitles(self, path: Path, form: str | None, each: str | None, join: Join) -> None:
        """Write ``path`` if it names subtitles, and a file of the format ``each`` per recording."""
        if join.task is None or (write := join.task.write_subtitles) is None:
            return
        omitted = 0
        if form in SUBTITLES:
            omitted = write(form, path, (rows.values for rows in join.batches()), True)
        if each:
            folder = self.beside["subtitles"] = subtitles_path(path, form)
            omitted = write(each, folder, (rows.values for rows in join.batches()), False)
        if omitted:
            self._note(
                f"The subtitles leave out {counted(omitted, 'segment')} with a flag or an error; "
                f"see {self.beside.get('table', path)}"
            )

    def _inputs(self) -> JobInputs:
        self.views = [SCAN.call_sync(self._link, job=self._job)]
        noted = self._noted = JobNote.read(self._data_dir, self._job)
        self._names, items = noted.names(), self.views[0]["units"]
        index, task = row_index_path(self._data_dir, self._job), None
        parts = self.views[0].get("parts", [])
        starts = accumulate(part["units"] for part in parts)
        self._parts = [(part["job"], start) for part, start in zip(parts[1:], starts, strict=False)]
        if self._parts:
            notes = (JobNote.read(self._data_dir, part["job"]) for part in parts)
            self._names = [name for note in notes for name in note.names()]
        # A retry numbers its items anew, so no row index describes it.
        indexed = noted.retry_of is None and index.is_file()
        if noted.retry_of is not None:
            self._note(
                f"These are only the retried units of job {noted.retry_of.job[:12]}. The results "
                "of that job include them, in input order."
            )
        elif indexed:
            task = task_of(index)
            self._is_batch = bool(task and task.json_lines)
            self.noun = "window" if task and task.splits else "row"
        elif not self._names if noted.request is None else noted.request.rows is not None:
            self._note(
                "This data folder has no record of the job's inputs, so their names and columns "
                "are missing. Rows are in the order of the units. That is not the input's order "
                "for embed, classify, or a table with ragged or unreadable rows."
            )
        later = [(row_index_path(self._data_dir, job), start) for job, start in self._parts]
        return JobInputs(
            items, self._names, self._error, index if indexed else None, task, self._rejected, later
        )

    def _outputs(self) -> Iterator[tuple[int, Mapping[str, Array]]]:
        """Yield the outputs of all jobs, by the items of the first; keep the failures' reasons."""
        job, noted = self._job, self._noted
        numbers: Sequence[int] = range(self.views[0]["units"])
        while True:
            for part, start in ((job, 0), *(self._parts if job == self._job else ())):
                for item, value in self._final_values(part):
                    if isinstance(value, str):
                        self._reasons[numbers[start + item]] = value
                    else:
                        yield numbers[start + item], value
            if noted.retry is None:
                return
            job, noted = noted.retry, JobNote.read(self._data_dir, noted.retry)
            if noted.retry_of is None:  # the retry was removed
                return
            numbers = [numbers[item] for item in noted.retry_of.items]
            self.views.append(SCAN.call_sync(self._link, job=job))

    def _final_values(self, job: str) -> Iterator[tuple[int, Value]]:
        """Yield the items of ``job`` that are settled or failed now, one unit at a time."""
        stream, stalled = AnswerStream(final=True), 0
        while True:
            before = stream.delivered
            found = stream.receive(CHANGES.call_sync(self._link, job=job, **stream.request()))
            for answer in stream.due(found.answers, over=False):
                yield from stream.read(answer, found.batching, found.expected)
            if not found.more and not stream.owed:
                return
            stalled += not found.more and stream.delivered == before
            lost = next((one for one in found.answers if one.unit in stream.owed), None)
            if stalled >= _READS_MAX and lost is not None:
                label = found.batching.label(lost.unit)
                if not lost.path:
                    raise evicted(label)
                raise P2pfleetError(
                    f"The output of {label} in {lost.path} is damaged or cannot be read.",
                    "Check the disk. Saving a results folder makes the node delete damaged files.",
                    ExitCode.DAMAGED,
                )

    def _tell_rejected(self) -> None:
        """Mention the outputs that were left out: the job's own counts include them."""
        if self._rejected:
            self._note(
                f"{len(self._rejected):,} of the finished units count as failed here. The first: "
                f"{self._error(min(self._rejected))}"
            )

    def _error(self, item: int) -> str:
        reason = self._rejected.get(item, self._reasons.get(item))
        if reason is None:
            return f"unit {item} is not finished: the job is {self.views[-1]['state']}"
        return failure_text(item, name_of(self._names, item), reason)
