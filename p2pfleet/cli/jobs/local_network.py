"""``--local``: a temporary network on this machine, for one job.

Its only node is a publisher inside the command, which computes each row once. Volunteers are
started only for options that concern them.
"""

from __future__ import annotations

import math
import os
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import click
from click.core import ParameterSource
from msgspec.structs import replace

from p2pfleet.cli.hints import without_commands
from p2pfleet.cli.jobs.destination import Destination, unused_path
from p2pfleet.cli.jobs.publication import Outcome, Start, Submission, publish
from p2pfleet.cli.jobs.saving import Saved, saved_lines
from p2pfleet.cli.jobs.session import with_job_node
from p2pfleet.cli.output import Output
from p2pfleet.config.node_file import NODE_FILE
from p2pfleet.config.toml_file import write_file
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.core.model.ids import sha256
from p2pfleet.jobs.results.row_text import ROW, RowCount, counted
from p2pfleet.jobs.submit import legacy
from p2pfleet.jobs.submit.no_volunteer_timeout import is_over
from p2pfleet.jobs.submit.request import VOLUNTEER_MEMORY_MB, SubmitRequest
from p2pfleet.jobs.submit.submission import LEAST_LIMITS
from p2pfleet.node.data_dir import DataDir, make_folder
from p2pfleet.node.signals import Interruptions
from p2pfleet.ports.control import Link
from p2pfleet.runtime.replies.jobs import JOB, JOBS, JobView, SubmitReply
from p2pfleet.system import usable_cores, usable_memory
from p2pfleet.system.signals import KILL
from p2pfleet.testnet.cluster import LocalNetwork
from p2pfleet.testnet.kept import KEPT_DAYS, KeptFolder, kept_folder

MAX_VOLUNTEERS = 4
SLOTS_A_VOLUNTEER = 8
"""Up to this, more cores become more slots: every further node costs time and memory."""
CONFIDENCE_VOLUNTEERS = 6
"""With ``--confidence``, unknown volunteers need several votes for each unit."""
DISK_MB = 2**20
"""No quota in effect: the nodes hold one job, and notice a full disk themselves."""
ALONE = 'listen = ["/ip4/127.0.0.1/tcp/0"]\nupnp = false\nrelay = "off"\nheard_days = 0\n'
"""The further settings of a publisher without volunteers."""
_NOT_THE_JOB = (
    "to",
    "anew",
    "yes",
    "verbose",
    "wait",
    "wait_for_peers",
    "own_cores",
    "upload_mbit",
    # The fingerprint of the units tells whether these change the job.
    "header",
    "pixel_range",
)


def wants_volunteers(request: SubmitRequest) -> bool:
    """Return whether a request has an option that means nothing without volunteers."""
    asked = (request.quorum, request.confidence, request.replicas_max, request.shards)
    return any(asked) or bool(request.ringers) or request.own_cores == 0


