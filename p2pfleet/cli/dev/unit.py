"""``unit``: show the certificate of a job's work unit, or run the unit locally for debugging."""

from collections.abc import Iterator, Sequence

import click

from p2pfleet.cli.jobs.reattach import FIND_S, connected, current_job
from p2pfleet.cli.jobs.session import is_embedded, with_job_node
from p2pfleet.cli.node.control import sandbox_text
from p2pfleet.cli.options import located, parse_job_text
from p2pfleet.cli.output import Output, exit_codes, table
from p2pfleet.core.errors import Advice, ExitCode, P2pfleetError, suggest
from p2pfleet.node.data_dir import DataDir
from p2pfleet.ports.control import Link
from p2pfleet.ports.replies.certificates import CERTIFICATE, CertificateView, SignerView
from p2pfleet.ports.replies.peers import NAMES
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
_STATES = {
    "open": "it has no certified answer",
    "contested": "the votes contradict each other",
    "certified": "it has an answer, which is not final yet",
    "settled": "its answer is final",
}
_CONSEQUENCES = {
    "fails": "a volunteer would report the unit as failed",
    "releases": "a volunteer would leave the unit to others, without a penalty",
}


@click.group()
def unit() -> None:
    """Inspect and debug single work units of a job."""


@unit.command(epilog=exit_codes(ExitCode.NO_NODE, ExitCode.NO_PEERS))
@click.argument("job_id", metavar="JOB", type=parse_job_text)
@click.argument("number", metavar="[UNIT]", type=click.IntRange(0, 2**32 - 1), required=False)
@located
def show(output: Output, place: DataDir, job_id: str, number: int | None) -> int:
    """Show who signed unit UNIT of your JOB, whether the signatures are valid, and its audit.

    Units are numbered from 0. Without UNIT, show one with a dissenting vote, or else the first
    settled one. The signatures and the certificate are verified now, as 'verify' does it.

    Exits with 1 if the certificate is invalid.
    """

    async def body(link: Link) -> tuple[CertificateView, dict[str, str]]:
        job = (await current_job(link, output, job_id))["id"]
        return await CERTIFICATE.call(link, job=job, unit=number), await NAMES.call(link)

    found, names = with_job_node(output, place, body)
    output.result(found, certificate_lines(found, names))
    return ExitCode.FAILED if found["valid"] is False else ExitCode.OK


def certificate_lines(found: CertificateView, names: dict[str, str]) -> Iterator[str | Advice]:
    """Format the reply of ``certificate`` for the terminal."""
    yield _line("job", f"{found['job'][:12]} ({found['name']}), unit {found['unit']}")
    if found["published_in"] != found["job"]:
        yield _line("part", f"it was published in the job {found['published_in'][:12]}")
    if found["batch"] > 1:
        yield _line("batch", f"one answer and one certificate cover its {found['batch']} units")
    yield _line("state", f"{found['state']}: {_STATES.get(found['state'], found['reason'])}")
    yield _line("rule", f"{found['rule']}: {found['rule_text']}")
    yield _line("answer", _validity(found))
    yield _line("audit", found["audit_text"])
    if not (signers := found["signers"]):
        return
    weighs = any(one["checks"] is not None for one in signers)
    rows = [
        (
            _signer(one, names), one["role"], _answer(one), one["signature"],
            *([one["checks"]] if weighs else []), one["meaning"],
        )
        for one in signers
    ]  # fmt: skip
    weight = ["checks passed"] if weighs else []
    yield ""
    yield from table(("signer", "vote", "answer", "signature", *weight, "verdict"), rows)
    if any(one["role"] == "not counted" for one in signers) and found["digest"]:
        yield "A vote is not counted if, for example, it came too late or its signer was caught."
    yield suggest("See what the verdicts did to each signer with '{}'.", "reputation")


def _validity(found: CertificateView) -> str:
    if found["digest"] is None:
        return "none is certified"
    verdict = "valid" if found["valid"] else f"INVALID: {found['problem']}"
    return f"the output with the hash {found['digest'][:12]}; its certificate is {verdict}"


def _signer(signer: SignerView, names: dict[str, str]) -> str:
    peer = signer["peer"] or ""
    name = "the publisher" if signer["role"] == "audit" else names.get(peer, "")
    return f"{peer[-8:]} {name}".strip()


def _answer(signer: SignerView) -> str:
    return (signer["answer"] or "")[:12] + (" (endorsed)" if signer["endorsed"] else "")


@unit.command(epilog=exit_codes(ExitCode.NO_NODE, ExitCode.DAMAGED))
@click.argument("job_id", metavar="JOB", type=parse_job_text)
@click.argument("number", metavar="UNIT", type=click.IntRange(0, 2**32 - 1))
@located
def run(output: Output, place: DataDir, job_id: str, number: int) -> int:
    """Run unit UNIT of JOB in the local sandbox, as a volunteer would.

    Units are numbered from 0. The result is shown and discarded: nothing is claimed, voted on or
    sent. A missing model is fetched from the network, but an input only for a job of your own.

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
