"""``submit``, and its path from options to results, which the tasks share."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from p2pfleet.adapters.control.socket_path import SOCKET_NAME
from p2pfleet.cli.convert import converter, yes_option
from p2pfleet.cli.gpu import find_gpus, with_gpus
from p2pfleet.cli.jobs.estimate import ask_capacity, show_estimate
from p2pfleet.cli.jobs.publication import Outcome, Start, Submission, finish, publish
from p2pfleet.cli.jobs.term_options import (
    EXIT_CODES,
    PublishingCommand,
    job_options,
    request_of,
    table_options,
)
from p2pfleet.cli.options import located
from p2pfleet.cli.output import Output
from p2pfleet.config.network_file import NETWORK_FILE
from p2pfleet.config.node_file import NODE_FILE
from p2pfleet.core.errors import usage_error
from p2pfleet.evidence.folder import clear_staging
from p2pfleet.node.data_dir import DataDir
from p2pfleet.node.signals import Interruptions
from p2pfleet.ports.replies.jobs import SUBMIT
from p2pfleet.publishing.command.destination import Destination, checked_destination, unused_path
from p2pfleet.publishing.node.submit.no_volunteer_timeout import VOLUNTEER_TIMEOUT_S
from p2pfleet.publishing.records.input_files import input_files, watched
from p2pfleet.publishing.records.keywords import check_complete, with_files
from p2pfleet.publishing.records.output_names import FORMAT_NAMES
from p2pfleet.publishing.records.own_outputs import OwnOutputs
from p2pfleet.publishing.records.request import SubmitRequest, refused_by_strict
from p2pfleet.system.sleep import staying_awake
from p2pfleet.tables.outputs.output_guard import claimed

if TYPE_CHECKING:
    from p2pfleet.convert import Converter
    from p2pfleet.publishing.command.preparation import Preparation

LOCAL_TIMEOUT_S = 120.0
"""Local volunteers are known to be there, but a busy machine may delay their first claim."""


@dataclass(frozen=True)
class JobSource:
    """What differs between the commands that publish a job.

    Attributes:
        prepare: Adds the files to a request, or starts a task. It gets a stack that holds them
            until the command ends, the data folder, the request, and the model converter.
        destination: Interprets and checks ``--output``, which must not overwrite an input.
        default_output: Where results go if they must be saved and ``--output`` is missing.
        always_saves: Wait and save the results even without ``--output`` or ``--local``.
        afterwards: Called when the wait is over. Returns warnings, such as on a changed input.
        inputs: The files, folders and patterns that the command reads.
        conclude: Called once complete results are saved. Returns lines for standard output.
    """

    prepare: Callable[[ExitStack, Path, SubmitRequest, Converter], SubmitRequest | Preparation]
    destination: Callable[[Path], Destination]
    default_output: Path
    always_saves: bool = False
    afterwards: Callable[[], list[str]] = list
    inputs: tuple[Path, ...] = ()
    conclude: Callable[[], list[str]] = list


@click.command(cls=PublishingCommand, epilog=EXIT_CODES)
@click.argument("model", metavar="MODEL")
@click.argument("inputs", type=click.Path(path_type=Path), nargs=-1, required=True)
@click.option(
    "--output", "to", metavar="DIR|FILE", type=click.Path(path_type=Path),
    help="Wait, then write the results to the folder DIR, or only the outputs to a "
    f"{FORMAT_NAMES} file, like 'p2pfleet job results'.",
)  # fmt: skip
@click.option(
    "--split", metavar="AXIS[:SIZE]", help="Split inputs along AXIS into units of SIZE (default 1)."
)  # fmt: skip
@click.option(
    "--unit-seconds", metavar="SECONDS", type=click.FloatRange(0.01, 43200),
    help="Split inputs along the --split axis (default: 0) into units of about this duration, "
    "measured by running some locally.",
)  # fmt: skip
@click.option(
    "--columns", metavar="A,B,C",
    help="Columns of a table to use as the model's input, in order; FIRST:LAST selects a range. "
    "For a model with several inputs, one column for each.",
)  # fmt: skip
@yes_option
@table_options
@job_options()
@located
def submit(
    output: Output, /, place: DataDir, model: str, inputs: tuple[Path, ...], **options: Any
) -> int:
    """Publish a job that runs MODEL on each of INPUTS.

    MODEL is an ONNX file, a model folder, or hf:ORG/NAME[/FILE]. INPUTS are arrays (.npz, .npy,
    .safetensors), tables (.parquet, .csv, .tsv, .jsonl, .xlsx), folders of them, or quoted patterns
    ('scans/*.npy'). An array file is one work unit and a table gives units of up to 1,000 rows,
    unless --split is given. The first line printed is the job's id; by then the job is saved on
    disk and survives a restart.

    The model and all inputs are checked first, and the first unit runs three times in the local
    sandbox. Processors round differently, so you get a warning (with --strict, an error) if the
    result changes when the input changes by a millionth.

    Volunteers are untrusted. The publisher re-executes a random sample of their results and prints
    a bound on the share of wrong ones; --max-wrong chooses that bound. A job whose results depend
    on the processor, as with a quantised model, goes only to volunteers of this machine's numeric
    class. With --confidence, a unit is decided when the reputation of the volunteers that agree
    makes its result right with that probability.

    Submitting the same model, inputs and options again resumes the first job if it is still active.

    If a node runs in the data folder, it publishes the job. Otherwise this command acts as the
    publisher until the job ends; if it is interrupted, 'p2pfleet run' resumes the job. On a
    terminal, Ctrl-C asks whether to detach, keep waiting or cancel the job.

    With --detach the publisher can go offline. Volunteers finish the job and store the results
    until it returns ('p2pfleet job results' or 'p2pfleet run') for up to 180 days.

    With --local this machine computes each unit once. It starts temporary volunteers only with
    --quorum, --confidence, --replicas-max, --ringers, --shards or --own-cores 0. After Ctrl-C, the
    same command resumes the job. The results go to --output or to the folder MODEL-results.
    """

    def prepare(
        _: ExitStack, __: Path, request: SubmitRequest, convert: Converter
    ) -> SubmitRequest:
        from p2pfleet.convert import find_model

        found = find_model(model, None, convert)
        return with_files(request, found.onnx, inputs if files == everything else files, found.name)

    default = unused_path(f"{Path(model).name.removesuffix('.onnx')}-results")
    own = OwnOutputs(inputs, (options["to"] or default).expanduser())
    files = input_files(given := own.given(), own.without)
    # The node lists a folder itself if it can, because very many names do not fit into a request.
    everything, inputs = input_files(given), tuple(given)
    if options["strict"] and own.warnings:
        raise refused_by_strict(own.warnings)
    for word, texts in ("note", own.notes), ("warning", own.warnings):
        for text in texts:
            output.note(f"{word}: {text}")
    reads = [*files, *filter(Path.is_file, own.skipped)]
    destination = partial(checked_destination, reads=reads)
    source = JobSource(prepare, destination, default, afterwards=watched(files), inputs=inputs)
    return launch(output, place, source, **options)


def launch(
    output: Output,
    place: DataDir,
    source: JobSource,
    *,
    to: Path | None,
    local: bool,
    anew: bool,
    dry_run: bool,
    wait: bool,
    detach: bool,
    wait_for_peers: bool,
    yes: bool,
    verbose: bool = False,
    upload_mbit: float | None = None,
    gpu: bool = False,
    **options: Any,
) -> int:
    """Check the options, prepare and publish a job, save its results, and return the exit code."""
    if local:
        _check_local(place, options, detach)
    _note_estimate(output, dry_run, upload_mbit, gpu)
    request = request_of(options, anew, detach, source.always_saves)
    _check_detach(request, detach, wait or to is not None)
    check_complete(request)
    target = _target(source, to, saves=(local or source.always_saves) and not detach)
    if not local:
        _check_network(place)
    suggested = source.default_output if source.always_saves else None
    made, interruptions = Outcome(), Interruptions()

    def warn(text: str) -> None:
        made.tell(output, [text], ())

    with interruptions.raised(), staying_awake(output.note), ExitStack() as held:
        gpus = find_gpus(output, place.folder, yes, detach, warn) if gpu and not dry_run else None
        request = request.changed(gpu=local and gpus is not None)
        held.enter_context(_claim(output, source, None if dry_run else target, chosen=to))
        run = None
        if local:
            from p2pfleet.cli.jobs.local_network import local_run

            held.callback(_remove_unfinished, made)  # once the nodes have ended
            run = held.enter_context(local_run(interruptions, request, source.always_saves))
            place, request = run.place, run.terms(request)
        from p2pfleet.convert.preflight import Preflight

        ask = None if local else partial(ask_capacity, output, place, upload_mbit)
        announce = Preflight(request, ask, partial(made.tell, output), wait_for_peers)
        began = time.monotonic()
        convert = converter(output, yes, announce, warn)
        job = source.prepare(held, place.folder, request, convert)
        prepared_s = time.monotonic() - began
        task, start = _starter(output, job, made)
        if run is not None:
            run.wait(output)
        if dry_run:
            known: dict[str, Any] = {"upload_mbit": upload_mbit, "local": local}
            return show_estimate(output, place, job, prepared_s, detach, target, **known)
        if gpus is not None:
            start = held.enter_context(
                with_gpus(output, place.folder, gpus, request.privacy.volunteers, warn, start)
            )
        timeout_s = LOCAL_TIMEOUT_S if local else VOLUNTEER_TIMEOUT_S
        asked = Submission(
            place=place, to=target, suggested=to or suggested, detach=detach, local=local,
            timeout_s=None if wait_for_peers else timeout_s, task=task, verbose=verbose,
            wait=wait or wait_for_peers or target is not None, alone=run is not None and run.alone,
        )  # fmt: skip
        if run is None:
            found = publish(output, asked, made, start)
        else:
            found = run.publish(output, asked, made, start, request.resume)
    made.tell(output, source.afterwards(), ())
    code = finish(output, found, asked, made, source.conclude)
    if run is not None:
        run.tell_kept(output, asked, made)
    return code


def _note_estimate(output: Output, dry_run: bool, upload_mbit: float | None, gpu: bool) -> None:
    """Say which options have less effect than they suggest."""
    if upload_mbit is not None and not dry_run:
        output.note("note: --upload-mbit only affects estimates, as of --dry-run; it sets no limit")
    if gpu and dry_run:
        output.note("the estimate leaves the GPU out; 'p2pfleet doctor --gpu' measures it")


def _target(source: JobSource, to: Path | None, saves: bool) -> Destination | None:
    if to is None and not saves:
        return None
    return source.destination(to or source.default_output)


@contextmanager
def _claim(
    output: Output, source: JobSource, target: Destination | None, chosen: Path | None
) -> Iterator[None]:
    """Be the only writer of the results' file, and name it if the user has not ``chosen`` it."""
    with claimed(target.path if target else None, source.inputs):
        if target and chosen is None:
            output.note(f"the results will be written to {source.default_output}")
        yield


