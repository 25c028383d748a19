"""A job as its user sees it: its parts and their retries, with one numbering of the items."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import msgspec

from p2pfleet.core.model.ids import JobId
from p2pfleet.ports.replies.jobs import JobView
from p2pfleet.publishing.records.job_note import SUBMITTED, JobNote, note_path
from p2pfleet.tables.inputs.unit_names import UnitNames


class ExpectedRows(NamedTuple):
    """How many ``rows`` a task will have. Unless that is ``exact``, it is extrapolated."""

    rows: int
    exact: bool


class Member(NamedTuple):
    """A published ``job``, in hexadecimal, and the group's number for each of its ``items``."""

    job: str
    items: Sequence[int]

    @property
    def id(self) -> JobId:
        """The id of its job."""
        return JobId(bytes.fromhex(self.job))

    @property
    def at(self) -> slice | list[int]:
        """Selects its items from an array of the group's."""
        items = self.items
        return slice(items.start, items.stop) if isinstance(items, range) else list(items)


@dataclass(frozen=True, slots=True)
class JobGroup:
    """The published jobs that make one set of results.

    Attributes:
        parts: Consecutive ranges of the items. An ordinary job has one part.
        retries: Each repeats all items that had no result before it.
    """

    parts: tuple[Member, ...]
    retries: tuple[Member, ...] = ()

    @classmethod
    def of(cls, sizes: Iterable[tuple[str, int]]) -> JobGroup:
        """Return the group of these parts, each given as its job and its number of items."""
        parts, start = [], 0
        for job, items in sizes:
            parts.append(Member(job, range(start, start + items)))
            start += items
        return cls(tuple(parts))

    @classmethod
    def read(cls, data_dir: Path, view: JobView) -> JobGroup:
        """Return the group of the job that ``view`` describes, from its publisher's notes."""
        sizes = [(part["job"], part["units"]) for part in view.get("parts", ())]
        group = cls.of(sizes or [(view["id"], view["units"])])
        return cls(group.parts, read_retries(data_dir / SUBMITTED, view["id"]))

    def retried(self, job: str, items: Sequence[int], of_parts: bool = False) -> JobGroup:
        """Add a retry of these ``items`` of the last retry, or else ``of_parts``."""
        if self.retries and not of_parts:
            items = [self.retries[-1].items[item] for item in items]
        return JobGroup(self.parts, (*self.retries, Member(job, items)))

    @property
    def members(self) -> tuple[Member, ...]:
        """The parts, then the retries. A later member's outcome replaces an earlier one's."""
        return self.parts + self.retries

    def locate(self, item: int) -> tuple[Member, int]:
        """Return the part that has ``item``, or else the last one, and the item's number there."""
        for part in self.parts[:-1]:
            if item < len(part.items):
                return part, item
            item -= len(part.items)
        return self.parts[-1], item

    def latest(self, item: int) -> tuple[Member, int]:
        """Like :meth:`locate`, but prefer the last retry that has ``item``."""
        for retry in reversed(self.retries):
            if item in retry.items:
                return retry, retry.items.index(item)
        return self.locate(item)


def read_retries(notes: Path, job: str) -> tuple[Member, ...]:
    """Follow the chain of a job's retries through its publisher's ``notes``."""
    group, note, last = JobGroup(()), JobNote.read(notes, job), job
    while (retry := note.retry) is not None:
        note = JobNote.read(notes, retry)
        if (of := note.retry_of) is None or of.job not in (job, last):
            break  # it was removed, or repeats items of a job before this one
        group, last = group.retried(retry, of.items, of.job == job), retry
    return group.retries


def first_job(data_dir: Path, job: str) -> str:
    """Follow a chain of retries back to the earliest job that is still stored."""
    notes = data_dir / SUBMITTED
    while (earlier := JobNote.read(notes, job).retry_of) and note_path(notes, earlier.job).exists():
        job = earlier.job
    return job


def unit_names(data_dir: Path, job: str) -> UnitNames:
    """Return the names of one published job's items; none if they are not known."""
    try:
        return UnitNames.of(msgspec.json.decode(JobNote.read(data_dir / SUBMITTED, job).unit_names))
    except ValueError, msgspec.MsgspecError:
        return UnitNames()
