"""``job retry``: republish the units of a job that have no result, optionally with new limits."""

from __future__ import annotations

from typing import Any

import click

from p2pfleet.cli.node.control import client_of
from p2pfleet.cli.options import common, located, parse_job_text
from p2pfleet.cli.output import Output, exit_codes
from p2pfleet.core.errors import ExitCode
from p2pfleet.core.model.job import BUDGET_MAX
from p2pfleet.node.data_dir import DataDir


@click.command(epilog=exit_codes(ExitCode.NO_NODE))
@click.argument("job_id", metavar="ID", type=parse_job_text)
@click.option("--memory-mb", type=click.IntRange(16, 2**20), help="Memory limit per unit, in MiB.")
@click.option(
    "--cpu-s", type=click.FloatRange(0.001, 86400), help="CPU time limit per unit, in seconds."
)
@click.option(
    "--output-mb", type=click.IntRange(1, 4096), help="Output size limit per unit, in MiB."
)
@click.option(
    "--lease-s", type=click.FloatRange(1, 86400),
    help="Seconds a volunteer may hold a unit without returning a result.",
)  # fmt: skip
@click.option(
    "--replicas-max", type=click.IntRange(1, 64), help="Fail a unit after this many replicas."
)
@click.option("--deadline", metavar="WHEN", help="As for submit (default: none).")
@click.option(
    "--budget", type=click.IntRange(1, BUDGET_MAX), metavar="N",
    help="As for submit (default: none).",
)  # fmt: skip
@located
@common
@click.pass_obj
def retry(output: Output, /, place: DataDir, job_id: str, **limits: Any) -> None:
    """Republish the units of one of your finished jobs that have no result.

    This creates a new job and prints its id. It uses the first job's options, except those given
    here. 'p2pfleet job results' for the first job also writes the retry's results, to retry/. The
    model and inputs must still be at their original paths.
    """
    changes = {name: value for name, value in limits.items() if value is not None}
    client = client_of(place)
    answer: dict[str, Any] = client.call("retry", job=job_id, changes=changes)
    found: dict[str, Any] = client.call("job", job=answer["job"])
    for text in answer["warnings"]:
        output.note(f"warning: {text}")
    output.result(
        {"job": found, "warnings": answer["warnings"], "terms": answer["terms"]}, [found["id"]]
    )
    output.note(f"published {found['units']} units; see: p2pfleet job watch {found['id'][:12]}")
