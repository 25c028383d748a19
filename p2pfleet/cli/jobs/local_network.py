"""``--local``: a network on this machine that runs as long as the command.

Its only node is a publisher inside the command, which computes each row once. Volunteers are
started only for options that concern them. Tasks with the same model share a cache folder, so that
they reuse rows. The folder of ``submit`` is kept only until its results are saved.
"""

import os
import shutil
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import click
from click.core import ParameterSource

from p2pfleet.cli.hints import command, without_commands
from p2pfleet.cli.jobs.local_rescue import rescue_results
from p2pfleet.cli.jobs.publication import Outcome, Start, Submission, publish
from p2pfleet.cli.jobs.session import with_job_node
from p2pfleet.cli.jobs.waiting import succeeded
from p2pfleet.cli.output import Output
from p2pfleet.config.node_file import NODE_FILE
from p2pfleet.config.toml_file import write_file
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.core.model.ids import sha256
from p2pfleet.core.model.notes import OTHER_JOB, STOPPED_JOB, Note
from p2pfleet.local.cache import UNSAVED_DAYS, KeptFolder, Purpose, kept_folder, key_of
from p2pfleet.local.cached_jobs import cancel_others, is_finished, trim
from p2pfleet.local.cluster import LocalNetwork
from p2pfleet.local.nodes import local_terms, node_limits, set_up_alone, size_here, wants_volunteers
from p2pfleet.models.cache import caching_in
from p2pfleet.node.data_dir import DataDir, make_folder
from p2pfleet.node.signals import Interruptions
from p2pfleet.ports.control import Link
from p2pfleet.ports.replies.jobs import JobView, SubmitReply, with_retries
from p2pfleet.publishing.records.request import SubmitRequest
from p2pfleet.publishing.records.stored_terms import local_options
from p2pfleet.system.signals import KILL

EXPIRES_H = 14 * 24.0
"""The lifetime for ``submit``. Only an equal one resumes its job."""


@dataclass(frozen=True)
class LocalRun:
    """The network of one command.

    Attributes:
        place: The publisher's data folder.
        folder: The folder of all nodes.
        wait: Waits until the nodes are connected.
        alone: There are no volunteers.
        is_task: Later commands can reuse the rows.
    """

    place: DataDir
    folder: KeptFolder
    wait: Callable[[Output], None]
    alone: bool
    is_task: bool

    def terms(self, request: SubmitRequest) -> SubmitRequest:
        """Adapt a request to this network."""
        hours = request.schedule.expires_h or (None if self.is_task else EXPIRES_H)
        return local_terms(request).changed(expires_h=hours)

    def publish(
        self, output: Output, asked: Submission, made: Outcome, start: Start, resume: bool
    ) -> JobView:
        """Run the job, or resume that of the interrupted command, and record what is kept."""
        if self.folder.displaced and self.is_task and resume and not self.alone:
            output.note("another command is using this model's cached rows, so they are not reused")
        is_new = not any(one.saved for one in self.folder.record.jobs.values())
        try:
            found = publish(output, asked, made, partial(self._start, output, start, resume))
        except BaseException as error:
            if asked.task is not None:
                asked.task.close()
            if made.job:
                interrupted = getattr(error, "code", None) == ExitCode.INTERRUPTED
                with suppress(P2pfleetError):  # its age counts from now
                    self.folder.keep(made.job)
                rescue_results(output, self.folder, asked, made, interrupted)
                if isinstance(error, P2pfleetError) and not self.folder.is_interrupted:
                    error.advice = "The results were saved elsewhere instead, as shown above."
            raise
        if made.saved is not None and made.saved.lacks_table:
            raise P2pfleetError(
                f"{made.saved.path} has the model's raw outputs, but not your rows.",
                "Choose another --output.",
            )
        if self.is_task:
            # The table is saved, and the next command tries this again.
            with suppress(P2pfleetError):
                ended = is_finished(found) and with_retries(found)["state"] == "completed"
                self.folder.keep(made.job, saved=ended)
                if self.folder.make_room() is not None:
                    with_job_node(output, self.place, partial(trim, self.folder))
            if is_new or asked.verbose:
                output.note(f"rows cached for reuse in {self.folder.whereabouts()}")
        elif succeeded(found) or not found["settled"]:
            self.folder.release()
        return found

    def tell_kept(self, output: Output, asked: Submission, made: Outcome) -> None:
        """Say what an unfinished ``submit`` leaves on disk. Call it once the nodes have ended."""
        if not self.is_task and self.folder.is_interrupted:
            if self.alone and asked.to:
                retry = command(
                    self.place, "job", "retry", made.job[:12], "--output", asked.to.path
                )
                output.note(f"to try the missing units again: {retry}")
            output.note(f"the job is cached in {self.folder.whereabouts()}")

    async def _start(self, output: Output, start: Start, resume: bool, link: Link) -> SubmitReply:
        answer = await start(link)
        if resume and self.folder.is_interrupted and not (self.is_task or answer["resumed"]):
            output.note(
                "starting anew: the model, the inputs or how they are read have changed since "
                "the last run, or its job has ended"
            )
        was_used = bool(self.folder.record.jobs)
        self.folder.keep(answer["job"])
        for other in await cancel_others(link, answer["job"]) if was_used else ():
            stale = OTHER_JOB, {"job": other}  # the node has said that it goes on
            answer["notes"] = [one for one in answer["notes"] if (one.kind, one.fields) != stale]
            if self.is_task:
                text = f"stopped the unfinished job {other[:12]}; its checked rows stay"
                answer["notes"].append(Note(text, STOPPED_JOB, job=other))
        return answer


