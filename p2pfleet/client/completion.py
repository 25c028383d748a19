"""The client's side of a task's end: compute void rows again, and then the long ones."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from typing import Final

from msgspec.structs import replace

from p2pfleet.client.preparation import Preparation
from p2pfleet.core.errors import P2pfleetError, option
from p2pfleet.core.rules.terms import FIRST_PART_ANSWERS
from p2pfleet.evidence.row_text import counted
from p2pfleet.ports.control import Link
from p2pfleet.ports.replies.jobs import JOB, RETRY, JobView, SubmitReply, latest_job, with_retries
from p2pfleet.tasks.builder import PreparedTask

_OWN_TERMS: Final = (
    "quorum", "confidence", "assume_faulty", "replicas_max", "weighted", "audit", "max_wrong",
    "ringers", "strict", "model_class", "batch", "own_cores", "volunteers", "key_delegate",
    "deadline", "priority",
)  # fmt: skip
"""A retry would take these from the job of its rows, which may be another task's."""


async def complete(
    link: Link,
    task: Preparation,
    job: str,
    wait: Callable[[], Awaitable[JobView | None]],
    published: Callable[[PreparedTask, SubmitReply], None],
    note: Callable[[str], None],
    warn: Callable[[str], None],
) -> JobView | None:
    """Like :meth:`Preparation.alongside`, and then repeat the void rows and add the long ones.

    Void rows are retried from their stored inputs, or else the user's input is read again. If
    neither is possible, they stay without a result. ``wait`` returns ``None`` if the user has left.
    """
    found = await task.alongside(link, job, wait, published)
    while found is not None:
        view = await JOB.call(link, job=job)  # a key may have been caught as the job ended
        if with_retries(view)["state"] != "completed":
            return view
        if not view.get("withdrawn"):
            if (reply := await _publish_long_rows(link, task, view, note, warn)) is None:
                return view
            published(task.first, reply)
            found = await task.alongside(link, job, wait, published)
            continue
        rows = counted(view["withdrawn"], task.first.noun)
        why = f"the results of {rows} rest only on volunteers that were caught giving wrong results"
        if limit := _spent_limit(task, view):
            note(f"{why}; they are not computed again, because of {option(limit)}")
            return view
        note(f"{why}; computing them again")
        changes = {name: getattr(task.request, name) for name in _OWN_TERMS}
        try:
            await RETRY.call(link, job=job, changes=changes)
        except P2pfleetError as error:
            if latest_job(await JOB.call(link, job=job)) == latest_job(view):
                if not await task.can_read_again():
                    note(f"they stay without a result. {error.message}")
                    return view
                note("reading the input again for them")
                await task.read_again(link, view.get("reused", 0))
                found = await task.alongside(link, job, wait, published)
                continue
        found = await wait()
    return None


async def _publish_long_rows(
    link: Link,
    task: Preparation,
    view: JobView,
    note: Callable[[str], None],
    warn: Callable[[str], None],
) -> SubmitReply | None:
    """Begin the next pass for rows that were left for last; ``None`` if there is none."""
    if not task.long_rows.waiting:
        return None
    left = f"no result for {counted(task.long_rows.waiting, 'long prompt')}"
    if not await task.can_read_again():
        warn(f"{left}, because the input has changed. Run the task again.")
        return None
    waiting, count = task.long_rows.found, task.long_rows.next_pass()
    longest = sorted(waiting)[count - 1]
    note(f"going on with {counted(count, 'long prompt')} of up to {longest:,} tokens")
    try:
        return await task.read_again(link, view.get("reused", 0), count <= FIRST_PART_ANSWERS)
    except P2pfleetError as error:
        task.submitted, task.long_rows.found = True, waiting  # the last pass still stands
        warn(f"{left}. {error.message} {error.advice}")
        return None


def _spent_limit(task: Preparation, view: JobView) -> str:
    """Name the user's limit that allows no further job, or else give the task the time left."""
    if task.request.budget is not None:
        return "budget"
    if task.request.deadline is not None and view["deadline_ms"] is not None:
        if (left_s := int(view["deadline_ms"] / 1000 - time.time())) < 1:
            return "deadline"
        task.request = replace(task.request, deadline=f"{left_s}s")
    return ""
