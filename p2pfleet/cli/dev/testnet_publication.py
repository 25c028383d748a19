"""Publish from a separate node process, so that a scenario can inject faults into the publisher."""

from __future__ import annotations

import random
import string
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from p2pfleet.cli.dev.local_publication import Published, collect, submit, wait_for_volunteers
from p2pfleet.cli.jobs.custody import CUSTODY_TIMEOUT_S, CustodyWait
from p2pfleet.cli.jobs.session import with_running_node
from p2pfleet.cli.jobs.waiting import poll
from p2pfleet.cli.progress import JobProgress
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.ids import parse_job
from p2pfleet.local.cluster import LocalNetwork
from p2pfleet.ports.control import Link
from p2pfleet.ports.replies.jobs import JOB, JobView
from p2pfleet.publishing.node.submit.no_volunteer_timeout import is_over
from p2pfleet.sandbox.inside.admission.protobuf import varint
from p2pfleet.testnet.scenarios.fault_schedule import FaultSchedule
from p2pfleet.testnet.scenarios.scenario import NetworkScenario

if TYPE_CHECKING:
    from p2pfleet.cli.output import Output
    from p2pfleet.publishing.records.request import SubmitRequest

_POLL_S = 0.2
_COLLECT_S = 60.0
_DOC_STRING = 6  # the field of ModelProto in onnx.proto


def publish_there(
    output: Output,
    network: LocalNetwork,
    publisher: int,
    stage: FaultSchedule,
    request: SubmitRequest,
    results: Path,
    plan: NetworkScenario,
    published: Callable[[], None],
) -> Published:
    """Publish from node number ``publisher``, run the fault schedule, and collect the results.

    ``published`` is called just before the job is submitted. Waits until the job and the schedule
    have ended, or for the plan's ``within_s``. A publisher that goes away first waits until
    volunteers store the job, as with ``submit --detach``. Raises :class:`P2pfleetError` if they do
    not, or if the publisher stays down.
    """

    async def start(link: Link) -> tuple[JobView, float]:
        await wait_for_volunteers(link, network)
        published()
        job = await submit(link, output, request)
        begin = time.monotonic()
        if plan.publisher.away:
            custody = CustodyWait(output, CUSTODY_TIMEOUT_S, "set away = false in the scenario")
            await poll(link, custody.done, JOB, job=job, leaving=True)
        return await JOB.call(link, job=job), begin

    folder = network.folder(publisher)
    view, begin = with_running_node(folder, start)
    job = view["id"]
    stage.begin(parse_job(job), view["units"])
    late, open_s = False, 0.0
    with JobProgress(output) as progress:
        while True:
            now_s = time.monotonic() - begin
            stage.advance(now_s)
            open_s = open_s if is_over(view) else now_s
            if (reply := network.ask(publisher, JOB.name, job=job)) is not None:
                view = JOB.decode(reply)
                progress.update(view)
                if is_over(view) and not stage.waits:
                    break
            late = now_s >= plan.expect.within_s
            if late:
                break
            time.sleep(_POLL_S)
    stage.end(now_s)
    deadline = time.monotonic() + _COLLECT_S  # the publisher may still be restarting
    while True:
        try:
            found = with_running_node(folder, lambda link: collect(link, job, results, late))
            # The publisher counts only the seconds since it last started.
            seconds = max(found.job["seconds"], round(open_s, 1))
            return Published({**found.job, "seconds": seconds}, found.records, late)
        except P2pfleetError as error:
            if time.monotonic() >= deadline:
                raise P2pfleetError(
                    f"the publisher returned no results: {error.message}",
                    "Make the scenario restart it before the end.",
                ) from error
            time.sleep(_POLL_S)


def enlarge_model(model: Path, target: Path, size: int, seed: int) -> None:
    """Write ``model`` to ``target`` with a description so long that the file has ``size`` bytes.

    Protocol buffers that are put one after the other are one message, in which the last value of a
    field holds; so a description can be added without understanding the rest.
    """
    data = model.read_bytes()
    letters = (string.ascii_letters + string.digits + "+/").encode()
    table = bytes(letters[number % 64] for number in range(256))
    head = bytes([_DOC_STRING << 3 | 2])
    room = max(0, size - len(data) - len(head))
    length = room - len(varint(room))
    if length > 0:
        text = random.Random(seed).randbytes(length).translate(table)  # noqa: S311
        data += head + varint(length) + text
    target.write_bytes(data)
