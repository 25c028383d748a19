"""``job retry``: publish again what a job left without an answer, with other limits."""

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
@click.option("--memory-mb", type=click.IntRange(16, 2**20), help="Memory that a unit may take.")
@click.option(
    "--cpu-s", type=click.FloatRange(0.001, 86400), help="Processor seconds that a unit may take."
)
@click.option(
    "--output-mb", type=click.IntRange(1, 4096), help="Size that a unit's outputs may have."
)
@click.option(
    "--lease-s", type=click.FloatRange(1, 86400),
    help="How long a volunteer may hold a unit without an answer.",
)  # fmt: skip
@click.option(
    "--replicas-max", type=click.IntRange(1, 64), help="Give a unit up after so many replicas."
)
@click.option("--deadline", metavar="WHEN", help="As for submit; else there is none.")
@click.option(
    "--budget", type=click.IntRange(1, BUDGET_MAX), metavar="N",
    help="As for submit; else there is none.",
)  # fmt: skip
@located
@common
@click.pass_obj
def retry(output: Output, /, place: DataDir, job_id: str, **limits: Any) -> None:
    """Publish again what an own job left without an answer when it ended.

    That makes a job of its own, with the terms of the first one but for the options given here, and
    its id is printed. 'p2pfleet job results' of the first job writes its results as well, into the
    folder retry/. The model and the inputs have to lie where they were.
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
