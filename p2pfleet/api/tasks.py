"""Collect the results of a task in input order."""

from __future__ import annotations

import logging
import os
import sys
import time
import warnings
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack, aclosing, closing, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import trio

from p2pfleet.adapters.inputs import Array
from p2pfleet.adapters.inputs.reading import Refused
from p2pfleet.adapters.inputs.row_index import ROW_ERROR, ResultColumns
from p2pfleet.adapters.outputs.output_spool import OutputSpools
from p2pfleet.adapters.outputs.result_rows import FILE, NONE, JobInputs, Join
from p2pfleet.api.errors import UnitFailed
from p2pfleet.api.job import JobWarning, Progress, TrioJob, UnitResult
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.jobs.parts.preparation import Preparation
from p2pfleet.jobs.results.error_bound import ErrorBound, JobPart, error_bound_of
from p2pfleet.jobs.results.failures import failure_text
from p2pfleet.jobs.results.row_text import ROW, RowCount, counted, is_plain
from p2pfleet.jobs.results.single_file import task_of
from p2pfleet.jobs.results.token_rate import TokenRate
from p2pfleet.jobs.tasks import PreparedTask
from p2pfleet.jobs.tasks.openai_batch import CUSTOM_ID, PROMPT_TOKENS
from p2pfleet.jobs.tasks.sound import windows
from p2pfleet.jobs.tasks.text.chunking import DOCUMENT, END, START
from p2pfleet.jobs.tasks.transcribe.subtitles import write_subtitles
from p2pfleet.node.data_dir import folder_option
from p2pfleet.runtime.replies.jobs import JOB, SubmitReply

log = logging.getLogger(__name__)

STATUS_EVERY_S = 1.0
_SPAN = (DOCUMENT, START, END)


@dataclass(frozen=True, slots=True)
class Classification:
    """The most probable labels of one text or picture, or one detection in a recording.

    Attributes:
        labels: The labels, best first; empty if the row has no result.
        scores: The probability of each label.
        error: Why the row has no result; otherwise ``None``.
        file: The file's name, if the input was a folder or a list of ``Path`` objects.
        document: With ``chunk=True`` or sound, the index of the text or recording in the input.
        start: The offset of the chunk's first character in that text; for sound, in seconds.
        end: The offset after its last character, or the window's end.
    """

    labels: tuple[str, ...]
    scores: tuple[float, ...]
    error: str | None = None
    file: str | None = None
    document: int | None = None
    start: Any = None
    end: Any = None

    @property
    def label(self) -> str | None:
        """The best label, or ``None`` if the row has no result."""
        return self.labels[0] if self.labels else None

    @property
    def score(self) -> float | None:
        """The probability of the best label, or ``None`` if the row has no result."""
        return self.scores[0] if self.scores else None


@dataclass(frozen=True, slots=True)
class Segment:
    """A timed part of a transcript.

    Attributes:
        document: The index of the recording in the input.
        file: Its name.
        start: Seconds from the beginning of the recording.
        end: Likewise; ``None`` in the row of a file that cannot be used from ``start`` on.
        language: The code of the spoken language.
        text: What is said; ``None`` with a ``flag`` or an ``error``.
        flag: ``"no speech"``, ``"repetition"`` or ``"unfinished"``.
        flagged_text: What the model wrote there.
        error: Why speech may be missing here.
    """

    document: int
    file: str
    start: float
    end: float | None
    language: str | None
    text: str | None
    flag: str | None
    flagged_text: str | None
    error: str | None


