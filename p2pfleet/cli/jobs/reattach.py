"""Bring an embedded publisher up to date with the network, as far as a command needs it.

The data folder may hold nothing but the identity. The jobs are then found through the publisher's
signed job record and the volunteers that store them. With a running node nothing here waits.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING

from p2pfleet.cli.jobs.session import embedded_node, is_embedded
from p2pfleet.cli.jobs.waiting import poll
from p2pfleet.cli.output import Output
from p2pfleet.cli.progress import JobProgress
from p2pfleet.core.errors import ExitCode, P2pfleetError, suggest
from p2pfleet.ports.control import Link
from p2pfleet.ports.replies.jobs import JOB, JOBS, JobView, with_retries
from p2pfleet.ports.replies.peers import PEERS, PeerView
from p2pfleet.publishing.node.submit.no_volunteer_timeout import is_over
from p2pfleet.publishing.records.earlier_keys import archived_job

if TYPE_CHECKING:
    from p2pfleet.node.app import RunningNode

FIND_S = 45.0
"""Seconds to look for jobs that the data folder does not have."""
CONNECT_S = 5.0
"""Seconds to wait for a first peer when the data folder has an answer, if an older one."""
QUIET_S = 20.0
AUDITING_S = 3600.0
"""The longest wait for audits, which may change no count until a whole lot has passed."""
LIST_S = 15.0
SETTLE_S = 3.0
AGAIN_S = 5.0
STALE = "no other node answered: this is the state stored in the data folder"


async def known_jobs(link: Link, output: Output, refresh: bool) -> list[JobView]:
    """Return a running node's jobs, or an embedded publisher's own.

    The network is asked only with ``refresh``, or if the data folder has no jobs or active ones.
    """
    if (node := embedded_node(link)) is None:
        return await JOBS.call(link)
    stored, missing = node.job_service.own_jobs()
    if refresh or missing or not stored or not all(map(is_over, stored)):
        output.note("no node is running here: asking the network for the jobs of this identity")
        if not await _recall(link, node, FIND_S if refresh or not stored else CONNECT_S, LIST_S):
            output.note(STALE)
    return [job for job in await JOBS.call(link) if job["own"]]


async def find_job(link: Link, output: Output, job_id: str) -> JobView:
    """Return the state of a job. An embedded publisher asks the network for one that it lacks."""
    if node := embedded_node(link):
        with suppress(P2pfleetError):
            return await JOB.call(link, job=job_id)
        jobs = node.job_service

        def known() -> bool:
            return any(job["id"].startswith(job_id) for job in jobs.views())

        # Otherwise the id is ambiguous or an earlier key's, and the node's error says so.
        if not known() and not archived_job(jobs.config.data_dir, job_id):
            output.note(f"the job {job_id[:12]} is not in the data folder: asking the network")
            connect_s = CONNECT_S if jobs.own_jobs()[0] else FIND_S
            if not await _recall(link, node, connect_s, FIND_S, known) and not known():
                raise P2pfleetError(
                    f"The job {job_id[:12]} is not known here, and no other node answered.",
                    suggest(
                        "Check its id ('{}'), the network file and its bootstrap addresses, then "
                        "try again.",
                        "job list",
                    ),
                    ExitCode.NO_PEERS,
                )
    return await JOB.call(link, job=job_id)


async def current_job(link: Link, output: Output, job_id: str) -> JobView:
    """Return the state of a job, after a few seconds on the network if it may be out of date."""
    import trio

    found = await find_job(link, output, job_id)
    if is_over(found) or not is_embedded(link):
        return found
    if not await connected(link, CONNECT_S):
        output.note(STALE)
        return found
    with trio.move_on_after(SETTLE_S):
        await poll(link, is_over, JOB, job=found["id"])
    return await JOB.call(link, job=found["id"])


async def collectable_job(link: Link, output: Output, job_id: str) -> str:
    """Return a job's full id, once an embedded publisher has collected what volunteers store."""
    found = await find_job(link, output, job_id)
    if is_embedded(link) and not is_over(with_retries(found)):
        await _catch_up(link, found.get("retries", [found["id"]])[-1], output)
    return found["id"]


async def connected(link: Link, timeout_s: float) -> bool:
    """Wait up to ``timeout_s`` for a peer's greeting, and return whether one came."""
    import trio

    with trio.move_on_after(timeout_s):
        await poll(link, lambda peers: any(peer["software"] for peer in peers), PEERS)
        return True
    return False


async def _recall(
    link: Link,
    node: RunningNode,
    connect_s: float,
    search_s: float,
    enough: Callable[[], bool] = lambda: False,
) -> bool:
    """Ask the network for this identity's jobs; return whether a peer answered in ``connect_s``.

    The search ends when ``enough`` says so, soon after all recorded jobs are known, or ``search_s``
    after the first peer.
    """
    import trio

    began = time.monotonic()
    met: float | None = None

    def done(peers: list[PeerView]) -> bool:
        nonlocal met
        now = time.monotonic()
        if met is None and peers:
            met = now
        if enough():
            return True
        if met is None:
            return now - began >= connect_s
        found, missing = node.job_service.own_jobs()
        return now - met >= (SETTLE_S if found and not missing else search_s)

    async def ask() -> None:
        while True:
            await link.call("recall")
            await trio.sleep(AGAIN_S)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(ask)
        await poll(link, done, PEERS)
        nursery.cancel_scope.cancel()
    return met is not None


async def _catch_up(link: Link, job: str, output: Output) -> None:
    """Wait until the job ends, or nothing has changed or been audited for ``QUIET_S``."""
    last: tuple[int, ...] = ()
    since = audited = time.monotonic()

    def done(state: JobView) -> bool:
        nonlocal last, since, audited
        progress.update(state)
        seen = state["certified"], state["settled"], state["failed"], state["votes"]
        if seen != last:
            last, since = seen, time.monotonic()
        if state["auditing"]:
            audited = time.monotonic()
        now = time.monotonic()
        if state.get("collecting") or state.get("paused"):  # nobody works, so no quiet is awaited
            return not state.get("collecting")
        return is_over(state) or now - max(since, audited) >= QUIET_S or now - since >= AUDITING_S

    with JobProgress(output) as progress:
        await poll(link, done, JOB, job=job)
