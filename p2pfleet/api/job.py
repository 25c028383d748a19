"""Progress and streamed results of a published job."""

from __future__ import annotations

import hashlib
import os
import warnings
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import msgspec
import trio

from p2pfleet.adapters.inputs import Array, arrays_from_bundle
from p2pfleet.api.files import Files
from p2pfleet.api.link import Link
from p2pfleet.api.terms import UnitFailed
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.extras import require
from p2pfleet.jobs.results.failures import failure_text
from p2pfleet.jobs.results.folder import check_results_folder
from p2pfleet.jobs.results.outcomes import ANSWERS_MAX, LETTERS, Answer
from p2pfleet.jobs.results.single_file import destination, results_table, write_results_file
from p2pfleet.jobs.submit.no_volunteer_timeout import NoVolunteerTimeout, is_over
from p2pfleet.node.own_publishers import remember_publisher
from p2pfleet.runtime.crypto.private_jobs import UnitCipher

if TYPE_CHECKING:
    import pyarrow as pa

T = TypeVar("T")

LOOK_S, SOON_S = 2.0, 0.2
READ_BYTES = 16 * 2**20
MISSING_MAX = 100
_DECIDED = "csf"
_FINAL = "sf"


class JobWarning(UserWarning):
    """Warns that volunteers may disagree on a job's results, or that saved results are unusual."""


@dataclass(frozen=True, slots=True)
class Progress:
    """A snapshot of a job's progress.

    Attributes:
        state: ``active``, ``completed``, ``cancelled``, ``expired`` or ``refused``.
        units: Total number of units.
        open: Units without a result.
        certified: Units on which enough volunteers agree, but which are not final yet.
        settled: Units with a final result.
        contested: Units with conflicting results that are being resolved.
        failed: Units that ended without a result.
        running: Executions in progress.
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
    def of(cls, view: Mapping[str, Any]) -> Progress:
        """Build a snapshot from ``view``, the node's description of a job."""
        return cls(**{name: view[name] for name in cls.__slots__})

    def __str__(self) -> str:
        text = f"{self.settled} of {self.units} units settled"
        for count, name in ((self.certified, "certified"), (self.failed, "failed")):
            text += f", {count} {name}" if count else ""
        return f"{text}, {self.volunteers} volunteers ({self.state})"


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
                "Correct the model or the input, or raise --replicas-max.",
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
        self, link: Link, answer: Mapping[str, Any], patience_s: float | None, files: Files
    ) -> None:
        self.id: str = answer["job"]
        self.warnings: tuple[str, ...] = tuple(answer.get("warnings", ()))
        self.notes: tuple[str, ...] = tuple(answer.get("notes", ()))
        self.terms: Mapping[str, Any] = answer.get("terms", {})
        self._link = link
        self._timeout = NoVolunteerTimeout(patience_s)
        self._files = files

    async def progress(self) -> Progress:
        """Return the job's current :class:`Progress`."""
        return Progress.of(await self._link.call("job", job=self.id))

    async def results(self, *, final: bool = False) -> AsyncGenerator[UnitResult]:
        """Iterate over results as they arrive, until the job ends.

        Args:
            final: Wait until each result is final; see :meth:`PublishedJob.results`.

        Yields:
            A :class:`UnitResult` for each unit that succeeds or fails.

        Raises:
            P2pfleetError: No volunteer joined in time, or outputs are missing.
        """
        seen, told, missing, tries = "", dict[int, str](), set[int](), 0
        while True:
            wait_s = SOON_S if missing else LOOK_S
            found = await self._link.call("follow", job=self.id, seen=seen, wait_s=wait_s)
            view, letters = found["job"], found["letters"]
            over = is_over(view)
            wanted = _DECIDED if over or not final else _FINAL
            look_at = {unit for unit in missing if letters[unit] in wanted}
            look_at |= {unit for unit in _changed(seen, letters) if letters[unit] in wanted}
            if over:
                look_at |= {unit for unit in _all(letters, wanted) if unit not in told}
            missing = set()
            async for answer, result in self._read(sorted(look_at), told):
                if result is None or LETTERS[result.state] not in wanted:
                    missing.add(answer.unit)
                else:
                    told[answer.unit] = answer.digest
                    yield result
            if over and not missing:
                return
            tries = tries + 1 if over else 0
            if tries > MISSING_MAX:
                raise P2pfleetError(
                    f"the outputs of {len(missing)} units are missing on this node.",
                    f"Fetch them later: p2pfleet job results {self.id[:12]} --output DIR",
                    ExitCode.DAMAGED,
                )
            if not over:
                self._check_volunteers(view)
            seen = letters

    async def wait(self) -> Progress:
        """Wait until the job ends and return its final :class:`Progress`.

        Raises:
            P2pfleetError: No volunteer joined in time.
        """
        async for _ in self.results(final=True):
            pass
        return await self.progress()

    async def certificates(self) -> dict[int, dict[str, Any]]:
        """Return the output digest and vote references of each certified unit, by unit index."""
        found = await self._link.call("follow", job=self.id, seen="", wait_s=0)
        units = _all(found["letters"], "cs")
        proofs: dict[int, dict[str, Any]] = {}
        for start in range(0, len(units), ANSWERS_MAX):
            for answer in await self._answers(units[start : start + ANSWERS_MAX]):
                if answer.certificate is not None:
                    proofs[answer.unit] = msgspec.to_builtins(answer.certificate)
        return proofs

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
        if form is None:
            written = await self._link.call("results", job=self.id, output=str(path))
            await trio.to_thread.run_sync(remember_publisher, written["job"]["publisher"])
        else:
            await self._joined(partial(write_results_file, path=path, form=form, stack=stack))
        await self._link.call("fetched", job=self.id)
        return path

    async def table(self, *, wait: bool = True) -> pa.Table:
        """Wait for the job and return its results as an Arrow table.

        Args:
            wait: With ``False``, return at once; unfinished rows have an ``error``.

        Returns:
            The rows in input order, with the columns that :meth:`save` writes to Parquet.

        Raises:
            P2pfleetError: No volunteer joined in time, or pyarrow is not installed.
        """
        require("pyarrow", "a table of results")
        if wait:
            await self._ended()
        return await self._joined(results_table)

    async def cancel(self) -> None:
        """Cancel the job. Certified results are kept."""
        await self._link.call("cancel", job=self.id)

    async def remove(self) -> None:
        """Delete the finished job and its results. See :meth:`PublishedJob.remove`."""
        await self._link.call("remove", jobs=[self.id], unfetched=True)

    async def _ended(self) -> None:
        """Wait until the job ends, without reading its outputs."""
        seen = ""
        while True:
            found = await self._link.call("follow", job=self.id, seen=seen, wait_s=LOOK_S)
            if is_over(found["job"]):
                return
            self._check_volunteers(found["job"])
            seen = found["letters"]

    def _check_volunteers(self, view: Mapping[str, Any]) -> None:
        self._timeout.check(
            view,
            "The job is kept and continues when a node runs in the data folder. To wait "
            "for volunteers indefinitely, create the client with volunteer_timeout_s=None.",
        )

    async def _joined(self, join: Callable[..., T]) -> T:
        """Call ``join`` on a temporary results folder, and turn its notes into warnings."""
        notes: list[str] = []
        with self._files.folder() as folder:
            await self._link.call("results", job=self.id, output=str(folder))
            call = partial(join, folder, data_dir=self._files.data_dir, note=notes.append)
            joined = await trio.to_thread.run_sync(call)
        for text in notes:
            warnings.warn(text, JobWarning, stacklevel=3)
        return joined

    async def _answers(self, units: Sequence[int]) -> list[Answer]:
        found = await self._link.call("answers", job=self.id, units=list(units))
        return msgspec.convert(found, list[Answer])

    async def _read(
        self, units: Sequence[int], told: Mapping[int, str]
    ) -> AsyncIterator[tuple[Answer, UnitResult | None]]:
        """The results of these units but for answers that were ``told``; ``None`` where the outputs
        are not here yet."""
        for start in range(0, len(units), ANSWERS_MAX):
            answers = await self._answers(units[start : start + ANSWERS_MAX])
            new = [answer for answer in answers if told.get(answer.unit) != answer.digest]
            for some in _portions(new):
                for pair in await trio.to_thread.run_sync(_read_all, some):
                    yield pair


