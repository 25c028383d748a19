"""``submit``: publish a job through the running node, or through one embedded in the command."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from p2pfleet.cli.jobs.estimate import show_estimate
from p2pfleet.cli.jobs.publication import Submission, finish, publish
from p2pfleet.cli.jobs.saving import Destination
from p2pfleet.cli.options import common, located
from p2pfleet.cli.output import CommandFailed, Output, exit_codes
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.core.model.job import (
    BUDGET_MAX,
    MAX_SHARDS,
    NORMAL,
    PRIORITIES,
    WINDOW_MAX_MS,
    WINDOW_MIN_MS,
    Trust,
)
from p2pfleet.core.model.labels import OTHER, SUBJECTS
from p2pfleet.core.rules.shards import CROWD
from p2pfleet.core.wire.messages import RINGERS_MAX
from p2pfleet.jobs.results.folder import check_results_folder
from p2pfleet.jobs.results.single_file import destination
from p2pfleet.jobs.submit.no_volunteer_timeout import VOLUNTEER_TIMEOUT_S
from p2pfleet.jobs.submit.request import alone_tolerances, make_request
from p2pfleet.node.data_dir import DataDir


class _Submit(click.Command):
    """``--tolerance`` may stand alone or have a value, whatever follows it."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        return super().parse_args(ctx, alone_tolerances(args))


