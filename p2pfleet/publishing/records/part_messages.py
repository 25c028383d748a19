"""Describe a task's parts to the node, and build and parse their names."""

import re
from typing import Annotated

import msgspec

from p2pfleet.core.rules.terms import PART_LABEL
from p2pfleet.ports.control import ControlMethod
from p2pfleet.ports.replies.jobs import SubmitReply
from p2pfleet.publishing.records.group import ExpectedRows
from p2pfleet.publishing.records.job_note import JobText
from p2pfleet.publishing.records.task_record import Origin
from p2pfleet.publishing.records.term_groups import MAX_NAME_CHARS
from p2pfleet.publishing.records.usage import Found

SUBMIT_PART = ControlMethod[SubmitReply]("submit_part")
FIND_ROWS = ControlMethod[list[Found | str]]("find_rows")
STORE_ROWS = ControlMethod[str]("store_rows")


class PartInfo(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """What a client says about the segment of its input that it submits.

    Attributes:
        number: Its position, from 0.
        last: No rows follow.
        rows: The rows of this segment and of those before it.
        preparer: A folder that the client keeps locked while it publishes and awaits the task.
        task: The task's id, in hexadecimal; empty for the first segment.
        expected: The rows of the whole task, if the size of its input is known.
        keys: The file with the keys of the rows that are to be computed.
        sources: What the row index refers to: each a job, or the job of a segment with that number.
        repeats: As in ``Usage``, for the rows so far.
        reused: How many of the rows so far had a settled result.
        postponed: The long rows that are left for a further pass.
        input: The name of the input, for display.
        collect: Collect the tasks that this one replaces before they end.
        again: It belongs to a further pass of the same run.
    """

    number: Annotated[int, msgspec.Meta(ge=0)]
    last: bool
    rows: int
    preparer: str
    task: str = ""
    expected: ExpectedRows | None = None
    origin: Origin = Origin()
    keys: str = ""
    sources: tuple[JobText | int, ...] = ()
    repeats: tuple[tuple[int, int], ...] = ()
    reused: int = 0
    postponed: int = 0
    input: str = ""
    collect: bool = True
    again: bool = False


def part_name(task: str, number: int) -> str:
    """Return the name of a task's part ``number``, from 1."""
    label = f"{PART_LABEL}{number})"
    return task[: MAX_NAME_CHARS - len(label)] + label


def split_part_name(name: str) -> tuple[str, int]:
    """Undo :func:`part_name`. The number is 0 if ``name`` is not that of a part."""
    found = re.fullmatch(r"(.*) \(part ([0-9]{1,6})\)", name)
    return (found[1], int(found[2])) if found else (name, 0)
