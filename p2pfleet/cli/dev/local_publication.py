"""Publish a job on a local test network and collect its results, over a client link."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from p2pfleet.cli.jobs.session import with_running_node
from p2pfleet.cli.jobs.waiting import poll, wait_for_job
from p2pfleet.cli.output import Output
from p2pfleet.config.node_file import load_config
from p2pfleet.local.cluster import LocalNetwork
from p2pfleet.node.data_dir import DataDir
from p2pfleet.node.logs import log_to_file
from p2pfleet.ports.control import Link
from p2pfleet.ports.replies.jobs import JOB, SUBMIT, JobView
from p2pfleet.ports.replies.peers import PEERS, REPUTATION, RecordView
from p2pfleet.system.sessions import is_alive

if TYPE_CHECKING:
    from p2pfleet.publishing.records.request import SubmitRequest

CONNECT_TIMEOUT_S = 20.0
VOLUNTEER_TIMEOUT_S = 60.0


class Published(msgspec.Struct, frozen=True):
    """The job's last state and the publisher's reputation records. ``late``: it timed out."""

    job: JobView
    records: list[RecordView]
    late: bool

    def record(self, peer: str, score: float) -> RecordView:
        """Return the publisher's record of ``peer``, or else an empty one with this ``score``."""
        empty = RecordView(
            peer=peer, agreed=0, contradicted=0, score=score, vote=True, checks={}, fault=None
        )
        return next((one for one in self.records if one["peer"] == peer), empty)


def publish_here(
    output: Output,
    network: LocalNetwork,
    data_dir: Path,
    results: Path,
    request: SubmitRequest,
    *,
    until: Callable[[], float],
    advice: str,
    watch: Callable[[Link, str], Awaitable[None]] | None = None,
) -> Published:
    """Publish from the node in ``data_dir``, wait, and write the results to ``results``.

    If no node runs there, one is embedded in this process.
    ``until`` returns the deadline on the monotonic clock; it is called before and after publishing.
    ``advice`` is shown if no volunteer joins. ``watch`` is that of :func:`wait_for_job`.
    Raises :class:`KeyboardInterrupt` on a signal.
    """
    import trio

    from p2pfleet.api.link import node_is_running, open_embedded
    from p2pfleet.local.embedded import supervise

    async def body(link: Link) -> Published:
        await wait_for_volunteers(link, network, until() - time.monotonic())
        job = await submit(link, output, request)
        with trio.move_on_after(max(0.0, until() - time.monotonic())) as waiting:
            await wait_for_job(link, job, output, VOLUNTEER_TIMEOUT_S, advice, watch=watch)
        return await collect(link, job, results, waiting.cancelled_caught)

    if node_is_running(DataDir(data_dir, None)):
        return with_running_node(data_dir, body)
    log_to_file(data_dir / "node.log", "debug" if output.debug else "info")
    config = load_config(
        None, data_dir=data_dir, listen=("/ip4/127.0.0.1/tcp/0",), roles=("publisher",)
    )
    ended = supervise(open_embedded(config), body, stop_note=lambda: output.note("stopping"))
    if ended.result is None:
        raise KeyboardInterrupt
    return ended.result


async def wait_for_volunteers(
    link: Link, network: LocalNetwork, timeout_s: float = CONNECT_TIMEOUT_S
) -> None:
    """Wait until each running volunteer has greeted the publisher: a short job would miss them."""
    import trio

    running = (node for node in network.nodes if node.process and is_alive(node.process))
    wanted = {node.peer for node in running if node.computes}
    with trio.move_on_after(max(0.0, min(CONNECT_TIMEOUT_S, timeout_s))):
        await poll(link, lambda peers: wanted <= {p["peer"] for p in peers if p["software"]}, PEERS)


async def submit(link: Link, output: Output, request: SubmitRequest) -> str:
    """Publish ``request`` and return the job's id."""
    answer = await SUBMIT.call(link, **request.params())
    for text in answer["warnings"]:
        output.note(f"warning: {text}")
    output.note(f"published job {answer['job'][:12]}")
    return answer["job"]


async def collect(link: Link, job: str, results: Path, late: bool) -> Published:
    """Write the job's results to ``results``."""
    view = await JOB.call(link, job=job)
    await link.call("results", job=job, output=str(results))
    return Published(view, await REPUTATION.call(link), late)