class Status:
    """One line of progress on standard error. ``None`` shows it in terminals and notebooks.

    Attributes:
        noun: What the line calls a row.
    """

    def __init__(self, shown: bool | None) -> None:
        if shown is None:
            shown = "ipykernel" in sys.modules or bool(sys.stderr and sys.stderr.isatty())
        self.shown, self.noun = shown, ROW
        self._width = 0
        self._next = 0.0

    def update(self, text: str, *, now: bool = False) -> None:
        """Replace the line, at most once a second unless ``now``."""
        if self.shown and (now or time.monotonic() >= self._next):
            self._next = time.monotonic() + STATUS_EVERY_S
            _write(f"\r{text.ljust(self._width)}")
            self._width = len(text)

    def clear(self) -> None:
        """Erase the line."""
        if self._width:
            _write("\r" + " " * self._width + "\r")
            self._width = 0

    def note(self, text: str, *, plain: bool = True) -> None:
        """Log ``text``. If progress is shown, print a ``plain`` text on a line of its own."""
        log.info("%s", text)
        if self.shown and plain:
            self.clear()
            _write(f"note: {text}\n")


def _write(text: str) -> None:
    sys.stderr.write(text)
    sys.stderr.flush()


class TaskRows:
    """A task's results, one for each row of its input.

    Args:
        parts: The task's preparation.
        data_dir: The node's data folder.
        scratch: Holds the preparation and its folder. It is closed when ``collect`` ends.
    """

    def __init__(self, parts: Preparation, data_dir: Path, scratch: ExitStack) -> None:
        self._parts, self._index = parts, parts.first.rows
        task = task_of(self._index)
        assert task is not None
        self._task, self._data_dir, self._scratch = task, data_dir, scratch
        self._later: list[tuple[Path, int]] = []
        self._states: dict[int, str] = {}  # by item
        self._reasons: dict[int, str] = {}
        self._rows = Counter[int]()
        self._errors: list[str | None] = []  # by row
        self._inputs: dict[str, list[Any]] = {}
        self._values: list[tuple[list[int], Any]] = []
        self._split: list[ResultColumns] = []  # of a task for sound

    def close(self) -> None:
        """Stop preparing, and delete the task's files. Blocks."""
        self._scratch.close()

    async def collect(
        self, job: TrioJob, status: Status, job_of: Callable[[SubmitReply], TrioJob]
    ) -> list[str]:
        """Publish the other parts of ``job``, wait for all, and take in their results.

        Returns:
            The warnings of those parts, and one if some rows that were sent have no result.

        Raises:
            UnitFailed: No row has a result.
            P2pfleetError: No volunteer joined in time, or not all rows were published.
        """
        fault: Exception | None = None
        concerns: list[str] = []
        with closing(OutputSpools(self._index.parent)) as spools:
            async with trio.open_nursery() as nursery:
                if status.shown:
                    nursery.start_soon(_show_progress, job, status, self._task.output == "tokens")
                try:
                    for part, first in await self._jobs(job, status, job_of, concerns):
                        async with aclosing(part.result_groups(final=True, names=False)) as groups:
                            async for group in groups:
                                await trio.to_thread.run_sync(self._take, group, first, spools)
                except Exception as error:  # raised below, or the nursery would wrap it in a group
                    fault = error
                nursery.cancel_scope.cancel()
            if fault is not None:
                raise fault
            lost = await trio.to_thread.run_sync(self._join, spools, await job.progress())
        if not lost:
            return concerns
        reason = str(self._errors[lost[0]]).rstrip(".")
        advice = f"While its data folder exists, see: p2pfleet job show {job.id[:12]}"
        advice += folder_option(self._data_dir)
        if not self._states:
            raise UnitFailed(f"no row has a result: {reason}.", advice)
        return [
            *concerns,
            f"{len(lost):,} of {len(self._errors):,} rows have no result; the first has the index "
            f"{lost[0]}: {reason}. {advice}",
        ]

    async def _jobs(
        self,
        job: TrioJob,
        status: Status,
        job_of: Callable[[SubmitReply], TrioJob],
        concerns: list[str],
    ) -> list[tuple[TrioJob, int]]:
        """Return each part's job with the number of its first item; several only once they end."""
        jobs, units = [(job, 0)], self._parts.first.units
        if self._parts.first.last:
            return jobs

        def published(part: PreparedTask, reply: SubmitReply) -> None:
            nonlocal units
            jobs.append((job_of(reply), units))
            self._later.append((part.rows, units))
            units = part.units
            concerns.extend(reply["warnings"])
            for text in reply["notes"]:
                status.note(text, plain=is_plain(text))

        await self._parts.alongside(job._link, job.id, job._ended, published)
        if not self._parts.submitted:
            raise P2pfleetError(
                f"the job {job.id[:12]} was cancelled before all its rows were published.",
                f"For the results so far: p2pfleet job results {job.id[:12]} --output FILE"
                + folder_option(self._data_dir),
            )
        return jobs

    async def error_bound(self, job: TrioJob) -> ErrorBound:
        """Return the bound for the items whose results ``collect`` took from ``job``."""
        settled = sum(state == "settled" for state in self._states.values())
        rows = Counter[bool]()
        for item, state in self._states.items():
            rows[state == "settled"] += self._rows[item]
        counts = settled, len(self._states) - settled, (rows[True], rows[False])
        return error_bound_of([JobPart(await job._basis(), *counts)])

    def _take(self, results: Sequence[UnitResult], first: int, spools: OutputSpools) -> None:
        for result in results:
            if result.state == "failed":
                self._reasons[first + result.index] = result.reason
            else:
                self._states[first + result.index] = result.state
                spools.add(first + result.index, result.outputs)

    def _join(self, spools: OutputSpools, progress: Progress) -> list[int]:
        """Match the outputs to the rows; return the rows that were sent but have no result."""

        def error_of(item: int) -> str:
            if item in self._reasons:
                return failure_text(item, "", self._reasons[item])
            return f"the job ended early: {progress.reason or f'it is {progress.state}'}"

        # The columns of generated text also say which answers cannot be used.
        raw = self._task
        if not (raw.whole or raw.splits):
            raw = replace(raw, columns=lambda values: {})
        job = JobInputs(progress.units, (), error_of, self._index, raw, self._reasons, self._later)
        outputs = spools.finish()
        try:
            join = Join(outputs, job, stack=False, parquet=False, note=log.info)
        except Refused as refused:
            shape = next(iter(outputs.values())).shapes[0].tolist()
            raise P2pfleetError(
                f"the model returned the shape {shape}, which does not fit its rows"
                + (f" and {raw.width} labels." if raw.width else "."),
                "Check that the model and its config.json belong together.",
            ) from refused
        self._states = {item: state for item, state in self._states.items() if join.done[item]}
        self._rows.update(dict(enumerate(join.sent.tolist())))
        lost: list[int] = []
        for rows in join.batches():
            first = len(self._errors)
            self._errors += rows.errors
            if raw.splits:
                self._split.append(rows.values)
                sent = np.flatnonzero(rows.items != NONE).tolist()
                lost += [first + at for at in sent if rows.errors[at]]
                continue
            assert rows.numbers[0] == first, "every item is in the row index"
            answered = rows.numbers[join.done[rows.items]]
            self._values.append((answered.tolist(), rows.values))
            for row in () if raw.whole else answered[~np.isfinite(rows.values).all(axis=1)]:
                self._errors[row] = "the model's output is not a finite number"
            sent = rows.numbers[rows.items != NONE].tolist()
            lost += [row for row in sent if self._errors[row] is not None]
            files = {FILE} if rows.files[0] is None else set()  # not a table's column
            span = _SPAN if START in rows.inputs else ()
            for name in rows.inputs.keys() & {*files, *span, PROMPT_TOKENS, CUSTOM_ID}:
                self._inputs.setdefault(name, []).extend(rows.inputs[name].to_pylist())
        return lost

    def _input(self, name: str, row: int) -> Any:
        return self._inputs[name][row] if name in self._inputs else None

    def _timed(self, *names: str) -> list[tuple[Any, ...]]:
        """Return each row's recording, file, start and end, and its columns ``names``."""
        names = (windows.RECORDING, windows.NAME, windows.START, windows.END, *names)
        parts = ([batch[name] for name in names] for batch in self._split)
        lists = ([one if isinstance(one, list) else one.tolist() for one in part] for part in parts)
        return [row for part in lists for row in zip(*part, strict=True)]

    def segments(self, subtitles: str | None, folder: str | os.PathLike[str]) -> list[Segment]:
        """Return a transcript, and write its ``subtitles`` into ``folder`` if any are asked for."""
        names = "language", "text", "flag", "flagged_text", ROW_ERROR
        if subtitles:
            try:
                write_subtitles(subtitles, Path(folder), self._split)
            except OSError as error:  # the transcript is not lost for that
                warnings.warn(f"The subtitles cannot be written: {error}", JobWarning, stacklevel=3)
        return [Segment(*row) for row in self._timed(*names)]

    def vectors(self) -> Array:
        """Return float32 [rows, dimensions], with NaN in the rows that have no result."""
        found = np.full((len(self._errors), self._values[0][1].shape[1]), np.nan, np.float32)
        for rows, values in self._values:
            found[rows] = values
        return found

    def embeddings(self, chunk: bool = False) -> Array:
        """Return the vectors; with ``chunk`` or sound, as records that say where each is from."""
        if self._task.splits:
            vectors = np.concatenate([np.asarray(one["embedding"]) for one in self._split])
            places = self._timed()
            form = [("document", "i8"), ("file", f"U{max(len(one[1]) for one in places)}")]
            form += [("start", "f8"), ("end", "f8"), ("embedding", f"({vectors.shape[1]},)f4")]
            return np.array([(*one, row) for one, row in zip(places, vectors, strict=True)], form)
        vectors = self.vectors()
        if not chunk:
            return vectors
        fields = [(name, "i8") for name in ("document", "start", "end")]
        found = np.zeros(len(vectors), [*fields, ("embedding", "f4", vectors.shape[1:])])
        found["embedding"] = vectors
        for (field, _), column in zip(fields, _SPAN, strict=True):
            found[field] = [value or 0 for value in self._inputs[column]]
        return found

    def classifications(self, chunk: bool = False) -> list[Classification]:
        """Return one result per row; for sound, one per detection."""
        if self._task.splits:
            return [
                Classification(
                    () if error else (label,), () if error else (score,), error, file, at, *span
                )
                for at, file, *span, label, score, error in self._timed("label", "score", ROW_ERROR)
            ]
        best: dict[int, tuple[Any, Any]] = {}
        for rows, values in self._values:
            columns = self._task.columns(values).items()
            labels = (one for name, one in columns if name.startswith("label"))
            scores = (np.asarray(one).tolist() for name, one in columns if name.startswith("score"))
            pairs = zip(zip(*labels, strict=True), zip(*scores, strict=True), strict=True)
            best.update(zip(rows, pairs, strict=True))
        found = []
        for row, error in enumerate(self._errors):
            top, probabilities = best[row] if error is None else ((), ())
            span = [self._input(name, row) for name in _SPAN if chunk]
            found.append(Classification(top, probabilities, error, self._input(FILE, row), *span))
        return found


async def _show_progress(job: TrioJob, status: Status, counts_tokens: bool) -> None:
    tokens, rows = TokenRate(job._link, job.id), RowCount(status.noun)
    while True:
        with suppress(P2pfleetError):  # whoever waits for the results reports it
            view = await JOB.call(job._link, job=job.id)
            progress = Progress.of(view)
            count = str(progress)
            if rows.update(view):
                computed = rows.done == rows.total and not rows.more
                checks = ", checking the results" if computed and not progress.over else ""
                count = f"{rows}, {counted(progress.volunteers, 'volunteer')}{checks}"
            rate = await tokens.text() if counts_tokens else ""
            line = f"{count}{rate and ', '}{rate}{progress.reason and ': '}{progress.reason}"
            status.update(line, now=True)
        await trio.sleep(STATUS_EVERY_S)