def network_size(request: SubmitRequest, cores: int, memory_mb: int) -> tuple[int, int]:
    """Return the number of nodes that compute a job, and the slots of each.

    Without volunteers, that is the publisher. It gets the cores that the smallest job could use,
    and its worker pool leaves out those for which the fitted memory does not suffice. Volunteers
    have no pool in common, so each slot of theirs counts as the largest usual unit.
    """
    if not wants_volunteers(request):
        fit = memory_mb // (request.memory_mb or int(LEAST_LIMITS["memory_mb"]))
        return 1, max(1, min(request.own_cores or cores, cores, fit))
    votes = CONFIDENCE_VOLUNTEERS if request.confidence else request.least_votes
    fit = memory_mb // (request.memory_mb or VOLUNTEER_MEMORY_MB)
    volunteers = max(votes, min(math.ceil(min(cores, fit) / SLOTS_A_VOLUNTEER), MAX_VOLUNTEERS))
    return volunteers, max(1, min(math.ceil(cores / volunteers), fit // volunteers))


@dataclass(frozen=True)
class LocalRun:
    """The network of one command.

    Attributes:
        place: The publisher's data folder.
        folder: The folder of all nodes.
        wait: Waits until the nodes are connected.
        own_cores: How many cores the publisher gives the job.
    """

    place: DataDir
    folder: KeptFolder
    wait: Callable[[Output], None]
    own_cores: int

    def terms(self, request: SubmitRequest) -> SubmitRequest:
        """Adapt a request to this network. Its job lives as long as the folder is kept."""
        hours = request.expires_h or 24.0 * KEPT_DAYS
        return replace(request, own_cores=self.own_cores, expires_h=hours, resume_completed=True)

    def publish(
        self, output: Output, asked: Submission, made: Outcome, start: Start, resume: bool
    ) -> JobView:
        """Run the job, or resume that of the interrupted command; then give up the folder."""
        try:
            found = publish(output, asked, made, partial(self._start, output, start, resume))
        except BaseException as error:
            if asked.task is not None:
                asked.task.close()
            if made.job:
                interrupted = getattr(error, "code", None) == ExitCode.INTERRUPTED
                _rescue_results(output, self.folder, asked, made, interrupted)
                if isinstance(error, P2pfleetError) and not self.folder.is_kept:
                    error.advice = "The results were saved elsewhere instead, as shown above."
            raise
        if made.saved is not None and made.saved.lacks_table:
            raise P2pfleetError(
                f"{made.saved.path} has the model's raw outputs, but not your rows.",
                "Choose another --output.",
            )
        self.folder.release()
        return found

    async def _start(self, output: Output, start: Start, resume: bool, link: Link) -> SubmitReply:
        answer = await start(link)
        if self.folder.is_kept and not answer["resumed"]:
            if resume:
                output.note(
                    "starting anew: the model, the inputs or how they are read have changed since "
                    "the interruption, or that job has expired"
                )
            for job in await JOBS.call(link):
                if job["id"] != answer["job"] and not _is_finished(job):
                    await link.call("cancel", job=job["id"])
        self.folder.keep(answer["job"])
        return answer


@contextmanager
def local_run(interruptions: Interruptions, request: SubmitRequest) -> Iterator[LocalRun]:
    """Set up the nodes that suit ``request``. Volunteers start while the block prepares the job.

    The nodes of an interrupted command are started again with their data. Errors in the block say
    how to resume a job, and suggest no command that needs the network.
    """
    memory_mb = usable_memory().total // 2**20
    nodes, slots = network_size(request, usable_cores(), memory_mb)
    # The user owns these nodes, so they accept any job that the machine can hold. Groups of
    # prompts grow with the memory that they get, so the nodes divide it.
    unit_mb = min(2**20, max(memory_mb // nodes, VOLUNTEER_MEMORY_MB, request.memory_mb or 0))
    limits = f"memory_mb = {unit_mb}\nunit_cpu_s = 86400\ndisk_mb = {DISK_MB}\nmdns = false\n"
    limits += f"total_memory_mb = {unit_mb}\n"
    with kept_folder(_command_key(), interruptions) as folder:
        try:
            network = LocalNetwork(folder.path, lambda _: None)
            network.down(interruptions)  # the nodes of a killed command may still be ending
            place = DataDir(network.folder(0), None)
            if wants_volunteers(request):
                with _running(network, interruptions, nodes, slots, limits) as wait:
                    yield LocalRun(place, folder, wait, request.own_cores or 0)
            else:
                network.set_up_alone()
                write_file(place.folder / NODE_FILE, limits + ALONE)
                yield LocalRun(place, folder, lambda _: None, slots)
        except (P2pfleetError, KeyboardInterrupt) as caught:
            stop = P2pfleetError("interrupted.", code=ExitCode.INTERRUPTED)
            error = caught if isinstance(caught, P2pfleetError) else stop
            error.advice = without_commands(error.suggestion)
            if folder.is_kept:
                cause = "" if error.code == ExitCode.INTERRUPTED else error.advice
                error.advice = (
                    f"{cause} To go on, run the same command again in this folder"
                    f"{'' if request.resume else ', without --anew'}. The finished work is kept "
                    f"for up to {KEPT_DAYS} days in {folder.path}"
                ).lstrip()
            if error is stop:
                raise stop from None
            raise


def _command_key() -> str:
    """Name what the user typed. The nodes start before the inputs are read and fingerprinted."""
    context = click.get_current_context()
    source = context.get_parameter_source
    typed = [name for name in context.params if source(name) != ParameterSource.DEFAULT]
    options = legacy.local_options(context.params, typed)
    given = sorted(one for one in options.items() if one[0] not in _NOT_THE_JOB)
    return sha256(ascii((os.getcwd(), context.command.name, given)).encode()).hex()[:12]


@contextmanager
def _running(
    network: LocalNetwork, interruptions: Interruptions, volunteers: int, slots: int, limits: str
) -> Iterator[Callable[[Output], None]]:
    for node_folder in map(network.folder, range(volunteers + 1)):
        make_folder(node_folder)
        write_file(node_folder / NODE_FILE, limits)
    starter = ThreadPoolExecutor(1)

    def wait(output: Output) -> None:
        from p2pfleet.api.background import wait_for_all

        some = f"{volunteers} volunteers" if volunteers > 1 else "1 volunteer"
        output.note(f"starting a temporary network of {some} on this machine")
        wait_for_all([started])
        started.result()

    try:
        with interruptions.held():
            # Signals reach only the main thread, so the other one has nothing to defer.
            started = starter.submit(
                network.up, volunteers + 1, 0, Interruptions(),
                slots=slots, while_we_live=True, foreground=True, publisher=True,
            )  # fmt: skip
        yield wait
    finally:
        with interruptions.held():
            network.abandon()
            starter.shutdown()
            for node in network.nodes:  # a node stores each result before it announces it
                network.signal(node.number, KILL)
            network.down(interruptions)


def _is_finished(job: JobView) -> bool:
    return is_over(job) and job.get("prepared", True)


def _rescue_results(
    output: Output, kept: KeptFolder, asked: Submission, made: Outcome, interrupted: bool
) -> None:
    """Save what is settled beside the output, which stays free for the whole results.

    If no file can be written, a results folder is, in the system's temporary folder as a last
    resort. A job that has ended is saved only if the output could not be written.
    """
    to = asked.to
    assert to is not None

    async def body(link: Link) -> list[Saved]:
        found = await JOB.call(link, job=made.job)
        if not found["settled"] or ((interrupted or asked.is_preparing) and _is_finished(found)):
            return []
        stem, parent = to.path.name if to.form is None else to.path.stem, to.path.parent
        choices = [
            Destination(unused_path(f"{stem}-results", "", folder))
            for folder in (parent, Path(tempfile.gettempdir()))
        ]
        if not _is_finished(found):
            suffix = "" if to.form is None else to.path.suffix
            choices.insert(0, Destination(unused_path(f"{stem}-partial", suffix, parent), to.form))
        for choice in choices:
            with suppress(P2pfleetError):
                saved = await made.save(link, output, asked, choice)
                if _is_finished(found) and not saved.lacks_table:
                    kept.release()
                return [saved]
        return []

    with suppress(P2pfleetError):  # the error that brought us here is the one to report
        for saved in with_job_node(output, asked.place, body):
            job, count = saved.job, RowCount(asked.noun or ROW)
            done, total = job["settled"], counted(job["units"], "unit")
            if asked.noun and count.update(job) and (rows := job["rows"]):
                done, total = rows["settled"], count.size
            if not job.get("prepared", True) and not (asked.noun and "unpublished" in job):
                total = f"the first {total}"
            output.note(f"saved the {done:,} of {total} that were computed")
            for line in saved_lines(saved, None):
                output.note(line)
