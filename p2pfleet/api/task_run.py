"""Run a task from its first part to its last result, for the commands and for Python."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Protocol

from p2pfleet.api.so_far import tell_so_far
from p2pfleet.core.model.notes import Note
from p2pfleet.evidence.row_text import missed_bound, spoiled_lines
from p2pfleet.ports.control import Link
from p2pfleet.ports.replies.jobs import JobView, SubmitReply, with_retries
from p2pfleet.publishing.command.completion import Completion
from p2pfleet.publishing.command.preparation import Preparation
from p2pfleet.publishing.command.token_rate import TokenRate
from p2pfleet.system.nurseries import background

Rate = Callable[[], Awaitable[str]]
Wait = Callable[[], Awaitable[JobView]]


class FrontEnd(Protocol):
    """How a command or a Python call talks to its user."""

    def tell(self, warnings: Iterable[str], notes: Iterable[Note]) -> None:
        """Pass on findings."""

    def hint(self, text: str) -> None:
        """Show a line that matters only while the task runs."""

    async def ended(self, link: Link, rate: Rate | None) -> JobView:
        """Show progress, with the ``rate`` of tokens, until the job and its retries have ended."""

    async def attend(self, link: Link, wait: Wait) -> JobView | None:
        """Return the result of ``wait``, or ``None`` if the user leaves the job to volunteers."""


async def run_task(
    link: Link, task: Preparation, first: SubmitReply, data_dir: Path, user: FrontEnd
) -> JobView | None:
    """Publish the other parts of the job ``first``, and again what expires or is withdrawn.

    Returns:
        The job's last state, or ``None`` if the user has left.

    Raises:
        P2pfleetError: A later part has a fault, or no volunteer joined in time.
    """
    job = first["job"]
    rate = TokenRate(link, job, first["resumed"]).text if task.first.decoding else None
    wait = partial(user.ended, link, rate)
    async with background() as nursery:
        nursery.start_soon(tell_so_far, link, data_dir, job, task.earlier.output, user.hint)
        found = await Completion(
            link, task, job, partial(user.attend, link, wait),
            lambda _, reply: user.tell(reply["warnings"], reply["notes"]),
            lambda text: user.tell((), [Note(text)]), lambda text: user.tell([text], ()),
        ).run()  # fmt: skip
    if found is not None:
        missed = missed_bound(with_retries(found), task.request.checking.max_wrong)
        user.tell(missed + spoiled_lines(found), ())
    return found