@click.command(cls=_Submit, epilog=exit_codes(ExitCode.NO_PEERS, ExitCode.DAMAGED, ExitCode.UNKEPT))
@click.argument("model", type=click.Path(path_type=Path), metavar="MODEL.onnx")
@click.argument("inputs", type=click.Path(path_type=Path), nargs=-1, required=True)
@click.option(
    "--quorum", type=click.IntRange(1, 32),
    help="Number of volunteers that must agree on a unit (default: 2).",
)  # fmt: skip
@click.option(
    "--confidence", metavar="THETA", type=click.FloatRange(0.5, 1, max_open=True),
    help="Instead of --quorum: the required probability that a unit is right, e.g. 0.999.",
)  # fmt: skip
@click.option(
    "--assume-faulty", metavar="SHARE", type=click.FloatRange(0, 0.5, min_open=True),
    help="With --confidence: the assumed fraction of faulty volunteers (default: 0.1).",
)  # fmt: skip
@click.option(
    "--replicas-max", type=click.IntRange(1, 64),
    help="Fail a unit after this many replicas (default: twice the votes needed, plus 3).",
)  # fmt: skip
@click.option(
    "--exact", is_flag=True,
    help="Compare outputs byte for byte (default: floats within a tolerance, integers exactly).",
)  # fmt: skip
@click.option(
    "--tolerance", "tolerances", metavar="[NAME=ABS,REL]", multiple=True,
    help="Allow the float output NAME to differ by ABS + REL x its largest element, e.g. "
    "y=1e-6,1e-4 (float32 default: 1e-5,1e-4). Repeatable. Without a value: the default.",
)  # fmt: skip
@click.option(
    "--audit", metavar="SHARE", type=click.FloatRange(0, 1),
    help="Fraction of units that the publisher re-executes before results are settled (default: "
    "10 % of a small job, falling to 2 % of a large one, with --quorum or --confidence). 0 "
    "disables sampling.",
)  # fmt: skip
@click.option(
    "--ringers", metavar="N", type=click.IntRange(0, RINGERS_MAX),
    help="Precompute N hidden units here to test volunteers (default with --confidence: 2 % of "
    "the units, at most 30 s of work; otherwise none).",
)  # fmt: skip
@click.option(
    "--model-class", metavar="NAME", default="any", show_default=True,
    help="Category of work. Volunteers' reputation is tracked per class.",
)  # fmt: skip
@click.option(
    "--split", metavar="AXIS[:SIZE]", help="Split inputs along AXIS into units of SIZE (default 1)."
)
@click.option(
    "--unit-seconds", metavar="SECONDS", type=click.FloatRange(0.01, 43200),
    help="Split inputs along the --split axis (default: 0) into units of about this duration, "
    "measured by running some locally.",
)  # fmt: skip
@click.option("--name", help="Display name of the job (default: the model's file name).")
@click.option(
    "--purpose", metavar="TEXT", default="",
    help="One short sentence on what the job is for. Volunteers see it and may choose by it.",
)  # fmt: skip
@click.option(
    "--subject", type=click.Choice(SUBJECTS), default=OTHER, show_default=True,
    help="The job's field of research.",
)  # fmt: skip
@click.option(
    "--licence", metavar="SPDX", default="",
    help="Licence of the model and the results, e.g. CC-BY-4.0.",
)  # fmt: skip
@click.option(
    "--memory-mb", type=click.IntRange(16, 2**20), default=512, show_default=True,
    help="Memory limit per unit, in MiB.",
)  # fmt: skip
@click.option(
    "--cpu-s", type=click.FloatRange(0.001, 86400), default=60.0, show_default=True,
    help="CPU time limit per unit, in seconds.",
)  # fmt: skip
@click.option(
    "--output-mb", type=click.IntRange(1, 4096), default=64, show_default=True,
    help="Output size limit per unit, in MiB.",
)  # fmt: skip
@click.option(
    "--lease-s", type=click.FloatRange(1, 86400), default=30.0, show_default=True,
    help="Seconds a volunteer may hold a unit without returning a result.",
)  # fmt: skip
@click.option(
    "--window", "window_s", metavar="SECONDS",
    type=click.FloatRange(WINDOW_MIN_MS / 1000, WINDOW_MAX_MS / 1000),
    help="Seconds a volunteer waits for other commitments before revealing its result. Raise it "
    f"if volunteers differ in speed (default: {Trust().window_ms / 1000:g}).",
)  # fmt: skip
@click.option(
    "--shards", type=click.IntRange(1, MAX_SHARDS), metavar="NUMBER",
    help=f"Number of shards, each computed by its own volunteers (default: one per {CROWD} "
    "connected volunteers). Raise it if the network is larger than this node sees.",
)  # fmt: skip
@click.option(
    "--expires-h", type=click.FloatRange(0.01, 720), default=24.0, show_default=True,
    help="Hours until volunteers may discard the job (at most 30 days).",
)  # fmt: skip
@click.option(
    "--priority", type=click.Choice(PRIORITIES), default=PRIORITIES[NORMAL], show_default=True,
    help="Priority among your own jobs. It does not affect other publishers' jobs.",
)  # fmt: skip
@click.option(
    "--deadline", metavar="WHEN",
    help="Stop computing at this time and fail unfinished units: 6h, or 2027-03-01T18:00.",
)  # fmt: skip
@click.option(
    "--budget", metavar="N", type=click.IntRange(1, BUDGET_MAX),
    help="Allow at most N unit executions in the whole job; the remaining units then fail.",
)  # fmt: skip
@click.option(
    "--strict", is_flag=True,
    help="Treat warnings as errors, such as outputs that are sensitive to rounding.",
)  # fmt: skip
@click.option(
    "--private", is_flag=True,
    help="Encrypt inputs and outputs (not the model) so that only a unit's volunteers can read "
    "them. This machine distributes the keys, so units wait while it is offline.",
)  # fmt: skip
@click.option(
    "--volunteers", metavar="FILE|PEER,...",
    help="With --private: give keys only to these peer ids, or those in a file (one per line).",
)  # fmt: skip
@click.option(
    "--key-delegate", metavar="PEER",
    help="With --private: a volunteer that distributes keys while this machine is offline (for "
    "--detach) and can read all data. Its owner must run: p2pfleet work allow YOUR-PEER.",
)  # fmt: skip
@click.option(
    "--anew", is_flag=True,
    help="Publish a new job even if one with the same model, inputs and options is active.",
)  # fmt: skip
@click.option(
    "--dry-run",
    is_flag=True,
    help="Run all checks and estimate the cost without publishing.",
)
@click.option("--wait", is_flag=True, help="Wait until the job ends.")
@click.option(
    "--detach", is_flag=True,
    help="Return once three volunteers store the model and every input. This machine can then go "
    "offline and fetch the results later.",
)  # fmt: skip
@click.option("--wait-for-peers", is_flag=True, help="Wait for volunteers without a time limit.")
@click.option(
    "--output", "to", metavar="DIR|FILE", type=click.Path(path_type=Path),
    help="Wait, then write the results to DIR (new or empty), or only the outputs to a .npz, "
    ".safetensors or .parquet file, like 'p2pfleet job results'.",
)  # fmt: skip
@located
@common
@click.pass_obj
def submit(
    output: Output,
    /,
    place: DataDir,
    model: Path,
    inputs: tuple[Path, ...],
    to: Path | None,
    anew: bool,
    dry_run: bool,
    wait: bool,
    detach: bool,
    wait_for_peers: bool,
    **terms: Any,
) -> int:
    """Publish a job that runs MODEL.onnx on each of INPUTS.

    INPUTS are .npz, .npy, .safetensors or .parquet files, folders of them, or quoted patterns
    ('scans/*.npy'). Each file is one work unit unless --split divides it. The first line printed is
    the job's id; by then the job is saved on disk and survives a restart.

    The model and all inputs are checked first, and the first unit runs three times in the local
    sandbox. Processors round differently, so you get a warning (with --strict, an error) if the
    result changes when the input changes by a millionth.

    Volunteers are untrusted. With --confidence, a unit is decided when the reputation of the
    volunteers that agree makes its result right with that probability. The publisher checks them
    with hidden test units and by re-executing some certified units.

    Submitting the same model, inputs and options again resumes the first job if it is still active.

    If a node runs in the data folder, it publishes the job. Otherwise this command acts as the
    publisher until the job ends; if it is interrupted, 'p2pfleet run' resumes the job. On a
    terminal, Ctrl-C asks whether to detach, keep waiting or cancel the job.

    With --detach the publisher can go offline. Volunteers finish the job and store the results
    until it returns ('p2pfleet job results' or 'p2pfleet run') or the job expires.
    """
    if detach and (wait or to is not None):
        raise P2pfleetError(
            "--detach returns before there are results, so it conflicts with --wait and --output.",
            "Remove one of these options.",
            ExitCode.USAGE,
        )
    if detach and terms["private"] and terms["key_delegate"] is None:
        raise P2pfleetError(
            "a private job cannot use --detach without --key-delegate: nobody else has the keys.",
            "Name a peer you trust with all the data, or omit --detach and keep this machine on.",
            ExitCode.USAGE,
        )
    for name in ("key_delegate", "volunteers"):
        if terms[name] is not None and not terms["private"]:
            raise P2pfleetError(
                f"--{name.replace('_', '-')} applies only to a private job.",
                "Add --private.",
                ExitCode.USAGE,
            )
    request = {**make_request(model, inputs, **terms), "resume": not anew}
    if dry_run:
        return show_estimate(output, place, request)
    target = None if to is None else Destination(*destination(to, None))
    if target is not None and target.form is None:
        check_results_folder(target.path)
    submission = Submission(detached=detach)
    try:
        found = publish(
            output, place, request, submission, to=target,
            timeout_s=None if wait_for_peers else VOLUNTEER_TIMEOUT_S,
            wait=wait or wait_for_peers or target is not None,
        )  # fmt: skip
    except CommandFailed as failed:
        failed.document.setdefault("warnings", submission.warnings)
        failed.document.setdefault("terms", submission.terms)
        raise
    path = None if submission.saved is None else submission.saved.path
    return finish(output, found, path, submission, place)
