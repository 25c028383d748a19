"""Collect the results of a task in input order."""

from __future__ import annotations

import logging
import os
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import repeat
from pathlib import Path
from typing import Any

import numpy as np
import trio

from p2pfleet.adapters.inputs import Array
from p2pfleet.adapters.inputs.row_index import ROW_ERROR, taken
from p2pfleet.adapters.outputs.output_guard import OutputGuard
from p2pfleet.adapters.outputs.result_rows import FILE, NONE, Rows
from p2pfleet.api.errors import UnitFailed
from p2pfleet.api.job import Progress, TrioJob, warn_caller
from p2pfleet.api.so_far import tell_so_far
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.jobs.disk_need import disk_needs, disk_warnings
from p2pfleet.jobs.parts.completion import complete
from p2pfleet.jobs.parts.preparation import Preparation
from p2pfleet.jobs.results.error_bound import ErrorBound, JobPart, error_bound_of
from p2pfleet.jobs.results.row_text import (
    ROW,
    RowCount,
    counted,
    is_plain,
    missed_bound,
    one_signature_text,
    plain_bound,
)
from p2pfleet.jobs.results.single_file import JobResults, ThreadLink
from p2pfleet.jobs.results.token_rate import TokenRate
from p2pfleet.jobs.submit.expiry import outlast_expiry
from p2pfleet.jobs.tasks import PreparedTask
from p2pfleet.jobs.tasks.openai_batch import CUSTOM_ID, PROMPT_TOKENS
from p2pfleet.jobs.tasks.sound import windows
from p2pfleet.jobs.tasks.sound.recordings import (
    SECONDS,
    Recording,
    listen_warnings,
    recordings,
)
from p2pfleet.jobs.tasks.text.chunking import DOCUMENT, END, START
from p2pfleet.jobs.tasks.transcribe.subtitles import write_subtitles
from p2pfleet.node.data_dir import folder_option
from p2pfleet.runtime.replies.jobs import JOB, SubmitReply, TermsView, with_retries
from p2pfleet.system.nurseries import background

log = logging.getLogger(__name__)

STATUS_EVERY_S = 1.0
_SPAN = (DOCUMENT, START, END)
_PLACE = (windows.RECORDING, windows.NAME, windows.START, windows.END)

Batches = Sequence[Rows]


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
        flag: ``"no speech"``, ``"repetition"``, ``"skipped"`` or ``"unfinished"``.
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


class Transcript(list[Segment]):
    """A list of segments.

    Attributes:
        recordings: A :class:`Recording` for each recording, in input order.
    """

    recordings: Sequence[Recording] = ()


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

    Attributes:
        batches: The joined rows, once ``collect`` has ended.
    """

    def __init__(self, parts: Preparation, data_dir: Path, scratch: ExitStack) -> None:
        self._parts, self._data_dir, self._scratch = parts, data_dir, scratch
        self.batches: list[Rows] = []

    def close(self) -> None:
        """Stop preparing, and delete the task's files. Blocks."""
        self._scratch.close()

    def disk_warnings(self, terms: TermsView) -> list[str]:
        """Warn if the task, whose first part has these ``terms``, may not fit the disk."""
        first, folder = self._parts.first, self._data_dir
        needs = disk_needs(terms, folder, folder, None, first, not first.last)
        return disk_warnings(needs, "data_dir")

    async def collect(self, job: TrioJob, status: Status) -> tuple[ErrorBound, list[str]]:
        """Publish the other parts of ``job``, wait for all, and take in their results.

        Returns:
            The bound of the job and its retries, as the commands state it; and the warnings of
            those parts, with one more if some rows that were sent have no result.

        Raises:
            UnitFailed: No row has a result.
            P2pfleetError: No volunteer joined in time, or not all rows were published.
        """
        concerns: list[str] = []
        first = self._parts.first

        def published(part: PreparedTask, reply: SubmitReply) -> None:
            concerns.extend(reply["warnings"])
            for text in reply["notes"]:
                status.note(text, plain=is_plain(text))

        request = self._parts.request
        ended = partial(outlast_expiry, job._link, request, job._retries_ended, status.note)
        async with background() as nursery:
            if status.shown:
                nursery.start_soon(
                    tell_so_far, job._link, self._data_dir, job.id, None, status.note
                )
                nursery.start_soon(_show_progress, job, status, first.decoding is not None)
            try:
                await complete(job._link, self._parts, job.id, ended, published, status.note)
            finally:
                status.clear()
        if not (first.last or self._parts.submitted):
            raise P2pfleetError(
                f"the job {job.id[:12]} was cancelled before all its rows were published.",
                f"For the results so far: p2pfleet job results {job.id[:12]} --output FILE"
                + folder_option(self._data_dir),
            )
        results = JobResults(ThreadLink(job._link), self._data_dir, job.id, log.info)
        self.batches = await trio.to_thread.run_sync(_read, results)
        bound = error_bound_of([JobPart.of(with_retries(results.views[0]))])
        concerns += self._missing(job, results) + results.warnings
        concerns += missed_bound(with_retries(results.views[0]), request.max_wrong)
        status.note(plain_bound(bound.sentence, status.noun))
        if single := results.views[0].get("one_signature"):
            status.note(one_signature_text(single, status.noun))
        for one in (job.id, *results.views[0].get("retries", ())):
            await job._link.call("fetched", job=one)
        return bound, concerns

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
            raise UnitFailed(f"no row has a result: {reason}.", advice)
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
    wanted, batches = {*_SPAN, PROMPT_TOKENS}, []
    if (results.about() or {}).get("batch_file"):
        wanted.add(CUSTOM_ID)
    for rows in results.batches():
        trio.from_thread.check_cancelled()
        files = {FILE} if rows.files[0] is None else set()  # not a table's column
        names = rows.inputs.keys() & (wanted | files)
        # A copy, because the columns of a batch share one buffer.
        inputs = {name: taken(rows.inputs[name], np.arange(len(rows.items))) for name in names}
        batches.append(replace(rows, inputs=inputs, results={}))
    return batches


