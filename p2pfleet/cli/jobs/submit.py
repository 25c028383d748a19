"""``submit``: publish a job, through the running node or with one of its own."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path
from typing import Any

import click

from p2pfleet.cli.jobs.estimate import show_estimate
from p2pfleet.cli.jobs.publication import Findings, finish, submit_embedded, submit_through
from p2pfleet.cli.jobs.remove import tell_fetched
from p2pfleet.cli.node.control import client_of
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
from p2pfleet.jobs.results.single_file import destination, write_results_file
from p2pfleet.jobs.submit.no_volunteer_timeout import PATIENCE_S
from p2pfleet.jobs.submit.request import alone_tolerances, make_request
from p2pfleet.node.data_dir import DataDir, folder_option, make_folder
from p2pfleet.node.scratch import scratch_folder


class _Submit(click.Command):
    """``--tolerance`` may stand alone or have a value, whatever follows it."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        return super().parse_args(ctx, alone_tolerances(args))


@click.command(cls=_Submit, epilog=exit_codes(ExitCode.NO_PEERS, ExitCode.DAMAGED, ExitCode.UNKEPT))
@click.argument("model", type=click.Path(path_type=Path), metavar="MODEL.onnx")
@click.argument("inputs", type=click.Path(path_type=Path), nargs=-1, required=True)
@click.option(
    "--quorum", type=click.IntRange(1, 32),
    help="How many volunteers have to agree on a unit (default: 2).",
)  # fmt: skip
@click.option(
    "--confidence", metavar="THETA", type=click.FloatRange(0.5, 1, max_open=True),
    help="Instead: how sure to be of each unit, as 0.999; as many agree as that takes.",
)  # fmt: skip
@click.option(
    "--assume-faulty", metavar="SHARE", type=click.FloatRange(0, 0.5, min_open=True),
    help="With --confidence: the share of volunteers taken for faulty (default: 0.1).",
)  # fmt: skip
@click.option(
    "--replicas-max", type=click.IntRange(1, 64),
    help="Give a unit up after so many replicas (default: twice what has to agree, and 3).",
)  # fmt: skip
@click.option(
    "--exact", is_flag=True,
    help="Compare outputs byte for byte (default: floating outputs within a tolerance, integers "
    "exactly).",
)  # fmt: skip
@click.option(
    "--tolerance", "tolerances", metavar="[NAME=ABS,REL]", multiple=True,
    help="Let the floating output NAME differ by ABS + REL x its largest element, as in "
    "y=1e-6,1e-4 (default for float32: 1e-5,1e-4). May be repeated. Alone, it means the default.",
)  # fmt: skip
@click.option(
    "--audit", metavar="SHARE", type=click.FloatRange(0, 1),
    help="The share of units that the publisher executes again before results are settled "
    "(default: 10 % of a small job, falling to 2 % of a large one, with --quorum and "
    "--confidence alike). 0 turns the sample off.",
)  # fmt: skip
@click.option(
    "--ringers", metavar="N", type=click.IntRange(0, RINGERS_MAX),
    help="Execute N hidden units here beforehand, to test volunteers by (default with "
    "--confidence: 2 % of the units, 30 s of them at most; else none).",
)  # fmt: skip
@click.option(
    "--model-class", metavar="NAME", default="any", show_default=True,
    help="The kind of work, by which records of volunteers are kept.",
)  # fmt: skip
@click.option(
    "--split", metavar="AXIS[:SIZE]", help="Cut inputs along AXIS into units of SIZE (default 1)."
)
@click.option(
    "--unit-seconds", metavar="SECONDS", type=click.FloatRange(0.01, 43200),
    help="Cut inputs along the axis of --split (default: 0) into units that take about so long; "
    "found out by running some here.",
)  # fmt: skip
@click.option("--name", help="What people will call the job (default: the model's file name).")
@click.option(
    "--purpose", metavar="TEXT", default="",
    help="What the job is for, in a short sentence: volunteers see it and may choose by it.",
)  # fmt: skip
@click.option(
    "--subject", type=click.Choice(SUBJECTS), default=OTHER, show_default=True,
    help="The field that it belongs to.",
)  # fmt: skip
@click.option(
    "--licence", metavar="SPDX", default="",
    help="The licence of the model and the results, as in CC-BY-4.0.",
)  # fmt: skip
@click.option(
    "--memory-mb", type=click.IntRange(16, 2**20), default=512, show_default=True,
    help="Memory that a unit may take.",
)  # fmt: skip
@click.option(
    "--cpu-s", type=click.FloatRange(0.001, 86400), default=60.0, show_default=True,
    help="Processor seconds that a unit may take.",
)  # fmt: skip
@click.option(
    "--output-mb", type=click.IntRange(1, 4096), default=64, show_default=True,
    help="Size that a unit's outputs may have.",
)  # fmt: skip
@click.option(
    "--lease-s", type=click.FloatRange(1, 86400), default=30.0, show_default=True,
    help="How long a volunteer may hold a unit without an answer.",
)  # fmt: skip
@click.option(
    "--window", "window_s", metavar="SECONDS",
    type=click.FloatRange(WINDOW_MIN_MS / 1000, WINDOW_MAX_MS / 1000),
    help="How long a volunteer that has an answer waits for others to have one, before it says "
    f"which (default: {Trust().window_ms / 1000:g}). Raise it where units take some volunteers "
    "longer than others.",
)  # fmt: skip
@click.option(
    "--shards", type=click.IntRange(1, MAX_SHARDS), metavar="NUMBER",
    help="In how many parts the units are worked on, each by volunteers of its own (default: one "
    f"for each {CROWD} volunteers that are connected). More of them for a network that is larger "
    "than what is seen from here.",
)  # fmt: skip
@click.option(
    "--expires-h", type=click.FloatRange(0.01, 720), default=24.0, show_default=True,
    help="When volunteers may forget the job; 30 days at most.",
)  # fmt: skip
@click.option(
    "--priority", type=click.Choice(PRIORITIES), default=PRIORITIES[NORMAL], show_default=True,
    help="Which of your own jobs volunteers do first; to others' jobs it makes no difference.",
)  # fmt: skip
@click.option(
    "--deadline", metavar="WHEN",
    help="Nobody computes after it, and units without an answer fail: 6h, or 2027-03-01T18:00.",
)  # fmt: skip
@click.option(
    "--budget", metavar="N", type=click.IntRange(1, BUDGET_MAX),
    help="Volunteers execute units N times at most, over the whole job; what is left then fails.",
)  # fmt: skip
@click.option(
    "--strict", is_flag=True,
    help="Refuse what would be warned of: above all a job whose answer depends on the last digits.",
)  # fmt: skip
@click.option(
    "--private", is_flag=True,
    help="Encrypt inputs and outputs: only volunteers that run a unit can read it (and everybody "
    "the model). This machine gives them the keys, so units wait while it is away.",
)  # fmt: skip
@click.option(
    "--volunteers", metavar="FILE|PEER,...",
    help="With --private: only these get keys. Peer ids, or a file with one a line.",
)  # fmt: skip
@click.option(
    "--key-delegate", metavar="PEER",
    help="With --private: this volunteer gives out keys while this machine is away (so --detach "
    "works), and can read everything. Its owner has to allow it: p2pfleet work allow YOUR-PEER.",
)  # fmt: skip
@click.option(
    "--anew", is_flag=True,
    help="Publish a new job, though the same one (model, inputs and terms) is under way.",
)  # fmt: skip
@click.option(
    "--dry-run",
    is_flag=True,
    help="Check everything, estimate what the job would take, and publish nothing.",
)
@click.option("--wait", is_flag=True, help="Wait until the job is over.")
@click.option(
    "--detach", is_flag=True,
    help="Return as soon as three volunteers keep the model and every input: then this machine may "
    "go, and come back for the results.",
)  # fmt: skip
@click.option("--wait-for-peers", is_flag=True, help="Wait for volunteers however long it takes.")
@click.option(
    "--output", "to", metavar="DIR|FILE", type=click.Path(path_type=Path),
    help="Wait, then write the results to DIR (new or empty), or the outputs alone to a .npz, "
    ".safetensors or .parquet file, as 'p2pfleet job results' does.",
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
    """Publish a job: run MODEL.onnx on every one of INPUTS.

    INPUTS are .npz, .npy, .safetensors or .parquet files, folders of them, or quoted patterns
    ('scans/*.npy'); each file is one work unit unless --split cuts it. The first line printed is
    the job's id; by then the job is on disk and survives everything.

    Before that the model and all inputs are checked, and the first unit is run three times in the
    local sandbox: volunteers' processors round differently, so a job whose answer changes when its
    input moves by a millionth is warned of (or refused, with --strict).

    Volunteers are strangers: with --confidence a unit is decided when the records of those who
    agree make its answer right with that probability, tested by hidden units whose answers this
    machine knows and by executing some of the certified ones again.

    A second submit of the same model and inputs with the same options goes on with the job that the
    first one published, as long as it is not over.

    If a node runs in the data folder it publishes the job. Else this command is the publisher until
    the job is over; when it is interrupted, 'p2pfleet run' goes on with the job. On a terminal
    Ctrl-C asks first: detach, go on waiting, or cancel the job.

    With --detach the publisher may leave: volunteers finish the job and keep the results until it
    comes back ('p2pfleet job results', or 'p2pfleet run'), or the job expires.
    """
    if detach and (wait or to is not None):
        raise P2pfleetError(
            "--detach returns before there are results, --wait and --output wait for them.",
            "Leave one of them out.",
            ExitCode.USAGE,
        )
    if detach and terms["private"] and terms["key_delegate"] is None:
        raise P2pfleetError(
            "--detach lets this machine go, and a private job needs it: nobody else has the keys.",
            "Name somebody whom you trust with all of it (--key-delegate), or leave --detach out "
            "and keep this machine on.",
            ExitCode.USAGE,
        )
    if terms["key_delegate"] is not None and not terms["private"]:
        raise P2pfleetError(
            "--key-delegate says who gives out keys, and only a private job has any.",
            "Give --private as well.",
            ExitCode.USAGE,
        )
    if terms["volunteers"] is not None and not terms["private"]:
        raise P2pfleetError(
            "--volunteers says who gets keys, and only a private job has any.",
            "Give --private as well.",
            ExitCode.USAGE,
        )
    request = {**make_request(model, inputs, **terms), "resume": not anew}
    if dry_run:
        return show_estimate(output, place, request)
    path, form = (None, None) if to is None else destination(to, None)
    patience_s = None if wait_for_peers else PATIENCE_S
    client = client_of(place)
    findings = Findings()
    with ExitStack() as held:
        results = path
        if form is not None:
            make_folder(place.folder)
            results = held.enter_context(scratch_folder(place.folder))
        elif path is not None:
            check_results_folder(path)
        try:
            if client.alive():
                must_wait = wait or detach or wait_for_peers or results is not None
                waits = patience_s if must_wait else -1.0
                found = submit_through(
                    client, place, output, request, results, waits, findings, detach
                )
            else:
                found = submit_embedded(
                    place, output, request, results, patience_s, findings, detach
                )
        except CommandFailed as failed:
            failed.document.setdefault("warnings", findings.warnings)
            failed.document.setdefault("terms", findings.terms)
            raise
        if form is not None and path is not None and results is not None:
            if found["settled"] and any(results.iterdir()):
                write_results_file(results, path, form)
            else:
                path = None
    if path is not None:
        tell_fetched(place, found)
    left = detach or findings.detached
    where = folder_option(place.folder) if left else None
    return finish(output, found, path, findings, where, place)
