"""Publishing a job for somebody who waits: through the running node, or with one of our own."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pfleet.cli.jobs.custody import PATIENCE_S as KEEP_PATIENCE_S
from p2pfleet.cli.jobs.custody import keep_inside, keep_through
from p2pfleet.cli.jobs.interrupt_prompt import InterruptPrompt, wait_asking
from p2pfleet.cli.jobs.waiting import outcome, succeeded, verify_command, wait_inside, wait_through
from p2pfleet.cli.node.agreement import tell_address
from p2pfleet.cli.node.identity_setup import make_identity
from p2pfleet.cli.output import CommandFailed, Output
from p2pfleet.config.node_file import NodeConfig, load_config
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.node.data_dir import DataDir, check_network, folder_option, ready_folder
from p2pfleet.node.logs import log_to_file
from p2pfleet.node.signals import Interruptions

if TYPE_CHECKING:
    from p2pfleet.adapters.control.client import ControlClient
    from p2pfleet.node.app import RunningNode


class Findings:
    """What the checks found that did not stop the job, and the ``terms`` that the job got.

    ``resumed``: it was under way already. ``detached``: the person did not want to wait any more.
    """

    def __init__(self) -> None:
        self.warnings: list[str] = []
        self.notes: list[str] = []
        self.terms: dict[str, Any] = {}
        self.resumed = False
        self.detached = False

    def add(self, warnings: Sequence[str], notes: Sequence[str], terms: Mapping[str, Any]) -> None:
        """Remember more of them."""
        self.warnings += warnings
        self.notes += notes
        self.terms.update(terms)

    def show(self, output: Output) -> None:
        """Tell the person who publishes; the warnings stand in the JSON document as well."""
        if self.resumed:
            output.note("this job was under way already: going on with it (--anew: a new one)")
        for text in self.warnings:
            output.note(f"warning: {text}")
        for text in self.notes:
            output.note(f"note: {text}")


# ---- through the running node ----------------------------------------------------------------


def submit_through(
    client: ControlClient,
    place: DataDir,
    output: Output,
    request: dict[str, Any],
    results: Path | None,
    patience_s: float | None,
    findings: Findings,
    detach: bool = False,
) -> dict[str, Any]:
    """Publish with the node behind ``client``; negative patience: do not wait at all."""
    check_network(place, client.call("status")["network"])
    answer = client.call("submit", **request)
    job: str = answer["job"]
    output.early(job)
    findings.add(answer.get("warnings", ()), answer.get("notes", ()), answer.get("terms", {}))
    findings.resumed = answer.get("resumed", False)
    findings.show(output)
    if patience_s is not None and patience_s < 0:
        found: dict[str, Any] = client.call("job", job=job)
        return found
    where = folder_option(place.folder)

    def wait() -> dict[str, Any]:
        if detach:
            patience = None if patience_s is None else KEEP_PATIENCE_S
            keep = "keep this node running until the job is over"
            return keep_through(client, job, output, patience, keep)
        goes_on = "The node keeps the job and goes on with it."
        state = wait_through(client, job, output, patience_s, goes_on)
        if results is not None:
            client.call("results", job=job, output=str(results))
        return state

    try:
        waited = wait_asking(output, wait, lambda: client.call("cancel", job=job))
    except KeyboardInterrupt:
        raise CommandFailed(
            "interrupted.",
            f"The node goes on with the job: p2pfleet job watch {job[:12]}{where}",
            ExitCode.INTERRUPTED,
            {"job": {"id": job}},
        ) from None
    return client.call("job", job=job) if waited is None else waited


# ---- with a node of our own ------------------------------------------------------------------


def submit_embedded(
    place: DataDir,
    output: Output,
    request: dict[str, Any],
    results: Path | None,
    patience_s: float | None,
    findings: Findings,
    detach: bool = False,
) -> dict[str, Any]:
    """Publish with a node that runs for as long as this command; the same arguments and answer."""
    from p2pfleet.cli.embedded import with_node

    config = own_node(output, place)
    where = folder_option(config.data_dir)
    go_on = f"The job is kept, and goes on with: p2pfleet run{where}"
    published: list[str] = []
    doubt = InterruptPrompt(output)

    async def publish(node: RunningNode) -> dict[str, Any]:
        import msgspec

        from p2pfleet.node.app import SubmitRequest

        job = await node.submit(
            msgspec.convert(request, SubmitRequest),
            lambda draft: findings.add(draft.warnings, draft.notes, draft.terms()),
        )
        published.append(job.hex())
        findings.resumed = not findings.terms
        output.early(job.hex())
        findings.show(output)
        if not detach:
            found = await doubt.wait(
                partial(wait_inside, node, job, output, patience_s, go_on),
                partial(node.cancel, job),
            )
            if found is not None:
                if results is not None:
                    await node.results(job, results)
                return found
            findings.detached = True
        patience = None if patience_s is None else KEEP_PATIENCE_S
        return await keep_inside(node, job, output, patience, f"p2pfleet run{where}")

    interrupted = True
    try:
        with Interruptions().raised():
            make_identity(output, config.data_dir, config.network)
            ended = with_node(
                config,
                publish,
                stop_note=lambda: output.note("stopping (again: at once)"),
                instead=doubt.taken,
            )
        if ended.result is not None:
            return ended.result
        interrupted = ended.interrupted
    except KeyboardInterrupt:
        pass
    if not published:
        raise P2pfleetError(
            "interrupted before the job was published.", "Nothing is left of it.",
            ExitCode.INTERRUPTED,
        )  # fmt: skip
    raise CommandFailed(
        "interrupted." if interrupted else "the node was told to stop.",
        f"{go_on}   Its results then: p2pfleet job results {published[0][:12]} --output DIR{where}",
        ExitCode.INTERRUPTED if interrupted else ExitCode.FAILED,
        {"job": {"id": published[0]}},
    )


def own_node(output: Output, place: DataDir) -> NodeConfig:
    """How to run a publisher for as long as a command lasts; it logs to a file."""
    ready_folder(place)
    config = load_config(None, data_dir=place.folder, network=place.network, roles=("publisher",))
    tell_address(output, config)
    log_to_file(config.data_dir / "submit.log", "debug" if output.debug else config.log_level)
    return config


def finish(
    output: Output,
    found: dict[str, Any],
    results: Path | None,
    findings: Findings,
    detached: str | None = None,
    place: DataDir | None = None,
) -> int:
    """Show how the job stands and what to do next; the exit code of the command.

    ``detached``: the option that names the data folder, where others keep the job from now on.
    ``place``: where the publisher's identity is, for the command that verifies the results.
    """
    over = found["state"] != "active"
    document = {
        "job": found,
        "output": str(results) if results else None,
        "warnings": findings.warnings,
        "terms": findings.terms,
        "resumed": findings.resumed,
    }
    if not over and detached is not None:
        output.result(document, [])
        output.note(
            "This machine may go now. Its results later: "
            f"p2pfleet job results {found['id'][:12]} --output DIR{detached}"
        )
        return ExitCode.OK
    if not over:
        output.result(document, [])
        output.note(f"published {found['units']} units; see: p2pfleet job watch {found['id'][:12]}")
        return ExitCode.OK
    for line in [] if output.as_json else outcome(found):
        output.note(line)
    if results is not None:
        output.note(f"results: {results}")
        if results.is_dir():
            output.note(f"check them: {verify_command(results, place)}")
        else:
            output.note(f"their proof: p2pfleet job results {found['id'][:12]} --output DIR")
    output.result(document, [])
    return ExitCode.OK if succeeded(found) else ExitCode.FAILED
