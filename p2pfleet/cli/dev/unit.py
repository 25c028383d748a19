"""``unit``: run a single work unit of a job locally, for debugging."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import click

from p2pfleet.cli.jobs.reattach import FIND_S, connected
from p2pfleet.cli.jobs.session import is_embedded, with_job_node
from p2pfleet.cli.node.control import sandbox_text
from p2pfleet.cli.options import located, parse_job_text
from p2pfleet.cli.output import Output, exit_codes, table
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.node.data_dir import DataDir
from p2pfleet.ports.control import Link
from p2pfleet.ports.replies.sandbox import RUN_UNIT, LimitView, TensorView, UnitRun

_FAULTS = {
    "model": "the model failed",
    "input": "the input does not fit the model",
    "memory": "the memory limit was reached",
    "cpu": "the CPU time limit was reached",
    "output": "the outputs violate the job's limits or signature",
    "wall": "the wall-clock time limit was reached",
    "killed": "this node stopped the unit",
    "crash": "the child process crashed",
}
_CONSEQUENCES = {
    "fails": "a volunteer would report the unit as failed",
    "releases": "a volunteer would leave the unit to others, without a penalty",
}


@click.group()
def unit() -> None:
    """Debug single work units of a job."""


@unit.command(epilog=exit_codes(ExitCode.NO_NODE, ExitCode.DAMAGED))
@click.argument("job_id", metavar="JOB", type=parse_job_text)
@click.argument("number", metavar="UNIT", type=click.IntRange(0, 2**32 - 1))
@located
def run(output: Output, place: DataDir, job_id: str, number: int) -> int:
    """Run unit UNIT of JOB in the local sandbox, as a volunteer would.

    Units are numbered from 0. The result is shown and discarded: nothing is claimed, voted on or
    sent. Data that is not in the data folder is fetched from the network.

    Exits with 0 if the unit ran and matches the certified result, if any. Exits with 1 if the model
    was refused, or the unit hit a limit, failed or gave a different result.
    """
    from p2pfleet.ports.bulk import BlobNotFound

    async def body(link: Link) -> UnitRun:
        try:
            return await RUN_UNIT.call(link, job=job_id, unit=number)
        except P2pfleetError as error:
            # A node that has just started has nobody to fetch from yet.
            if not (is_embedded(link) and isinstance(error.__cause__, BlobNotFound)):
                raise
        if not await connected(link, FIND_S):
            raise P2pfleetError(
                f"The folder {place.folder} lacks data that the unit needs, and no other node "
                "answered.",
                "Try again when the publisher or a volunteer of the job is online.",
                ExitCode.NO_NODE,
            )
        return await RUN_UNIT.call(link, job=job_id, unit=number)

    found = with_job_node(output, place, body)
    output.result(found, lines_of(found))
    worked = found["fault"] is None and found["agrees"] is not False
    return ExitCode.OK if worked else ExitCode.FAILED


def lines_of(found: UnitRun) -> Iterator[str]:
    """Format the reply of ``unit_run`` for the terminal."""
    yield _line("job", f"{found['job'][:12]} ({found['name']}), unit {found['unit']}")
    yield _line("publisher", found["publisher"])
    yield _line("sandbox", sandbox_text(found["sandbox"]))
    limits = found["limits"]
    yield _line("memory", _limit(limits["memory_mb"], "MiB"))
    yield _line("processor", _limit(limits["cpu_s"], "s"))
    yield _line("output", _limit(limits["output_mb"], "MiB"))
    if found["beyond"]:
        yield _line("note", f"this node would decline the job: {found['beyond']}")
    yield _line("model", f"{found['model']['bytes']} bytes, {_admission(found)}")
    yield from _tensors("inputs", found["inputs"])
    if found["fault"] is not None:
        fault = found["fault"]
        yield ""
        yield f"{_FAULTS.get(fault['kind'], fault['kind'])}: {fault['reason']}"
        yield _CONSEQUENCES[found["volunteer"]]
        return
    yield from _tensors("outputs", found["outputs"])
    yield ""
    yield _line("digest", f"{found['digest']} ({found['output_bytes']} bytes)")
    yield _line("took", f"{found['cpu_ms']} ms of CPU time, {found['wall_ms']} ms elapsed")
    yield _line("certified", _certified(found))


def _line(key: str, text: str) -> str:
    return f"{key:<11}{text}"


def _limit(row: LimitView, unit_name: str) -> str:
    by = "the job's limit" if row["job"] <= row["owner"] else "the owner's limit"
    return (
        f"{row['applied']:g} {unit_name}: {by} "
        f"(the job asks for {row['job']:g}, the owner grants {row['owner']:g})"
    )


def _admission(found: UnitRun) -> str:
    admitted = found["model"]["admitted"]
    if admitted is None:
        return "not checked"
    return "admitted and loaded" if admitted else "not admitted"


def _tensors(what: str, tensors: list[TensorView]) -> list[str]:
    if not tensors:
        return []
    rows = [
        (
            tensor["name"], tensor["dtype"], str(tensor["shape"]), tensor["bytes"],
            _first(tensor["first"]),
        )
        for tensor in tensors
    ]  # fmt: skip
    return ["", *table((what, "dtype", "shape", "bytes", "first values"), rows)]


def _first(values: Sequence[object]) -> str:
    return " ".join(f"{value:.6g}" if isinstance(value, float) else str(value) for value in values)


def _certified(found: UnitRun) -> str:
    if found["agrees"] is None and found["batch"] is not None:
        return f"no certified output on this node (the unit is {found['state']})"
    if found["agrees"] is None:
        return f"no certificate on this node (the unit is {found['state']})"
    if found["agrees"]:
        return f"the same digest (the unit is {found['state']})"
    return f"DIFFERENT digest: {found['certified_digest']} (the unit is {found['state']})"