def _changed(seen: str, letters: str) -> list[int]:
    before = seen or LETTERS["open"] * len(letters)
    pairs = zip(before, letters, strict=True)
    return [unit for unit, (old, new) in enumerate(pairs) if old != new]


def _all(letters: str, wanted: str) -> list[int]:
    return [unit for unit, letter in enumerate(letters) if letter in wanted]


def _portions(answers: Sequence[Answer]) -> Iterator[list[Answer]]:
    """In order, so many at a time as may lie in memory together."""
    some: list[Answer] = []
    for answer in answers:
        if some and sum(one.length for one in some) + answer.length > READ_BYTES:
            yield some
            some = []
        some.append(answer)
    if some:
        yield some


def _read_all(answers: Sequence[Answer]) -> list[tuple[Answer, UnitResult | None]]:
    return [(answer, _read(answer)) for answer in answers]


def _read(answer: Answer) -> UnitResult | None:
    if answer.state == "failed":
        return UnitResult(answer.unit, "failed", reason=answer.reason, name=answer.name)
    if not answer.path:
        return None
    try:
        with Path(answer.path).open("rb") as file:
            file.seek(answer.offset)
            bundle = file.read(answer.length)
    except OSError:
        return None  # moved since it was located
    if hashlib.sha256(bundle).hexdigest() != answer.digest:
        return None
    if answer.key:
        lock = UnitCipher(bytes.fromhex(answer.key), bytes.fromhex(answer.salt), answer.unit)
        bundle = lock.open("output", bundle)
    outputs = arrays_from_bundle(bundle, len(bundle))
    return UnitResult(answer.unit, answer.state, outputs, name=answer.name)
