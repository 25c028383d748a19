"""What a client says about a part, and the node's durable record of a task's parts."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Final

import msgspec

from p2pfleet.core.model.ids import JobId
from p2pfleet.durable_file import os_errors_explained, replace_file
from p2pfleet.jobs.group import ExpectedRows
from p2pfleet.jobs.submit.request import MAX_NAME_CHARS
from p2pfleet.ports.control import ControlMethod
from p2pfleet.runtime.replies.jobs import SubmitReply
from p2pfleet.system.files import locked

SUBMIT_PART = ControlMethod[SubmitReply]("submit_part")
_SUFFIX: Final = ".parts"


class PartInfo(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What a client says about the part that it submits.

    Attributes:
        number: Its position, from 0.
        last: No rows follow.
        rows: The rows of this part and of those before it.
        source: Tells inputs apart that begin with the same rows.
        preparer: A folder that the client keeps locked while it publishes and awaits the task.
        task: The id of the first part, in hexadecimal; empty for that part itself.
        expected: The rows of the whole task, if the size of its input is known.
    """

    number: Annotated[int, msgspec.Meta(ge=0)]
    last: bool
    rows: int
    source: str
    preparer: str
    task: str = ""
    expected: ExpectedRows | None = None


class Part(msgspec.Struct, frozen=True):
    """A published part: its job in hexadecimal, its ``items``, and the ``rows`` up to its end."""

    job: str
    items: int
    rows: int


class Record(msgspec.Struct, frozen=True):
    """The parts of one task.

    Attributes:
        name: The task's name, without the number of a part.
        source: As in :class:`PartInfo`, like ``preparer`` and ``expected``.
        preparing: That client has not submitted the last part.
        prepared: The parts have all rows of the input.
        cancelled: The user has cancelled it.
        closed: Its results were fetched, or it was retried: the same command starts a new task.
    """

    name: str
    source: str
    parts: tuple[Part, ...] = ()
    preparer: str = ""
    preparing: bool = False
    prepared: bool = False
    cancelled: bool = False
    closed: bool = False
    expected: ExpectedRows | None = None

    @property
    def jobs(self) -> list[JobId]:
        """The ids of the parts."""
        return [JobId(bytes.fromhex(part.job)) for part in self.parts]

    def is_held(self) -> bool:
        """Whether its client is still there. No other may then replace any of the parts."""
        if not self.preparer:
            return False
        try:
            with locked(Path(self.preparer), wait=False):
                return False
        except OSError as error:
            return isinstance(error, BlockingIOError)

    def save(self, notes: Path) -> None:
        """Write it durably among the publisher's ``notes``."""
        replace_file(notes / f"{self.parts[0].job}{_SUFFIX}", msgspec.json.encode(self))

    def delete(self, notes: Path) -> None:
        """Undo :meth:`save`."""
        with os_errors_explained(notes):
            (notes / f"{self.parts[0].job}{_SUFFIX}").unlink(missing_ok=True)


def part_name(task: str, number: int) -> str:
    """Return the name of a task's part ``number``, from 1."""
    label = f" (part {number})"
    return task[: MAX_NAME_CHARS - len(label)] + label


def split_part_name(name: str) -> tuple[str, int]:
    """Undo :func:`part_name`. The number is 0 if ``name`` is not that of a part."""
    found = re.fullmatch(r"(.*) \(part ([0-9]{1,6})\)", name)
    return (found[1], int(found[2])) if found else (name, 0)


def stored_records(notes: Path) -> Iterator[Record]:
    """Yield the records among the publisher's ``notes``.

    A damaged one becomes a task of which only the first part was prepared, never a complete job.
    """
    for path in sorted(notes.glob(f"{'[0-9a-f]' * 64}{_SUFFIX}")):
        try:
            yield msgspec.json.decode(path.read_bytes(), type=Record)
        except (OSError, msgspec.MsgspecError):
            yield Record("", "", (Part(path.stem, 0, 0),), closed=True)
