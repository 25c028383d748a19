"""The options that ``submit``, ``embed`` and ``classify`` share."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import click

from p2pfleet.cli.options import Command
from p2pfleet.cli.output import exit_codes
from p2pfleet.core.errors import ExitCode
from p2pfleet.core.model.job import (
    BUDGET_MAX,
    MAX_BATCH,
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
from p2pfleet.jobs.submit.request import alone_tolerances

EXIT_CODES = exit_codes(ExitCode.NO_PEERS, ExitCode.DAMAGED, ExitCode.UNKEPT)


def _option(*names: str, **settings: Any) -> Callable[..., Callable[[Any], Any]]:
    return partial(click.option, *names, **settings)


_MODES = [
    _option(
        "--local", is_flag=True,
        help="Run on a temporary network of volunteers on this machine. Needs no set-up.",
    ),
    _option(
        "--dry-run",
        is_flag=True,
        help="Run all checks and estimate the cost without publishing.",
    ),
    _option(
        "--detach", is_flag=True,
        help="Return once three volunteers store the model and every input. This machine can then "
        "go offline and fetch the results later.",
    ),
]  # fmt: skip

_TERMS = [
    _option(
        "--quorum", type=click.IntRange(1, 32),
        help="Number of volunteers that must agree on a unit (default: 2). 1 is the fast choice: "
        "the audits give the same error bound for about half the work, but a broken machine's "
        "errors get through up to that bound.",
    ),
    _option(
        "--confidence", metavar="THETA", type=click.FloatRange(0.5, 1, max_open=True),
        help="Instead of --quorum: the required probability that a unit is right, e.g. 0.999.",
    ),
    _option(
        "--assume-faulty", metavar="SHARE", type=click.FloatRange(0, 0.5, min_open=True),
        help="With --confidence: the assumed fraction of faulty volunteers (default: 0.1).",
    ),
    _option(
        "--replicas-max", type=click.IntRange(1, 64),
        help="Fail a unit after this many replicas (default: twice the votes needed, plus 3).",
    ),
    _option(
        "--exact", is_flag=True,
        help="Compare outputs byte for byte (default: floats within a tolerance, integers "
        "exactly). Floats then need volunteers of this machine's numeric class.",
    ),
    _option(
        "--tolerance", "tolerances", metavar="[NAME=ABS,REL]", multiple=True,
        help="Allow the float output NAME to differ by ABS + REL x its largest element, e.g. "
        "y=1e-6,1e-4 (float32 default: 1e-5,1e-4). Repeatable. Without a value: the default.",
    ),
    _option(
        "--audit", metavar="SHARE", type=click.FloatRange(0, 1),
        help="Fraction of units that the publisher re-executes before results are settled "
        "(default: 10 % up to 840 units, 84 units up to 4,200, 2 % up to 15,000, then 300 units or "
        "the square root of the job if that is more). With 0, no error bound is printed and "
        "volunteers of every numeric class take part.",
    ),
    _option(
        "--max-wrong", metavar="SHARE",
        help="Instead of --audit: audit enough units for an error bound of at most SHARE, e.g. "
        "0.1% or 0.001. That takes about 4.3 / SHARE audits, whatever the job's size.",
    ),
    _option(
        "--ringers", metavar="N", type=click.IntRange(0, RINGERS_MAX),
        help="Precompute N hidden units here to test volunteers (default with --confidence: 2 % of "
        "the units, at most 30 s of work; otherwise none).",
    ),
    _option(
        "--model-class", metavar="NAME", default="any", show_default=True,
        help="Category of work. Volunteers' reputation is tracked per class.",
    ),
    _option("--name", help="Display name of the job (default: the model's file name)."),
    _option(
        "--purpose", metavar="TEXT", default="",
        help="One short sentence on what the job is for. Volunteers see it and may choose by it.",
    ),
    _option(
        "--subject", type=click.Choice(SUBJECTS), default=OTHER, show_default=True,
        help="The job's field of research.",
    ),
    _option(
        "--licence", metavar="SPDX", default="",
        help="Licence of the model and the results, e.g. CC-BY-4.0.",
    ),
    _option(
        "--memory-mb", type=click.IntRange(16, 2**20),
        help="Memory limit per unit, in MiB (default: fitted from a trial run, at least 512).",
    ),
    _option(
        "--cpu-s", type=click.FloatRange(0.001, 86400),
        help="CPU time limit per unit, in seconds (default: fitted, at least 60).",
    ),
    _option(
        "--output-mb", type=click.IntRange(1, 4096),
        help="Output size limit per unit, in MiB (default: fitted, at least 64).",
    ),
    _option(
        "--lease-s", type=click.FloatRange(1, 86400),
        help="Seconds a volunteer may hold a unit without returning a result (default: fitted, at "
        "least 30).",
    ),
    _option(
        "--window", "window_s", metavar="SECONDS",
        type=click.FloatRange(WINDOW_MIN_MS / 1000, WINDOW_MAX_MS / 1000),
        help="Seconds a volunteer waits for other commitments before revealing its result. Raise "
        f"it if volunteers differ in speed (default: {Trust().window_ms / 1000:g}).",
    ),
    _option(
        "--shards", type=click.IntRange(1, MAX_SHARDS), metavar="NUMBER",
        help=f"Number of shards, each computed by its own volunteers (default: one per {CROWD} "
        "connected volunteers, and more for a long job). Raise it if the network is larger than "
        "this node sees.",
    ),
    _option(
        "--batch", type=click.IntRange(1, MAX_BATCH), metavar="N",
        help="Number of units that are scheduled and sent together; each keeps its own result "
        "(default: up to 2 s of work). 1 turns batches off.",
    ),
    _option(
        "--expires-h", type=click.FloatRange(0.01, 720), default=24.0, show_default=True,
        help="Hours until volunteers may discard the job (at most 30 days).",
    ),
    _option(
        "--priority", type=click.Choice(PRIORITIES), default=PRIORITIES[NORMAL], show_default=True,
        help="Priority among your own jobs. It does not affect other publishers' jobs.",
    ),
    _option(
        "--deadline", metavar="WHEN",
        help="Stop computing at this time and fail unfinished units: 6h, or 2027-03-01T18:00.",
    ),
    _option(
        "--budget", metavar="N", type=click.IntRange(1, BUDGET_MAX),
        help="Allow at most N unit executions in the whole job; the remaining units then fail.",
    ),
    _option(
        "--strict", is_flag=True,
        help="Treat warnings as errors, such as outputs that are sensitive to rounding.",
    ),
    _option(
        "--private", is_flag=True,
        help="Encrypt inputs and outputs (not the model) so that only a unit's volunteers can read "
        "them. This machine distributes the keys, so units wait while it is offline.",
    ),
    _option(
        "--volunteers", metavar="FILE|PEER,...",
        help="With --private: give keys only to these peer ids, or those in a file (one per line).",
    ),
    _option(
        "--key-delegate", metavar="PEER",
        help="With --private: a volunteer that distributes keys while this machine is offline (for "
        "--detach) and can read all data. Its owner must run: p2pfleet work allow YOUR-PEER.",
    ),
    _option(
        "--anew", is_flag=True,
        help="Publish a new job even if one with the same model, inputs and options is active.",
    ),
    _option("--wait", is_flag=True, help="Wait until the job ends."),
    _option("--wait-for-peers", is_flag=True, help="Wait for volunteers without a time limit."),
]  # fmt: skip


class PublishingCommand(click.Command):
    """``--tolerance`` may stand alone or have a value, whatever follows it."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        return super().parse_args(ctx, alone_tolerances(args))


def job_options(brief: bool = False) -> Callable[[Command], Command]:
    """Add the shared options to a command. With ``brief``, ``--help`` leaves out the terms."""

    def add(command: Command) -> Command:
        options = [mode() for mode in _MODES] + [term(hidden=brief) for term in _TERMS]
        for option in reversed(options):
            command = option(command)
        return command

    return add