def cells(batches: Batches, *names: str) -> Iterator[tuple[Any, ...]]:
    """Yield each row's values in these columns of the results."""
    for rows in batches:
        columns = (rows.values[name] for name in names)
        yield from zip(
            *(one if isinstance(one, list) else one.tolist() for one in columns), strict=True
        )


def input_cells(batches: Batches, name: str) -> Iterator[Any]:
    """Yield each row's value in a column of the input; ``None`` if there is no such column."""
    for rows in batches:
        yield from (
            rows.inputs[name].to_pylist() if name in rows.inputs else [None] * len(rows.items)
        )


def numbers(batches: Batches, name: str) -> Array:
    """Return a column of the results as float32, with NaN in the rows that have no result."""
    return np.concatenate([np.asarray(rows.values[name]) for rows in batches])


def _is_sound(batches: Batches) -> bool:
    return not batches or windows.RECORDING in batches[0].values


def segments(batches: Batches, subtitles: str | None, folder: str | os.PathLike[str]) -> Transcript:
    """Return a transcript, and write its ``subtitles`` into ``folder`` if any are asked for."""
    if subtitles:
        notes: list[str] = []
        guard = OutputGuard(notes.append)
        try:
            write_subtitles(subtitles, Path(folder), (rows.values for rows in batches), guard)
        except OSError as error:  # the transcript is not lost for that
            notes.append(f"The subtitles cannot be written: {error}")
        for text in notes:
            warn_caller([text])
    names = "language", "text", "flag", "flagged_text", ROW_ERROR
    found = Transcript(Segment(*row) for row in cells(batches, *_PLACE, *names))
    found.recordings = list(recordings(rows.values for rows in batches))
    warn_caller(listen_warnings(found.recordings))
    return found


def embeddings(batches: Batches, chunk: bool = False) -> Array:
    """Return the vectors; with ``chunk`` or sound, as records that say where each is from."""
    vectors = numbers(batches, "embedding")
    if _is_sound(batches):
        places = list(cells(batches, *_PLACE))
        form = [("document", "i8"), ("file", f"U{max(len(one[1]) for one in places)}")]
        form += [("start", "f8"), ("end", "f8"), ("embedding", f"({vectors.shape[1]},)f4")]
        return np.array([(*one, row) for one, row in zip(places, vectors, strict=True)], form)
    if not chunk:
        return vectors
    fields = [(name, "i8") for name in ("document", "start", "end")]
    found = np.zeros(len(vectors), [*fields, ("embedding", "f4", vectors.shape[1:])])
    found["embedding"] = vectors
    for (field, _), column in zip(fields, _SPAN, strict=True):
        found[field] = [value or 0 for value in input_cells(batches, column)]
    return found


def classifications(batches: Batches, chunk: bool = False) -> list[Classification]:
    """Return one result per row; for sound, one per detection."""
    names = batches[0].values if batches else ()
    labels = cells(batches, *(name for name in names if name.startswith("label")))
    scores = cells(batches, *(name for name in names if name.startswith("score")))
    if _is_sound(batches):
        places = cells(batches, windows.NAME, windows.RECORDING, windows.START, windows.END)
    else:
        columns = (FILE, *_SPAN) if chunk else (FILE,)
        places = zip(*(input_cells(batches, name) for name in columns), strict=True)
    rows = zip(labels, scores, cells(batches, ROW_ERROR), places, strict=True)
    return [
        Classification(() if error else best, () if error else shares, error, *place)
        for best, shares, (error,), place in rows
    ]


async def _show_progress(job: TrioJob, status: Status, counts_tokens: bool) -> None:
    tokens, rows = TokenRate(job._link, job.id, job._resumed), RowCount(status.noun)
    while True:
        with suppress(P2pfleetError):  # whoever waits for the results reports it
            view = with_retries(await JOB.call(job._link, job=job.id))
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
