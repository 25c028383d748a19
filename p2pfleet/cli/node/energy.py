"""``energy``: what this node used, what it cost, and what each figure rests on."""

from __future__ import annotations

import csv
import io
import sys
from typing import Any

import click

from p2pfleet.cli.options import common, located, parse_job_text
from p2pfleet.cli.output import Output, exit_codes, table
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.node.data_dir import DataDir

# Those of p2pfleet.energy.usage, which is not imported where a node answers.
DAYS_MAX = 1000
WEEK = 7


def _job_text(_: click.Context, __: click.Parameter, value: str | None) -> str | None:
    return None if value is None else parse_job_text(value)


@click.command(epilog=exit_codes(ExitCode.NO_NODE, ExitCode.DAMAGED))
@click.option("--csv", "as_csv", is_flag=True, help="For a spreadsheet; no sums over methods.")
@click.option(
    "--days", type=click.IntRange(1, DAYS_MAX), default=WEEK, show_default=True, metavar="N",
    help="The last N days by this machine's calendar, today included.",
)  # fmt: skip
@click.option(
    "--job", "job", metavar="ID", callback=_job_text, help="Only this job, and its units."
)
@located
@common
@click.pass_obj
def energy(output: Output, place: DataDir, as_csv: bool, days: int, job: str | None) -> int:
    """Show the energy that this node used, by day, job and unit.

    Each figure says by which method it came about, and whether it was measured or is an estimate;
    different methods are not added up. Cost, CO2 and the sun's part are shown as far as they are
    known. The running node is asked; where none runs, the data folder is read.
    """
    if as_csv and output.as_json:
        raise P2pfleetError(
            "--csv and --json do not go together.", "Give one of them.", ExitCode.USAGE
        )
    from p2pfleet.adapters.control.client import ControlClient

    client = ControlClient(place.folder)
    found: dict[str, Any]
    if client.alive():
        found = client.call("energy", days=days, job=job)
    else:
        from p2pfleet.cli.node.energy_offline import energy_offline

        found = energy_offline(place, days, job)
    if as_csv:
        _csv(found)
    else:
        output.result(found, lines_of(found))
    return ExitCode.OK


def _csv(found: dict[str, Any]) -> None:
    from p2pfleet.energy.usage import CSV_COLUMNS

    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    writer.writerow(CSV_COLUMNS)
    for level in ("day", "job", "unit"):
        for row in found[f"{level}s"]:
            values = ({"row": level, **row}.get(name) for name in CSV_COLUMNS)
            writer.writerow(["" if value is None else value for value in values])
    click.echo(text.getvalue(), nl=False)
    sys.stdout.flush()


def lines_of(found: dict[str, Any]) -> list[str]:
    """The ledger for a person."""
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
        lines.append(f"({left_out['jobs']} more jobs are not shown; ask with fewer --days)")
    if left_out["units"]:
        lines.append("(more units are not shown)")
    return lines + _foot(found)


def _foot(found: dict[str, Any]) -> list[str]:
    lines = ["", "what this rests on:", *(f"- {each}" for each in found["assumptions"])]
    if found["method"] is not None:
        lines += ["", f"metered now: {found['method']}"]
        lines += [f"- {each}" for each in found["missing"]]
    return lines


def _table(found: dict[str, Any], level: str, *names: str) -> list[str]:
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


def _energy(row: dict[str, Any]) -> str:
    """Joules as long as kilowatt-hours would be all zeros."""
    return f"{row['joules']:.3f} J" if row["joules"] < 10_000 else f"{row['kwh']:.4f} kWh"


def _number(value: float | None, digits: int) -> str:
    return "unknown" if value is None else f"{value:.{digits}f}"


def _known(value: float | None, part: float, digits: int) -> str:
    """A figure, and of how much of the energy it is one, if not of all."""
    text = _number(value, digits)
    if value is None or part > 0.995:
        return text
    return f"{text} (of {part * 100:.0f} %)"