def _starter(
    output: Output, job: SubmitRequest | Preparation, made: Outcome
) -> tuple[Preparation | None, Start]:
    """Return the task, if the job is one, and the call that publishes it."""
    if isinstance(job, SubmitRequest):
        return None, partial(SUBMIT.call, **job.params())
    job.when_ready(lambda one: made.tell(output, one.assumptions + one.warnings, one.notes))
    return job, partial(job.submit)


def _remove_unfinished(made: Outcome) -> None:
    """Delete half-written results, and their folder if it has nothing else."""
    for folder in made.unfinished:
        clear_staging(folder)
        with suppress(OSError):
            folder.rmdir()


def _check_network(place: DataDir) -> None:
    signs = (NETWORK_FILE, NODE_FILE, SOCKET_NAME)
    if place.network is None and not any(os.path.exists(place.folder / name) for name in signs):
        raise usage_error(
            f"{place.folder} has not joined a network yet.",
            "Add --local to run on this machine alone, or --network with your network's file. "
            "To join a network permanently, see 'p2pfleet join --help' or 'p2pfleet init --help'.",
        )


def _check_local(place: DataDir, terms: dict[str, Any], detach: bool) -> None:
    for option, given, reason in (
        ("--detach", detach, "the temporary network ends with this command"),
        ("--network", place.network, "it starts a network of its own"),
        ("--data-dir", place.data_dir, "it uses a data folder of its own"),
        ("--volunteers", terms["volunteers"], "its volunteers get new peer ids"),
        ("--key-delegate", terms["key_delegate"], "its volunteers get new peer ids"),
    ):
        if given:
            raise usage_error(
                f"--local conflicts with {option}: {reason}.", "Remove one of these options."
            )


def _check_detach(request: SubmitRequest, detach: bool, waits: bool) -> None:
    if detach and waits:
        raise usage_error(
            "--detach returns before there are results, so it conflicts with --wait and --output.",
            "Remove one of these options. After --detach, 'job results' saves the results.",
        )
    if detach and request.privacy.private and request.privacy.key_delegate is None:
        raise usage_error(
            "a private job cannot use --detach without --key-delegate: nobody else has the keys.",
            "Name a peer you trust with all the data, or omit --detach and keep this machine on.",
        )
