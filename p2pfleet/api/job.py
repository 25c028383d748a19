"""Progress and streamed results of a published job."""

from __future__ import annotations

import inspect
import os
import warnings
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
import trio

from p2pfleet.api.errors import UnitFailed, fresh
from p2pfleet.api.files import Files
from p2pfleet.core.errors import ExitCode, P2pfleetError, suggest
from p2pfleet.evidence.error_bound import ErrorBound, JobPart, error_bound_of
from p2pfleet.evidence.failures import failure_text, name_of
from p2pfleet.evidence.folder import check_results_folder, destination
from p2pfleet.evidence.row_text import counted
from p2pfleet.extras import require
from p2pfleet.node.own_publishers import remember_publisher
from p2pfleet.ports.control import Link
from p2pfleet.ports.replies.jobs import (
    ENDED,
    JOB,
    BasisView,
    JobView,
    SubmitReply,
    latest_job,
    with_retries,
)
from p2pfleet.publishing.command.single_file import JobResults, ThreadLink
from p2pfleet.publishing.node.results.answers import AnswerStream, portions
from p2pfleet.publishing.node.results.outcomes import (
    ANSWERS,
    ANSWERS_MAX,
    CHANGES,
    FOLLOW,
    Answer,
    Changes,
)
from p2pfleet.publishing.node.submit.no_volunteer_timeout import NoVolunteerTimeout, is_over
from p2pfleet.publishing.records.group import unit_names
from p2pfleet.tables.inputs import Array

if TYPE_CHECKING:
    import pyarrow as pa


LOOK_S, SOON_S = 2.0, 0.2
MISSING_MAX = 100


class JobWarning(UserWarning):
    """Warns that volunteers may disagree, the disk is too full, or saved results are unusual."""


def warn_caller(concerns: Iterable[str]) -> None:
    """Issue each as a :class:`JobWarning` from the line that called p2pfleet."""
    level, frame = 1, inspect.currentframe()
    while frame is not None and frame.f_globals.get("__name__", "").startswith("p2pfleet."):
        level, frame = level + 1, frame.f_back
    for text in concerns:
        warnings.warn(text, JobWarning, stacklevel=level)


@dataclass(frozen=True, slots=True)
class Progress:
    """A snapshot of a job's progress.

    Attributes:
        state: ``active``, ``completed``, ``cancelled``, ``expired`` or ``refused``;
            ``interrupted``, if a task's last rows were never published or its key is missing; or
            ``closed``, if another copy of the data folder has collected the results.
        units: Total number of units.
        open: Units without a result.
        certified: Units on which enough volunteers agree, but which still wait for audits.
        settled: Units with a final result.
        contested: Units with conflicting results that are being resolved.
        failed: Units that ended without a result.
        running: Executions that volunteers have claimed. Most may not have started yet.
        volunteers: Volunteers taking part.
        seconds: Time since publication.
        reason: Why the job is stalled, if it is.
    """

    state: str
    units: int
    open: int
    certified: int
    settled: int
    contested: int
    failed: int
    running: int
    volunteers: int
    seconds: float
    reason: str

    @property
    def over(self) -> bool:
        """Whether the job has ended."""
        return self.state != "active"

    @classmethod
    def of(cls, view: JobView) -> Progress:
        """Build a snapshot from ``view``, the node's description of a job."""
        return msgspec.convert(view, cls)

    def __str__(self) -> str:
        text = f"{self.settled} of {self.units} units done"
        for count, name in ((self.certified, "awaiting checks"), (self.failed, "failed")):
            text += f", {count} {name}" if count else ""
        return f"{text}, {counted(self.volunteers, 'volunteer')} ({self.state})"


@dataclass(frozen=True, slots=True)
class UnitResult:
    """The result of one unit.

    Attributes:
        index: Position in the input order, from 0.
        state: ``settled`` (final), ``certified`` (agreed, but may be overturned) or ``failed``.
        outputs: The model's outputs by name; empty if the unit failed.
        reason: Why the unit failed.
        name: The file or rows that the unit came from; empty if that is not known.
    """

    index: int
    state: str
    outputs: dict[str, Array] = field(default_factory=dict)
    reason: str = ""
    name: str = ""

    def answer(self) -> dict[str, Array]:
        """Return the outputs by name.

        Raises:
            UnitFailed: The unit has no result.
        """
        if self.state == "failed":
            raise UnitFailed(
                failure_text(self.index, self.name, f"{self.reason.rstrip('.')}."),
                "Correct the model or the input, or raise replicas_max.",
            )
        return self.outputs


