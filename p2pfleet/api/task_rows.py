"""Wait for the task of a Python call, then save and read its rows."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import ExitStack, suppress
from dataclasses import replace
from itertools import repeat
from typing import Any

import numpy as np
import trio

from p2pfleet.api.data_frames import frame_of
from p2pfleet.api.errors import UnitFailed
from p2pfleet.api.job import Progress, TrioJob
from p2pfleet.api.status import STATUS_EVERY_S
from p2pfleet.api.task_methods import Reader, TaskCall
from p2pfleet.api.task_run import Rate, Wait, run_task
from p2pfleet.api.tasks import documents
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.bound_words import worded
from p2pfleet.core.model.notes import AT_STAKE, PACKING, VOTING, Note
from p2pfleet.evidence.error_bound import ErrorBound, JobPart, error_bound_of
from p2pfleet.evidence.row_text import counted, is_all_checked, one_signature_text
from p2pfleet.evidence.task_summary import count_text, summary_of
from p2pfleet.local.gpu_volunteer import GpuVolunteer, share_text
from p2pfleet.node.data_dir import folder_option
from p2pfleet.node.own_publishers import remember_publisher
from p2pfleet.ports.control import Link
from p2pfleet.ports.replies.jobs import JOB, JobView, SubmitReply, with_retries
from p2pfleet.publishing.command.disk_need import disk_needs, disk_warnings
from p2pfleet.publishing.command.preparation import Preparation
from p2pfleet.publishing.command.single_file import JobResults, ThreadLink
from p2pfleet.publishing.node.submit.no_volunteer_timeout import lone_text, says_alone
from p2pfleet.system.nurseries import background
from p2pfleet.tables.inputs.row_index import taken
from p2pfleet.tables.outputs.result_rows import FILE, NONE, Rows
from p2pfleet.tasks.openai_batch import CHOICE, CUSTOM_ID, PROMPT_TOKENS
from p2pfleet.tasks.pages.split import PAGE
from p2pfleet.tasks.sound.recordings import SECONDS
from p2pfleet.tasks.text.chunking import DOCUMENT, END, START


class TaskRows:
    """A task whose first part is published, and the ``FrontEnd`` of its run.

    Args:
        answer: The node's reply for that part, which is ``job``.
        scratch: Holds the preparation, its folder and the output.
        alone: There are no volunteers.
        gpu: The volunteer with this machine's GPU, which ``scratch`` closes.

    Attributes:
        batches: The joined rows, once ``collect`` has ended.
    """

    def __init__(
        self,
        asked: TaskCall,
        parts: Preparation,
        answer: SubmitReply,
        job: TrioJob,
        scratch: ExitStack,
        alone: bool,
        gpu: GpuVolunteer | None = None,
    ) -> None:
        self._gpu = gpu
        self.job, self.batches = job, list[Rows]()
        self._asked, self._parts, self._answer = asked, parts, answer
        self._scratch, self._alone, self._data_dir = scratch, alone, job._files.data_dir
        self._frame: Any = None
        self._written = False
        first, (to, form) = parts.first, asked.output or (self._data_dir, None)
        needs = disk_needs(answer["terms"], self._data_dir, to, form, first, not first.last)
        movable = ("output",) * bool(asked.output) + ("data_dir",) * (not alone)
        self._warnings = [*disk_warnings(needs, *movable), *first.assumptions, *first.warnings]
        self.tell(answer["warnings"], [*map(Note.of, first.notes), *answer["notes"]])

    def close(self) -> None:
        """Stop preparing, and delete the task's files. Blocks."""
        self._scratch.close()

    def new_warnings(self) -> list[str]:
        """Return the warnings since the last call."""
        found, self._warnings = self._warnings, []
        return found

    def tell(self, warnings: Iterable[str], notes: Iterable[Note]) -> None:
        self._warnings += warnings
        for note in notes:
            self._warnings += [str(note)] if note.kind == AT_STAKE else []
            hidden = note.kind == PACKING or (self._alone and note.kind == VOTING)
            self._asked.status.note(note, plain=not hidden)

    def hint(self, text: str) -> None:
        self._asked.status.note(text)

    async def ended(self, link: Link, rate: Rate | None) -> JobView:
        async with background() as nursery:
            if self._asked.status.shown:
                nursery.start_soon(self._show_progress, link, rate)
            return await self.job._retries_ended()

    async def attend(self, link: Link, wait: Wait) -> JobView:
        return await wait()

    async def _show_progress(self, link: Link, rate: Rate | None) -> None:
        status = self._asked.status
        told = ""
        while True:
            with suppress(P2pfleetError):  # whoever waits for the results reports it
                view = with_retries(await JOB.call(link, job=self.job.id))
                progress = Progress.of(view)
                summary = summary_of(view)
                facts = [count_text(summary, status.noun) if view["rows"] else str(progress)]
                if view["rows"] and not self._alone:
                    facts.append(counted(summary["volunteers"], "volunteer"))
                    if summary["activity"] == "checking":
                        facts.append("checking the results")
                line = ", ".join(filter(None, (*facts, await rate() if rate else "")))
                if not told and (told := lone_text(view)):
                    status.note(told)
                reason = "" if self._alone and says_alone(view) else progress.reason
                status.update(f"{line}{reason and ': '}{reason}", now=True)
            await trio.sleep(STATUS_EVERY_S)

    async def collect(self) -> ErrorBound:
        """Run the task to its end, take in its results, and return their bound.

        Raises:
            UnitFailed: No row has a result.
            P2pfleetError: No volunteer joined in time, not all rows were published, or the output
                cannot be written.
        """
        job, status = self.job, self._asked.status
        try:
            await run_task(job._link, self._parts, self._answer, self._data_dir, self)
        finally:
            status.clear()
        if not (self._parts.first.last or self._parts.submitted):
            raise P2pfleetError(
                f"the job {job.id[:12]} was cancelled before all its rows were published.",
                f"For the results so far: p2pfleet job results {job.id[:12]} --output FILE"
                + folder_option(self._data_dir),
            )
        view = await trio.to_thread.run_sync(self._take_in)
        if self._gpu is not None:
            status.note(share_text(await trio.to_thread.run_sync(self._gpu.finish)))
            self._warnings += self._gpu.warnings
        bound = error_bound_of([JobPart.of(with_retries(view))])
        if basis := with_retries(view)["basis"]:
            self.tell((), [Note(worded(basis, status.noun), VOTING)])
        if (single := view.get("one_signature")) and not is_all_checked(with_retries(view)):
            status.note(one_signature_text(single, status.noun, view.get("or_own", False)))
        if self._asked.output and self._written:
            status.note(f"results: {self._asked.output[0]}")
        for one in (job.id, *view.get("retries", ())):
            await job._link.call("fetched", job=one)
        return bound

    def result(self, read: Reader[Any]) -> Any:
        """Return what the method returns. Blocks."""
        if read is None:
            if not self._written:  # the file has the results of an earlier call
                raise UnitFailed(
                    "the results were not saved, so nothing is made from them.", "Call it again."
                )
            return self._asked.task.conclude()
        usual = read(self.batches)  # which also warns, and writes subtitles
        return usual if self._frame is None else self._frame

    def _take_in(self) -> JobView:
        asked, job, remarks = self._asked, self.job, dict[str, None]()

        def reader() -> JobResults:
            return JobResults(ThreadLink(job._link), self._data_dir, job.id, remarks.setdefault)

        if asked.output:
            saved, check = reader(), trio.from_thread.check_cancelled
            _, rows = saved.save(*asked.output, job._files.folder, check=check)
            remember_publisher(saved.views[0]["publisher"])
            self._written = saved.written
            if saved.written:
                self._parts.earlier.remember(job.id, rows[0] - rows[1] if rows else 0)
        table = reader().table() if asked.as_frame else None
        self._warnings += remarks  # such as a renamed column, which only a table has
        self.batches = _read(results := reader())
        if table is not None:
            self._frame = frame_of(table, asked.source.items, documents(self.batches, asked.task))
        self._warnings += self._missing(job, results) + results.warnings
        self._warnings += asked.source.state.changes()
        return results.views[0]

    def _missing(self, job: TrioJob, results: JobResults) -> list[str]:
        """Return a warning if a row that was sent has no result. Unreadable rows had theirs."""
        rows = (
            row
            for one in self.batches
            for row in zip(one.items.tolist(), one.errors, _flags(one), strict=False)
        )
        lost = (
            (at, error)
            for at, (item, error, flag) in enumerate(rows)
            if error and item != NONE and not flag
        )
        index, error = next(lost, (0, ""))
        if not error or results.counts.rows is None:
            return []
        (total, missing), reason = results.counts.rows, error.rstrip(".")
        advice = f"While its data folder exists, see: p2pfleet job show {job.id[:12]}"
        advice += folder_option(self._data_dir)
        if not results.counts.items:
            output = self._asked.output
            left = f" {output[0]} is left as it is." if output and not self._written else ""
            raise UnitFailed(f"no row has a result: {reason}.{left}", advice)
        if (whole := with_retries(results.views[0]))["settled"] < whole["units"]:
            anew = "" if self._parts.request.resume else " without resume=False"
            advice = f"The same call{anew} computes only the missing ones. {advice}"
        return [
            f"{missing:,} of {total:,} {results.noun}s have no result; the first of them that was "
            f"sent has the index {index}: {reason}. {advice}"
        ]


def _flags(rows: Rows) -> Iterable[object]:
    """Return the flags of a transcript's segments, which have warnings of their own."""
    return rows.values["flag"] if SECONDS in rows.values else repeat(None)


def _read(results: JobResults) -> list[Rows]:
    """Read all rows, without what only files need. An input's column can hold whole pictures."""
    wanted, batches = {DOCUMENT, START, END, PROMPT_TOKENS, CHOICE}, []
    if (results.about() or {}).get("batch_file"):
        wanted.add(CUSTOM_ID)
    for rows in results.batches():
        trio.from_thread.check_cancelled()
        files = {FILE, PAGE} if rows.files[0] is None else set()  # not a table's column
        names = rows.inputs.keys() & (wanted | files)
        # A copy, because the columns of a batch share one buffer.
        inputs = {name: taken(rows.inputs[name], np.arange(len(rows.items))) for name in names}
        batches.append(replace(rows, inputs=inputs, results={}))
    return batches
