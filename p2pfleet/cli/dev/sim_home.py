"""``p2pfleet sim --home``: the speed-up of whole jobs over a laptop on a home line."""

from __future__ import annotations

import math
import time
from pathlib import Path
from typing import TYPE_CHECKING, Literal

import click
import msgspec

from p2pfleet.cli.output import Output, table
from p2pfleet.core.errors import ExitCode

if TYPE_CHECKING:
    from p2pfleet.sim.home.setting import Setting, Workload

HOURS = 6.0
NEWS_S = 10.0


def run_home(
    output: Output,
    jobs: str,
    volunteers: str | None,
    hours: float | None,
    seed: int,
    quorum: int | Literal["trusted"] | None,
) -> None:
    """Run each of ``jobs`` with each number of ``volunteers``, and print a table."""
    from p2pfleet.sim.home.report import (
        HEADINGS,
        LEFT_OUT,
        LOSS_HEADINGS,
        legend,
        loss_row,
        row,
        sleep_lines,
    )
    from p2pfleet.sim.home.run import run

    workloads, setting = _inputs(jobs, hours)
    setting = msgspec.structs.replace(setting, quorum=quorum or setting.quorum)
    counts = [setting.volunteers] if volunteers is None else _counts(volunteers)
    told = time.monotonic()

    def news(text: str) -> None:
        nonlocal told
        if time.monotonic() - told >= NEWS_S:
            told = time.monotonic()
            output.note(text)

    results = [
        run(workload, msgspec.structs.replace(setting, volunteers=count), seed, news)
        for workload in workloads
        for count in counts
    ]
    done = all(result.settled == result.rows for result in results)
    network = {**msgspec.structs.asdict(setting), "volunteers": counts}
    document = {"done": done, "seed": seed, "jobs": workloads, "network": network}
    document |= {"runs": results, "left_out": LEFT_OUT}
    lines = [*table(HEADINGS, [row(result) for result in results]), ""]
    lines += [*table(LOSS_HEADINGS, [loss_row(result) for result in results]), ""]
    lines += [*sleep_lines(results), *legend(setting)]
    output.result(msgspec.to_builtins(document), lines)
    if not done:
        raise SystemExit(ExitCode.FAILED)


def _inputs(jobs: str, hours: float | None) -> tuple[list[Workload], Setting]:
    from p2pfleet.sim.home.setting import ROWS_MAX, WORKLOADS, Setting, load

    names = list(WORKLOADS) if jobs == "all" else jobs.lower().split(",")
    if jobs.endswith(".toml"):
        workload, setting = load(Path(jobs))
        workloads = [workload]
    elif set(names) <= WORKLOADS.keys():
        workloads, setting, hours = [WORKLOADS[name] for name in names], Setting(), hours or HOURS
    else:
        raise click.UsageError(f"--home takes {', '.join(WORKLOADS)}, 'all', or a .toml file.")
    if hours is not None:
        if math.isnan(hours):
            raise click.UsageError("--hours takes a number, such as 6.")
        workloads = [workload.lasting(hours, setting.cores) for workload in workloads]
    if (rows := max(workload.rows for workload in workloads)) > ROWS_MAX:
        raise click.UsageError(f"the job has {rows:,} rows, over {ROWS_MAX:,}; lower --hours.")
    return workloads, setting


def _counts(text: str) -> list[int]:
    from p2pfleet.sim.home.setting import VOLUNTEERS_MAX

    try:
        counts = [int(count) for count in text.split(",")]
    except ValueError:
        raise click.UsageError("--volunteers takes numbers, such as 1,5,50.") from None
    if not all(0 <= count <= VOLUNTEERS_MAX for count in counts):
        raise click.UsageError(f"--volunteers takes numbers from 0 to {VOLUNTEERS_MAX}.")
    return counts