class TrioJob:
    """The trio counterpart of :class:`PublishedJob`, returned by :meth:`TrioClient.publish`.

    Attributes:
        id: The job id, as accepted by ``p2pfleet job show``.
        warnings: Reasons why volunteers may disagree on the results.
        notes: Remarks on the checks made before publishing.
        terms: The terms in effect.
    """

    def __init__(
        self, link: Link, answer: SubmitReply, timeout_s: float | None, files: Files
    ) -> None:
        self.id: str = answer["job"]
        self.warnings: tuple[str, ...] = tuple(answer["warnings"])
        self.notes: tuple[str, ...] = tuple(map(str, answer["notes"]))
        self.terms: Mapping[str, Any] = answer["terms"]
        self._link = link
        self._timeout = NoVolunteerTimeout(timeout_s)
        self._files = files
        self._stalled = False
        self._host_trouble: set[str] = set()

    async def progress(self) -> Progress:
        """Return the job's current :class:`Progress`."""
        return Progress.of(await JOB.call(self._link, job=self.id))

    async def error_bound(self) -> ErrorBound:
        """Return the :class:`ErrorBound` of the results that are settled now."""
        return error_bound_of([JobPart.of(await JOB.call(self._link, job=self.id))])

    async def results(self, *, final: bool = False) -> AsyncGenerator[UnitResult]:
        """Iterate over results as they arrive, until the job ends.

        Args:
            final: Wait until each result is final; see :meth:`PublishedJob.results`.

        Yields:
            A :class:`UnitResult` for each unit that succeeds or fails.

        Raises:
            P2pfleetError: No volunteer joined in time, or outputs are missing.
        """
        async with aclosing(self.result_groups(final=final)) as groups:
            async for group in groups:
                for result in group:
                    yield result

    async def result_groups(
        self, *, final: bool = False, names: bool = True
    ) -> AsyncGenerator[list[UnitResult]]:
        """Iterate over the same results as :meth:`results`, in lists of those that arrive together.

        Args:
            final: Wait until each result is final.
            names: Look up each unit's name.

        Yields:
            A list of one or more :class:`UnitResult`.

        Raises:
            P2pfleetError: No volunteer joined in time, or outputs are missing.
        """
        stream, tries = AnswerStream(final), 0
        folder = self._files.data_dir
        named = await trio.to_thread.run_sync(unit_names, folder, self.id) if names else ()
        while True:
            owed, before = bool(stream.owed), stream.delivered
            asked = {**stream.request(), "wait_s": SOON_S if owed else LOOK_S}
            found = stream.receive(await CHANGES.call(self._link, job=self.id, **asked))
            over = is_over(found.job) and not found.more
            for some in portions(stream.due(found.answers, over), found.batching):
                if group := await trio.to_thread.run_sync(_read, stream, some, found, named):
                    yield group
            if not over:
                if not is_over(found.job):
                    self._check_volunteers(found.job)
            elif not stream.owed:
                return
            elif stream.delivered == before:
                tries += 1
                if tries > MISSING_MAX:
                    count = sum(len(found.batching.span(unit)) for unit in stream.owed)
                    raise P2pfleetError(
                        f"the outputs of {count} units are missing on this node.",
                        suggest("Fetch them later: {}", f"job results {self.id[:12]} --output DIR"),
                        ExitCode.DAMAGED,
                    )
                await trio.sleep(SOON_S if owed else 0)

    async def wait(self) -> Progress:
        """Wait until the job ends and return its final :class:`Progress`.

        Raises:
            P2pfleetError: No volunteer joined in time.
        """
        await self._ended()
        return await self.progress()

    async def certificates(self) -> dict[int, dict[str, Any]]:
        """Return the output digest and vote references of each certified unit, by unit index.

        Units that were certified in one batch share them, and have its number as ``batch``.
        """
        found = await FOLLOW.call(self._link, job=self.id)
        batching = found["batching"]
        items = [item for item, letter in enumerate(found["letters"]) if letter in "cs"]
        units = sorted(set(map(batching.unit_of, items)))
        proofs: dict[int, dict[str, Any]] = {}
        for start in range(0, len(units), ANSWERS_MAX):
            some = units[start : start + ANSWERS_MAX]
            for answer in await ANSWERS.call(self._link, job=self.id, units=some):
                if answer.certificate is not None:
                    batch = {"batch": answer.unit} if batching.size else {}
                    proofs[answer.unit] = {**msgspec.to_builtins(answer.certificate), **batch}
        return {
            item: {**proofs[unit], "unit": item}
            for item in items
            if (unit := batching.unit_of(item)) in proofs
        }

    async def save(
        self,
        to: str | os.PathLike[str],
        *,
        format: str | None = None,
        stack: bool = False,
        wait: bool = True,
    ) -> Path:
        """Wait for the job and write its results, exactly like :meth:`PublishedJob.save`."""
        path, form = destination(to, format)
        if form is None:
            await trio.to_thread.run_sync(check_results_folder, path, self.id)
        if wait:
            await self._ended()
        view = await JOB.call(self._link, job=self.id)

        def save(results: JobResults) -> JobResults:
            _, rows = results.save(path, form, self._files.folder, stack)
            if wait and not results.written:
                raise UnitFailed(
                    f"the job {self.id[:12]} has no result, so {path} is left as it is.",
                    suggest("See why: {}", f"job show {self.id[:12]}"),
                )
            if wait and results.missing:
                some = counted(results.missing, results.noun if rows else "unit")
                results.warnings.append(f"{path} has no result for {some}.")
            return results

        saved = await self._joined(save)
        await trio.to_thread.run_sync(remember_publisher, view["publisher"])
        if is_over(with_retries(view)) and saved.written and not saved.lacks_table:
            await self._link.call("fetched", job=self.id)
        return path

    async def table(self, *, wait: bool = True) -> pa.Table:
        """Wait for the job and return its results, exactly like :meth:`PublishedJob.table`."""
        require("pyarrow", "a table of results")
        if wait:
            await self._ended()
        return await self._joined(JobResults.table)

    async def cancel(self, *, collect: bool = True) -> None:
        """Cancel the job, exactly like :meth:`PublishedJob.cancel`."""
        await self._link.call("cancel", job=self.id, collect=collect)
        view = await JOB.call(self._link, job=self.id)
        if "uncollected" in view:
            text = f"The job {self.id[:12]} could not be collected: {with_retries(view)['reason']}."
            warnings.warn(f"{text} They are kept until it expires.", JobWarning, stacklevel=2)

    async def remove(self) -> None:
        """Delete the finished job and its results. See :meth:`PublishedJob.remove`."""
        await self._link.call("remove", jobs=[self.id], unfetched=True)

    async def _basis(self) -> BasisView | None:
        """Return what the settled results rest on, if the node reports it."""
        return (await JOB.call(self._link, job=self.id))["basis"]

    async def _ended(self) -> None:
        """Wait until the job ends, without reading its outputs."""
        while not is_over(view := await ENDED.call(self._link, job=self.id, wait_s=LOOK_S)):
            self._check_volunteers(view)

    async def _retries_ended(self) -> JobView:
        """Wait until the job and its retries have ended, and return its view."""
        self._warn_of_hosts(await JOB.call(self._link, job=self.id))  # also if it ends soon
        await self._ended()
        self._timeout.restart()
        while not is_over(with_retries(view := await JOB.call(self._link, job=self.id))):
            self._check_volunteers(with_retries(view))
            await ENDED.call(self._link, job=latest_job(view), wait_s=LOOK_S)
        return view

    def _warn_of_hosts(self, view: JobView) -> None:
        for text in view.get("host_trouble", ()):
            if text not in self._host_trouble:
                self._host_trouble.add(text)
                warnings.warn(text, JobWarning, stacklevel=2)

    def _check_volunteers(self, view: JobView) -> None:
        if (trouble := view.get("disk_trouble")) and not self._stalled:
            warnings.warn(f"The job {self.id[:12]} waits: {trouble}.", JobWarning, stacklevel=2)
        self._stalled = bool(trouble)
        self._warn_of_hosts(view)
        try:
            self._timeout.check(
                view,
                "The job is kept and continues when a node runs in the data folder. To wait "
                "for volunteers indefinitely, create the client with volunteer_timeout_s=None.",
            )
        except P2pfleetError as error:
            raise fresh(error) from None

    async def _joined[T](self, join: Callable[[JobResults], T]) -> T:
        """Call ``join`` on the job's results in a thread, and turn its notes into warnings."""
        notes: list[str] = []
        results = JobResults(ThreadLink(self._link), self._files.data_dir, self.id, notes.append)
        joined = await trio.to_thread.run_sync(join, results)
        for text in notes + results.warnings:
            warnings.warn(text, JobWarning, stacklevel=3)
        return joined


def _read(
    stream: AnswerStream, answers: Sequence[Answer], found: Changes, names: Sequence[str]
) -> list[UnitResult]:
    return [
        UnitResult(item, "failed", {}, value, name_of(names, item))
        if isinstance(value, str)
        else UnitResult(item, answer.state, value, "", name_of(names, item))
        for answer in answers
        for item, value in stream.read(answer, found.batching, found.expected)
    ]