@contextmanager
def local_run(
    interruptions: Interruptions, request: SubmitRequest, is_task: bool = False
) -> Iterator[LocalRun]:
    """Set up the nodes that suit ``request``. Volunteers start while the block prepares the job.

    The nodes of an interrupted command are started again with their data. Errors in the block say
    how to resume a job, and suggest no command that needs the network.
    """
    with kept_folder(_purpose(request, is_task), interruptions) as folder:
        try:
            network = LocalNetwork(folder.path, lambda _: None)
            network.down(interruptions)  # the nodes of a killed command may still be ending
            place = DataDir(network.folder(0), None)
            if wants_volunteers(request):
                nodes, slots = size_here(request)
                limits = node_limits(nodes, request.limits.memory_mb)
                with _running(network, interruptions, nodes, slots, limits) as wait:
                    yield LocalRun(place, folder, wait, False, is_task)
                if is_task and folder.is_latest_saved:  # the publisher has all results
                    for volunteer in folder.volunteers():
                        shutil.rmtree(volunteer, ignore_errors=True)
                    folder.forget_volunteers()
            else:
                set_up_alone(network, request.limits.memory_mb, request.gpu)
                with caching_in(place.folder):  # a task reads the model before its node starts
                    yield LocalRun(place, folder, lambda _: None, not request.gpu, is_task)
        except (P2pfleetError, KeyboardInterrupt) as caught:
            stop = P2pfleetError("interrupted.", code=ExitCode.INTERRUPTED)
            error = caught if isinstance(caught, P2pfleetError) else stop
            error.advice = without_commands(error.suggestion)
            if folder.is_interrupted:
                where = "" if is_task else " in this folder"
                cause = "" if error.code == ExitCode.INTERRUPTED else error.advice
                error.advice = (
                    f"{cause} To go on, run the same command again{where}"
                    f"{'' if request.resume else ', without --anew'}. The finished work is "
                    f"cached for up to {UNSAVED_DAYS} days in {folder.whereabouts()}"
                ).lstrip()
            elif error.code == ExitCode.DAMAGED and folder.record.jobs:
                error.advice += f" Earlier rows are cached in {folder.whereabouts()}"
            if error is stop:
                raise stop from None
            raise


def _purpose(request: SubmitRequest, is_task: bool) -> Purpose:
    """Describe this command. A model's name is enough, because rows are found by its content."""
    params, typed = click.get_current_context().params, _command_key()
    model = params["model"]
    model = model if model.startswith("hf:") else _real_path(model)
    if not is_task:
        return Purpose(typed, typed, title=f"submit {model}")
    inputs = key_of(*map(_real_path, params["inputs"]))
    return Purpose(key_of(model, wants_volunteers(request)), typed, inputs, model)


def _real_path(path: str | Path) -> str:
    return os.path.normcase(os.path.realpath(os.path.expanduser(path)))


def _command_key() -> str:
    """Name what the user typed. The nodes start before the inputs are read and fingerprinted."""
    context = click.get_current_context()
    source = context.get_parameter_source
    typed = [name for name in context.params if source(name) != ParameterSource.DEFAULT]
    given = local_options(context.params, typed)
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
