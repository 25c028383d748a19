"""Continue a task that has expired while its client was waiting, as after a long sleep."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.jobs.request import SubmitRequest
from p2pfleet.ports.control import Link
from p2pfleet.ports.replies.jobs import JOB, RETRY, JobView, latest_job, with_retries
from p2pfleet.publisher.submit.no_volunteer_timeout import done_units

RENEWED: Final = "the job has expired meanwhile; its unfinished rows are published again"


async def outlast_expiry(
    link: Link,
    request: SubmitRequest,
    wait: Callable[[], Awaitable[JobView]],
    note: Callable[[str], None],
) -> JobView:
    """Call ``wait`` until the task and its retries have ended other than by expiry.

    A task whose user has limited its time or its work is not continued.

    Raises:
        P2pfleetError: The unfinished rows cannot be published again.
    """
    limited = (request.expires_h, request.deadline, request.budget) != (None, None, None)
    while True:
        view = await wait()
        whole = with_retries(view)
        states = {whole["state"], *(part["state"] for part in view.get("parts", ()))}
        expired = whole["state"] == "expired" and "cancelled" not in states
        if limited or not expired or done_units(whole) >= whole["units"]:
            return view
        note(RENEWED)
        changes = {"expires_h": None, "own_cores": request.own_cores}
        try:
            await RETRY.call(link, job=view["id"], changes=changes)
        except P2pfleetError:
            if latest_job(await JOB.call(link, job=view["id"])) == latest_job(view):
                raise  # otherwise another client that waits for the task was first
