"""The client's side of a task's end: publish the rows without a settled result, until none is left.

Rows can be left because the task has expired during a long sleep or was closed by another copy of
the data folder, or because their volunteers were caught. The node publishes those from its stored
inputs. For long rows that were put off, and if those inputs are gone, the input is read again.
So it is if reused rows leave the table with too wide an error bound.
"""

import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from p2pfleet.core.errors import P2pfleetError, option
from p2pfleet.core.rules.terms import FIRST_PART_ANSWERS
from p2pfleet.evidence.row_text import counted
from p2pfleet.ports.control import Link
from p2pfleet.ports.replies.jobs import CLOSED, JOB, JobView, SubmitReply, with_retries
from p2pfleet.publishing.command.preparation import Preparation
from p2pfleet.publishing.node.parts.course import rows_if_sparse
from p2pfleet.publishing.node.reuse.usable import SPARSE, cause_text
from p2pfleet.publishing.node.submit.no_volunteer_timeout import done_units, is_over
from p2pfleet.tasks.builder import PreparedTask

CLOSED_MEANWHILE = "another copy of this data folder has collected the job; rows are missing here"
RENEWED = "the job has expired meanwhile; its unfinished rows are published again"


@dataclass(frozen=True)
class Completion:
    """Runs the ``task`` whose first part is the ``job``.

    Attributes:
        wait: Waits until the job has ended. Returns ``None`` if the user has left.
        published: Gets each further part.
    """

    link: Link
    task: Preparation
    job: str
    wait: Callable[[], Awaitable[JobView | None]]
    published: Callable[[PreparedTask, SubmitReply], None]
    note: Callable[[str], None]
    warn: Callable[[str], None]

    async def run(self) -> JobView | None:
        """Return the job's last state, or ``None`` if the user has left."""
        found = await self._wait_for_pass()
        while found is not None:
            view = await JOB.call(self.link, job=self.job)  # a key may have been caught at the end
            if not is_over(with_retries(view)):  # somebody else has resumed it
                found = await self.wait()
            elif self._lacks_published_rows(view):
                if await self._publish_stored(view):
                    found = await self.wait()
                elif await self._read_again(view):
                    found = await self._wait_for_pass()
                else:
                    return view
            elif await self._publish_long_rows(view) or await self._narrow_bound(view):
                found = await self._wait_for_pass()
            else:
                return view
        return None

    async def _wait_for_pass(self) -> JobView | None:
        return await self.task.alongside(self.link, self.job, self.wait, self.published)

    def _lacks_published_rows(self, view: JobView) -> bool:
        """Whether rows have expired or were withdrawn, and may be computed again. Says which."""
        whole = with_retries(view)
        if whole["state"] == CLOSED:
            self.note(CLOSED_MEANWHILE)
            return not _spent_limit(self.task, view)
        if whole["state"] == "expired" and done_units(whole) < whole["units"]:
            request = self.task.request
            is_limited = "expires_h" in view or request.limits.deadline or request.limits.budget
            is_cancelled = any(part["state"] == "cancelled" for part in view.get("parts", ()))
            if not (is_limited or is_cancelled):
                self.note(RENEWED)
                return True
        elif whole["state"] == "completed" and view.get("withdrawn"):
            rows = counted(view["withdrawn"], self.task.first.noun)
            why = f"the results of {rows} rest only on volunteers that were caught giving wrong "
            why += "results"
            if not (limit := _spent_limit(self.task, view)):
                self.note(f"{why}; computing them again")
                return True
            self.note(f"{why}; they are not computed again, because of {option(limit)}")
        return False

    async def _publish_stored(self, before: JobView) -> bool:
        """Let the node publish the missing rows, and return whether it has."""
        try:
            await self.link.call("job_resume", job=self.job)
        except P2pfleetError as error:
            self.note(f"they cannot be published from the stored inputs. {error.message}")
            return False
        after = await JOB.call(self.link, job=self.job)
        return len(after.get("parts", ())) > len(before.get("parts", ()))

    async def _read_again(self, view: JobView) -> bool:
        """Begin a further pass over the input, and return whether that was possible."""
        if not await self.task.can_read_again():
            self.note("they stay without a result, because the input cannot be read again")
            return False
        self.note("reading the input again for them")
        await self.task.read_again(self.link, self.job, view.get("reused", 0))
        return True

    async def _narrow_bound(self, view: JobView) -> bool:
        """Begin a pass without the reused rows that widen the bound; return whether there is one.

        Only now is the size of the table known.
        """
        task = self.task
        if task.table_rows or not task.request.has_usual_bound:
            return False
        task.table_rows = rows_if_sparse(view)
        if not task.table_rows or _spent_limit(task, view) or not await task.can_read_again():
            return False
        self.note(f"some reused rows are computed again: {cause_text(SPARSE)}")
        own = task.table_rows - view["reused"]
        await task.read_again(self.link, self.job, view["reused"], own=own)
        return True

    async def _publish_long_rows(self, view: JobView) -> bool:
        """Begin the next pass for rows that were left for last, and return whether there is one."""
        task = self.task
        if with_retries(view)["state"] != "completed" or view.get("withdrawn"):
            return False
        if not task.long_rows.waiting:
            return False
        left = f"no result for {counted(task.long_rows.waiting, 'long row')}"
        if not await task.can_read_again():
            self.warn(f"{left}, because the input has changed. Run the task again.")
            return False
        waiting, count = task.long_rows.found, task.long_rows.next_pass()
        longest = sorted(waiting)[count - 1]
        self.note(f"going on with {counted(count, 'long row')} of up to {longest:,} tokens")
        try:
            reply = await task.read_again(
                self.link, self.job, view.get("reused", 0), count <= FIRST_PART_ANSWERS
            )
        except P2pfleetError as error:
            task.submitted, task.long_rows.found = True, waiting  # the last pass still stands
            self.warn(f"{left}. {error.message} {error.advice}")
            return False
        self.published(task.first, reply)
        return True


def _spent_limit(task: Preparation, view: JobView) -> str:
    """Name the user's limit that allows no further job, or else give the task the time left."""
    if task.request.limits.budget is not None:
        return "budget"
    if task.request.limits.deadline is not None and view["deadline_ms"] is not None:
        if (left_s := int(view["deadline_ms"] / 1000 - time.time())) < 1:
            return "deadline"
        task.request = task.request.changed(deadline=f"{left_s}s")
    return ""
