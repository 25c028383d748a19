"""List a publisher's jobs and collect their results, starting a temporary node if none runs.

The data folder may hold nothing but the identity. The jobs are then found through the publisher's
signed job record and the volunteers that store them.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pfleet.cli.jobs.session import with_embedded_node, with_running_node
from p2pfleet.cli.jobs.waiting import poll
from p2pfleet.cli.node.control import client_of
from p2pfleet.cli.output import Output
from p2pfleet.cli.progress import JobProgress
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.jobs.results.folder import check_results_folder
from p2pfleet.jobs.submit.no_volunteer_timeout import is_over
from p2pfleet.node.data_dir import DataDir, remembered_network

if TYPE_CHECKING:
    from p2pfleet.api.link import EmbeddedLink, Link

FIND_S = 45.0
QUIET_S = 20.0
LIST_S = 15.0
SETTLE_S = 3.0
AGAIN_S = 5.0
_LOG = "results.log"
_ADVICE = "The data folder keeps what was collected. Run the command again for the rest."


def can_recall(place: DataDir) -> bool:
    """Return whether the data folder has an identity and a known network."""
    folder = place.folder
    known = place.network is not None or remembered_network(folder) is not None
    return known and (folder / "identity.key").exists()


def known_jobs(place: DataDir, output: Output) -> list[dict[str, Any]]:
    """Return the running node's jobs, or else this identity's jobs as found on the network."""
    client = client_of(place)
    if client.alive() or not can_recall(place):
        return list(client.call("jobs"))

    async def body(link: EmbeddedLink) -> list[dict[str, Any]]:
        output.note("no node is running here: asking the network for the jobs of this identity")
        began = time.monotonic()
        met: float | None = None

        def done(peers: list[Any]) -> bool:
            nonlocal met
            found, missing = link.node.own_jobs()
            now = time.monotonic()
            if met is None and peers:
                met = now
            enough = SETTLE_S if found and not missing else LIST_S
            return (met is not None and now - met >= enough) or now - began >= FIND_S

        async with _recalling(link):
            await poll(link, done, "peers")
        return link.node.own_jobs()[0]

    return with_embedded_node(output, place, body, _ADVICE, _LOG)


def collect_results(
    place: DataDir, output: Output, job_id: str, folder: Path, *, outputs: bool = True
) -> tuple[dict[str, Any], Path, list[dict[str, Any]]]:
    """Write a job's results to ``folder``; return its state, the path, and its retries in order."""
    from p2pfleet.jobs.results.writer import RETRY

    embedded = not client_of(place).alive() and can_recall(place)

    async def body(link: Link) -> tuple[dict[str, Any], Path, list[dict[str, Any]]]:
        if embedded:
            await _find(link, job_id)
        job = (await link.call("job", job=job_id))["id"]
        path = check_results_folder(folder, job)
        if embedded:
            await _catch_up(link, job, output)
        report = await link.call("results", job=job, output=str(path), outputs=outputs)
        retries = []
        while report := report.get(RETRY):
            retries.append(report["job"])
        return await link.call("job", job=job), path, retries

    if embedded:
        return with_embedded_node(output, place, body, _ADVICE, _LOG)
    return with_running_node(place.folder, body)


@asynccontextmanager
async def _recalling(link: Link) -> AsyncIterator[None]:
    """Keep asking the network for this identity's jobs while the block runs."""
    import trio

    async def ask() -> None:
        while True:
            await link.call("recall")
            await trio.sleep(AGAIN_S)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(ask)
        yield
        nursery.cancel_scope.cancel()


async def _find(link: Link, job_id: str) -> None:
    """Wait up to ``FIND_S`` for the node to learn of the job. Raises if it has no peers by then."""
    until = time.monotonic() + FIND_S

    def known(jobs: list[dict[str, Any]]) -> bool:
        return any(job["id"].startswith(job_id) and job["own"] for job in jobs)

    async with _recalling(link):
        jobs = await poll(link, lambda jobs: known(jobs) or time.monotonic() >= until, "jobs")
    if not known(jobs) and not await link.call("peers"):
        raise P2pfleetError(
            "No other node answered.",
            "Check the network file and its bootstrap addresses, then try again.",
            ExitCode.NO_PEERS,
        )


async def _catch_up(link: Link, job: str, output: Output) -> None:
    """Wait until the job ends, or nothing has changed for ``QUIET_S``."""
    last: tuple[int, ...] = ()
    since = time.monotonic()

    def done(state: Mapping[str, Any]) -> bool:
        nonlocal last, since
        progress.update(state)
        seen = tuple(state[key] for key in ("certified", "settled", "failed", "votes"))
        if seen != last:
            last, since = seen, time.monotonic()
        return is_over(state) or time.monotonic() - since >= QUIET_S

    with JobProgress(output) as progress:
        await poll(link, done, "job", job=job)
