"""Read the settled results of a job and of its retries as rows, a table or a file."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from functools import cached_property, lru_cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
import numpy as np
import trio

from p2pfleet.core.errors import ExitCode, P2pfleetError, usage_error
from p2pfleet.evidence.failures import failure_text, name_of
from p2pfleet.evidence.file_evidence import SignedFile, write_evidence
from p2pfleet.evidence.folder import (
    check_results_folder,
    check_writable,
    destination,
    unsupported_format,
)
from p2pfleet.evidence.folder_swap import carry_removed_retry, items_with_outputs, swapping
from p2pfleet.evidence.row_text import counted
from p2pfleet.evidence.writer import RowCounts, evicted
from p2pfleet.ports.control import BlockingLink, Link
from p2pfleet.ports.replies.jobs import CLOSED, RESULTS, SCAN, JobView, with_retries
from p2pfleet.publishing.node.results.answers import AnswerStream, Value
from p2pfleet.publishing.node.results.outcomes import CHANGES
from p2pfleet.publishing.records.group import JobGroup, Member, read_retries, unit_names
from p2pfleet.publishing.records.job_note import SUBMITTED, JobNote
from p2pfleet.publishing.records.moves import last_places
from p2pfleet.publishing.records.output_names import (
    FORMATS,
    SUBTITLES,
    evidence_path,
    job_name,
    recordings_path,
    subtitles_path,
    table_path,
)
from p2pfleet.publishing.records.part_messages import split_part_name
from p2pfleet.publishing.records.task_record import Record, segments_of
from p2pfleet.tables.inputs import Array
from p2pfleet.tables.inputs.evidence import stated_of
from p2pfleet.tables.inputs.row_index import read_row_index, row_index_path
from p2pfleet.tables.outputs.coverage import ANSWERED, MISSING, Coverage
from p2pfleet.tables.outputs.joined import NoResults, Written, joined_table, joining, write_joined
from p2pfleet.tables.outputs.output_guard import OutputGuard, sha256_of
from p2pfleet.tables.outputs.result_rows import IndexedPart, JobInputs, Join, Rows
from p2pfleet.tables.outputs.row_digests import Columns, FileDigests, digest_file
from p2pfleet.tasks.openai_batch import write_error_file
from p2pfleet.tasks.sound import recordings
from p2pfleet.tasks.sound.windows import WindowSpan
from p2pfleet.tasks.task import task_results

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


def _about(index: Path) -> Mapping[str, Any] | None:
    return next((rows.task for rows in read_row_index(index)), None)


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
        counts: What :meth:`batches` has yielded, once it has ended.
        beside: What :meth:`save` also wrote, by kind: ``evidence``, a task's ``table``,
            ``subtitles`` and ``recordings``, and the ``error_file`` of an OpenAI batch.
        written: :meth:`save` has written the results. If there are none, it leaves an earlier
            output that may have some.
        missing: The rows, or else items, that :meth:`save` has found unfinished or failed.
        heard: The line that sums up a saved transcript.
        lacks_table: It wrote a folder without its table, so the job is still needed.
        noun: What the counted rows are.
        warnings: What is doubtful about the rows, once they have been read.
    """

    def __init__(
        self,
        link: BlockingLink,
        data_dir: Path,
        job: str,
        note: Callable[[str], None] = lambda text: None,
    ) -> None:
        self.views: list[JobView] = []
        self.warnings: list[str] = []
        self.heard, self._listen = "", list[str]()
        self.beside: dict[str, Path] = {}
        self.counts, self.noun, self.lacks_table = Written(0, None), "row", False
        self.written, self.missing = False, 0
        self._has_coverage = self._lacks_index = False
        self._link, self._data_dir, self._job, self._note = link, data_dir, job, note
        self._group, self._used = JobGroup(()), b""
        self._names = lru_cache(1)(partial(unit_names, data_dir))  # of one part at a time
        self._reasons: dict[int, str] = {}
        self._rejected: dict[int, str] = {}

    def about(self) -> Mapping[str, Any] | None:
        """Return the description of the job's task, if this data folder has one."""
        index = self.first_index()
        return _about(index) if index.is_file() and self._noted.retry_of is None else None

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
        """Write a results folder, or one file with the publisher's signed evidence beside it.

        Beside a task's results folder or subtitles, its table is written as such a file.
        ``scratch`` gives an empty folder that the node can write to, which is in its data folder.
        If only the evidence cannot be written, a note says so and the results are kept.
        """
        save = partial(self._save_file, path, form, scratch, stack, check)
        try:
            self.counts = self._save_folder(path, save) if form is None else save()
            self.written = True
        except NoResults:
            if (earlier := self._earlier_results(path)) is None:
                raise
            self.guard.leave(earlier)
            self.beside = {}
        return self.counts

    def _save_folder(self, path: Path, save_table: Callable[[], Written]) -> Written:
        folder, written = check_results_folder(path, self._job), Written(0, None)
        try:
            written = save_table() if self.about() else written
        except NoResults:
            raise
        except P2pfleetError as error:  # a folder is the way out for outputs that fit no table
            self._note(f"Files beside the folder are missing: {error.message}")
            self.lacks_table, self.beside = True, {}
        with swapping(folder, self.guard) as new:
            retries = read_retries(self._data_dir / SUBMITTED, self._job)
            parts = [one.job for one in self._group.parts]
            carry_removed_retry(folder, new, [self._job, *(one.job for one in retries)], parts)
            self.write_folder(new, written, outputs=True)
            if not self._has_coverage:
                whole = with_retries(self.views[0])  # a task may not use all items of its jobs
                self.missing = whole["units"] - whole["settled"]
                self._expect(path, self._folder_coverage(new))
        return written

    def _folder_coverage(self, folder: Path) -> Coverage:
        """Describe the items of a new results folder that has no table beside it."""
        self._group = JobGroup.read(self._data_dir, self.views[0])
        done = items_with_outputs(folder, sum(len(part.items) for part in self._group.parts))
        states = [ANSWERED if one else MISSING for one in done]
        return Coverage.of(map(self._name, range(len(done))), states, self._is_partial())

    def _is_partial(self) -> bool:
        """Whether rows of the user's input are not in these results, or cannot be found there."""
        view = self.views[0]
        unpublished = not view.get("prepared", True) or view.get("postponed")
        is_part = split_part_name(view["name"])[1] and "parts" not in view
        return bool(unpublished or is_part or self._noted.retry_of or self._lacks_index)

    def _expect(self, output: Path, coverage: Coverage, errors: int = 0) -> None:
        """Tell the guard what is about to be written; raise if that would only hide results."""
        self._has_coverage = True
        self.guard.expect(output, coverage, errors)
        if not coverage.count(ANSWERED) and self._earlier_results(output):
            raise NoResults(f"There is no result to write to {output}.")

    def _earlier_results(self, output: Path) -> Path | None:
        """Return ``output``, or else the table beside it, if it may have results."""
        for path in (output, self.beside.get("table", output)):
            exists = path.stat().st_size if path.is_file() else job_name(path) is not None
            own = path.resolve() if path.is_dir() else path
            if exists and stated_of(path).units != 0 and self.guard.may_have_results(own):
                return path
        return None

    @cached_property
    def guard(self) -> OutputGuard:
        """Keeps the earlier files that :meth:`save` must not replace."""
        with suppress(P2pfleetError):  # a folder can be written without the row index
            return OutputGuard(self._note, (self.about() or {}).get("limit"))
        return OutputGuard(self._note)

    def write_folder(self, folder: Path, counts: Written, outputs: bool) -> None:
        """Let the node write a results folder, whose report signs the ``counts`` of the rows."""
        asked: dict[str, Any] = {"job": self._job, "output": str(folder), "outputs": outputs}
        if counts.rows is not None:
            asked["rows"] = msgspec.to_builtins(RowCounts(*counts.rows, self.noun))
        reply = RESULTS.call_sync(self._link, **asked)
        self.views = [reply["job"]]
        while "retry" in reply:
            reply = reply["retry"]
            self.views.append(reply["job"])

    def _save_file(
        self,
        path: Path,
        form: str | None,
        scratch: Callable[[], AbstractContextManager[Path]],
        stack: bool,
        check: Callable[[], None],
    ) -> Written:
        self.check(path, form)
        about, output = self.about() or {}, path
        extras = partial(self._write_beside_transcript, path, form, about.get("subtitles"))
        if form is None or form in SUBTITLES:
            form = _table_format(about)
            path = self.beside["table"] = table_path(path, form)
        hashed: list[tuple[Columns, FileDigests]] = []
        evidence, faults, digest = evidence_path(path), list[str](), ""

        def inspect(file: Path, columns: Columns, join: Join) -> None:
            nonlocal digest
            stated, self.counts = stated_of(path), Written(0, join.row_counts())
            coverage = Coverage.of_join(join, self._is_partial())
            self.missing = coverage.count(MISSING)
            self._expect(output, coverage, stated.failed)
            try:
                hashed.append((columns, digest_file(file, form, columns, check)))
            except P2pfleetError as error:
                faults.append(error.message.replace(str(file), str(path)))
            digest = hashed[0][1].sha256 if hashed else sha256_of(file)
            copy = self.guard.make_room(path, digest, stated)
            with suppress(OSError):  # it is of the file that is about to be replaced
                if copy:
                    evidence.rename(evidence_path(copy))
                elif not (evidence.exists() and path.is_file() and sha256_of(path) == digest):
                    evidence.unlink()

        def then(join: Join) -> None:
            self.guard.remember(path, digest)
            extras(join)

        written = self.write(path, form, stack, check, inspect, then)
        self.warnings += self._listen
        if about.get("batch_file") and form == "jsonl":
            errors = write_error_file(path, self._note, self.guard)
            self.beside |= {"error_file": errors} if errors else {}
        for columns, found in hashed:
            signed = msgspec.to_builtins(SignedFile.of(form, written.items, columns, found))
            sign = partial(self._link.call, "results", job=self._job, outputs=False, file=signed)
            try:
                with scratch() as folder:
                    sign(output=str(folder))
                    write_evidence(evidence, folder, found.tags)
                self.beside["evidence"] = evidence
            except P2pfleetError as error:
                faults.append(error.message)
            except OSError as error:
                faults.append(f"{evidence} cannot be written: {error.strerror or error}.")
        outcome = "The results are saved without evidence, so verify cannot check them"
        if evidence.is_file():
            outcome = f"{path.name} is unchanged, and keeps its earlier evidence"
        for fault in faults:
            self._note(f"{outcome}: {fault}")
        return written

    def write(
        self,
        path: Path,
        form: str,
        stack: bool = False,
        check: Callable[[], None] = lambda: None,
        inspect: Callable[[Path, Columns, Join], None] = lambda file, columns, join: None,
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

    def batches(self) -> Iterator[Rows]:
        """Yield the rows of that table in input order, a few at a time."""
        inputs = self._inputs()
        with joining(self._data_dir, self._outputs(), inputs, self._note) as join:
            yield from join.batches()
            self.counts = Written(int(join.done.sum()), join.row_counts())

    def _write_beside_transcript(
        self, path: Path, form: str | None, each: str | None, join: Join
    ) -> None:
        """Write subtitles to ``path`` and in the format ``each``, and list the recordings."""
        if join.task is None or (write := join.task.write_subtitles) is None:
            return
        omitted = 0
        if form in SUBTITLES:
            omitted = write(form, path, (rows.values for rows in join.batches()), self.guard, True)
        if each:
            folder = self.beside["subtitles"] = subtitles_path(path, form)
            with self.guard.filling(folder, f".{each}"):
                omitted = write(each, folder, (rows.values for rows in join.batches()), self.guard)
        if omitted:
            self._note(
                f"The subtitles leave out {counted(omitted, 'segment')} with a flag or an error; "
                f"see {self.beside.get('table', path)}"
            )
        found = list(recordings.recordings(rows.values for rows in join.batches()))
        listed = recordings_path(path, form)
        try:
            self.guard.update(listed, recordings.as_csv(found))
            self.beside["recordings"] = listed
        except OSError as error:  # it is often open in a spreadsheet program
            self._note(f"{listed} cannot be written: {error.strerror or error}")
        self.heard, self._listen = recordings.heard_line(found), recordings.listen_warnings(found)

    @cached_property
    def _noted(self) -> JobNote:
        return JobNote.read(self._data_dir / SUBMITTED, self._job)

    def first_index(self) -> Path:
        """Return where the job's first row index is, if it has any."""
        record = Record.read(self._data_dir / SUBMITTED, self._job)
        return row_index_path(self._data_dir, segments_of(record, self._job)[0].index)

    def _inputs(self) -> JobInputs:
        self.views = [SCAN.call_sync(self._link, job=self._job)]
        self._group, noted = JobGroup.read(self._data_dir, self.views[0]), self._noted
        names = self._name if self._names(self._group.parts[0].job) else None
        items = sum(len(part.items) for part in self._group.parts)
        inputs = JobInputs(
            items, names, self._error, rejected=self._rejected, warnings=self.warnings
        )
        if noted.retry_of is not None:  # it numbers its items anew, so no row index describes it
            self._note(
                f"These are only the retried units of job {noted.retry_of.job[:12]}. The results "
                "of that job include them, in input order."
            )
        elif self.first_index().is_file():
            record = Record.read(self._data_dir / SUBMITTED, self._job)
            indexes = list(self._indexes(record))
            index, task = indexes[0].row_index, indexes[0].task
            self.noun = "window" if task and task.splits and not task.ragged else "row"
            inputs = replace(inputs, row_index=index, task=task, indexes=indexes)
            return self._restricted(inputs) if record and record.usage else inputs
        elif noted.request.get("rows") if noted.request else not names:
            self._lacks_index = True
            self._note(
                "This data folder has no record of the job's inputs, so their names and columns "
                "are missing. Rows are in the order of the units. That is not the input's order "
                "for embed, classify, or a table with ragged or unreadable rows."
            )
        return inputs

    def _indexes(self, record: Record | None) -> Iterator[IndexedPart]:
        firsts = {"": 0} | {part.job: part.items[0] for part in self._group.parts}
        known = {part.job: part for part in record.parts} if record else {}
        places = last_places([known[job] for job in firsts if job in known])
        before, task = None, None
        for number, segment in enumerate(segments_of(record, self._job)):
            if not firsts.keys() >= {segment.job, *segment.sources}:  # newer than the view
                if number:
                    return
                raise P2pfleetError(f"the job {self._job[:12]} is being resumed.", "Try again.")
            index = row_index_path(self._data_dir, segment.index)
            if (about := _about(index)) and about != before:  # equal ones share their tokenizer
                before, task = about, task_results(about)
            sources = [firsts[job] for job in segment.sources]
            yield IndexedPart(index, firsts[segment.job], task, sources, places)

    def _restricted(self, inputs: JobInputs) -> JobInputs:
        """Read only the items that the rows refer to. The outputs of others may be deleted."""
        used, sizes = np.zeros(inputs.items, bool), list[int]()
        for rows in inputs.indexed_rows():
            used[rows.units.drop_null().to_numpy()] = True
        for part in self._group.parts:
            layout = JobNote.read(self._data_dir / SUBMITTED, part.job).layout
            sizes += (layout and layout.layout().counts) or [1] * len(part.items)
        self._used = used.tobytes()
        return replace(inputs, sizes=sizes)

    def _is_used(self, member: Member, *items: int) -> bool:
        return not self._used or any(self._used[member.items[item]] for item in items)

    def _outputs(self) -> Iterator[tuple[int, Mapping[str, Array]]]:
        """Yield the outputs of all parts and retries, and keep the reasons of failures."""
        self.views += [SCAN.call_sync(self._link, job=one.job) for one in self._group.retries]
        for member in self._group.members:
            for item, value in self._final_values(member):
                if isinstance(value, str):
                    self._reasons[member.items[item]] = value
                elif self._is_used(member, item):
                    yield member.items[item], value

    def _final_values(self, member: Member) -> Iterator[tuple[int, Value]]:
        """Yield the items of a job that are settled or failed now, one unit at a time."""
        job, stream, stalled = member.job, AnswerStream(final=True), 0
        while True:
            before = stream.delivered
            found = stream.receive(CHANGES.call_sync(self._link, job=job, **stream.request()))
            for answer in stream.due(found.answers, over=False):
                if self._is_used(member, *found.batching.span(answer.unit)):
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
            view = self.views[-1]
            whys = {"active": "it has no checked result yet", CLOSED: view["reason"]}
            why = whys.get(view["state"], f"the job is {view['state']}")
            return f"unit {item} is not finished: {why}"
        return failure_text(item, self._name(item), reason)

    def _name(self, item: int) -> str:
        part, number = self._group.locate(item)
        return name_of(self._names(part.job), number)
