"""The ``energy`` command: energy use and cost, with the method behind each figure."""

import csv
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing
from typing import Literal

import click

from p2pfleet.adapters.control.client import NoNode, start_advice
from p2pfleet.cli.options import located, parse_job_text
from p2pfleet.cli.output import Output, exit_codes, table
from p2pfleet.config.node_file import load_config
from p2pfleet.core.errors import ExitCode, suggest, usage_error
from p2pfleet.core.model.metering import WITHOUT_GPU
from p2pfleet.node.data_dir import DataDir
from p2pfleet.node.project.transitions import with_or_without_node
from p2pfleet.ports.replies.energy import ENERGY, LedgerRow, LedgerView

# Copied from p2pfleet.energy.usage, which need not be imported if a node is running.
DAYS_MAX = 1000
WEEK = 7


@click.command(epilog=exit_codes(ExitCode.NO_NODE, ExitCode.DAMAGED))
@click.option("--csv", "as_csv", is_flag=True, help="Print CSV, with separate rows per method.")
@click.option(
    "--days", type=click.IntRange(1, DAYS_MAX), default=WEEK, show_default=True, metavar="N",
    help="Cover the last N days in local time, including today.",
)  # fmt: skip
@click.option(
    "--job", "job", metavar="ID", type=parse_job_text, help="Show only this job and its units."
)
@located
def energy(output: Output, place: DataDir, as_csv: bool, days: int, job: str | None) -> int:
    """Show this node's energy use by day, job and unit.

    Each figure names its method and whether it is measured or estimated; figures from different
    methods are not added up. Cost, CO2 and solar share are shown where known. The data comes from
    the running node, or from the data folder if no node is running.
    """
    if as_csv and output.as_json:
        raise usage_error("--csv and --json cannot be combined.", "Use only one of them.")
    found = read_energy(place, days, job)
    if as_csv:
        from p2pfleet.energy.usage import CSV_COLUMNS

        levels = {"day": found["days"], "job": found["jobs"], "unit": found["units"]}
        print_csv(CSV_COLUMNS, ({"row": one, **row} for one in levels for row in levels[one]))
        output.note(WITHOUT_GPU)
    else:
        output.result(found, lines_of(found))
    return ExitCode.OK


def read_energy(place: DataDir, days: int, job: str | None) -> LedgerView:
    """Return ``ledger_view`` from the running node, or from the data folder if none is running."""
    return with_or_without_node(
        place.folder,
        lambda client: ENERGY.call_sync(client, days=days, job=job),
        lambda: _stored_energy(place, days, job),
        certain=True,
    )


def _stored_energy(place: DataDir, days: int, job: str | None) -> LedgerView:
    folder = place.folder
    if not (folder / "node.sqlite").is_file():
        raise NoNode(
            f"No node is running in {folder}, and no energy was ever metered there.",
            start_advice(),
            ExitCode.NO_NODE,
        )
    from p2pfleet.adapters.store import SqliteStore, lock_data_dir
    from p2pfleet.energy.usage import ledger_view
    from p2pfleet.runtime.power.metering import local_day

    meter = load_config(None, data_dir=folder, network=place.network).meter
    advice = suggest("Run '{}' without --job to list the jobs that used energy.", "energy")
    with lock_data_dir(folder), closing(SqliteStore.open(folder / "node.sqlite")) as store:
        jobs = [] if job is None else store.find_jobs(job)
        if job is not None and len(jobs) != 1:
            problem = "is ambiguous" if jobs else "is not known"
            raise usage_error(f"The job {job!r} {problem} in this folder.", advice)
        today = local_day(time.time_ns() // 1_000_000)
        return ledger_view(store.energy, meter, today, days=days, job=jobs[0] if jobs else None)


def print_csv(columns: Sequence[str], rows: Iterable[Mapping[str, object]]) -> None:
    """Print a header and these ``columns`` of ``rows``. A missing value or ``None`` is empty."""
    writer = csv.DictWriter(sys.stdout, columns, extrasaction="ignore", lineterminator="\n")
    writer.writeheader()
    writer.writerows(rows)
    sys.stdout.flush()


def lines_of(found: LedgerView) -> list[str]:
    """Format the energy report as text."""
    if not found["days"]:
        return [
            f"no energy was metered from {found['since']} to {found['until']}",
            *_foot(found),
        ]
    lines = [f"from {found['since']} to {found['until']}:"]
    lines += _table(found, "totals", "for")
    lines += ["", "by day:", *_table(found, "days", "day", "for")]
    if found["jobs"]:
        lines += ["", "by job:", *_table(found, "jobs", "job")]
    if found["units"]:
        lines += ["", "by unit:", *_table(found, "units", "unit")]
    left_out = found["left_out"]
    if left_out["jobs"]:
        lines.append(f"({left_out['jobs']} more jobs are not shown; use a smaller --days)")
    if left_out["units"]:
        lines.append("(more units are not shown)")
    return lines + _foot(found)


def _foot(found: LedgerView) -> list[str]:
    lines = ["", "assumptions:", *(f"- {each}" for each in found["assumptions"])]
    if found["method"] is not None:
        lines += ["", f"current method: {found['method']}"]
        lines += [f"- {each}" for each in found["missing"]]
    return lines


def _table(
    found: LedgerView,
    level: Literal["totals", "days", "jobs", "units"],
    *names: Literal["for", "day", "job", "unit"],
) -> list[str]:
    money = found["currency"] or "cost"
    headings = (
        *names, "method", "figure", "energy", "units", "J/unit", money, "CO2 g", "solar %", "wear",
    )  # fmt: skip
    rows = [
        (
            *(str(row[name])[:12] for name in names),
            row["method"],
            "measured" if row["measured"] else "estimate",
            _energy(row),
            row["units"],
            "" if row["joules_a_unit"] is None else f"{row['joules_a_unit']:.3f}",
            _known(row["cost"], row["cost_known"], 4),
            _known(row["carbon_g"], row["carbon_known"], 1),
            _known(None if row["solar_share"] is None else row["solar_share"] * 100,
                   row["solar_known"], 0),
            _known(row["wear"], row["battery_known"], 4),
        )
        for row in found[level]
    ]  # fmt: skip
    return table(headings, rows)


def _energy(row: LedgerRow) -> str:
    """Format an amount in joules, or in kilowatt-hours once it is large enough."""
    return f"{row['joules']:.3f} J" if row["joules"] < 10_000 else f"{row['kwh']:.4f} kWh"


def _known(value: float | None, part: float, digits: int) -> str:
    """Format a figure, with the share of the energy that it covers unless that is all."""
    if value is None:
        return "unknown"
    return f"{value:.{digits}f}" + ("" if part > 0.995 else f" (of {part * 100:.0f} %)")
