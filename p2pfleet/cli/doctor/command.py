"""``doctor``: whether this machine can volunteer, and what to do where it cannot."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click
import msgspec

from p2pfleet.cli.doctor.finding import CheckContext, Finding
from p2pfleet.cli.options import common, located
from p2pfleet.cli.output import Output, exit_codes
from p2pfleet.config.network_file import NETWORK_FILE
from p2pfleet.config.node_file import NODE_FILE, load_config
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.node.data_dir import DataDir, folder_option

ANSWER_S = 5.0


@click.command(epilog=exit_codes())
@located
@common
@click.pass_obj
def doctor(output: Output, place: DataDir) -> None:
    """Examine everything that a volunteer needs, and say what to do about what is wrong.

    It works before any node runs; with one it looks at that node, and knows more. The sandbox is
    tried out: --json lists each of its properties.

    Exits with 1 if there is a problem, with 0 if there are only warnings.
    """
    import trio

    patient, found = _patient(place)
    sandbox, more = trio.run(_examine, patient)
    found += more
    fit = all(one.level != "problem" for one in found)
    output.result(
        {
            "fit": fit,
            "checks": msgspec.to_builtins(found),
            "sandbox": sandbox,
            "running": patient.status is not None,
        },
        _lines(found, patient),
    )
    if not fit:
        raise SystemExit(ExitCode.FAILED)


def _patient(place: DataDir) -> tuple[CheckContext, list[Finding]]:
    """What there is to examine; a configuration that does not hold is the first finding."""
    from p2pfleet.node.telemetry_setup import read_sources

    folder, name = place.folder, "configuration"
    config = None
    if place.network is None and not (folder / NETWORK_FILE).exists():
        advice = f"Run: p2pfleet init{folder_option(folder)}"
        found = Finding(name, "warning", f"{folder} is not set up", advice)
    else:
        try:
            config = load_config(
                None, data_dir=folder, network=place.network, read_sections=read_sources
            )
            found = Finding(name, "ok", f"{folder / NODE_FILE}")
        except P2pfleetError as error:
            found = Finding(name, "problem", error.message.strip(), error.advice)
    status, silent = _ask(folder)
    return CheckContext(folder, config, status), [found, *silent]


def _ask(folder: Path) -> tuple[dict[str, Any] | None, list[Finding]]:
    """What the node that runs there says of itself; or that it is there, and says nothing."""
    from p2pfleet.adapters.control.client import ControlClient

    try:
        return ControlClient(folder, ANSWER_S).call("status"), []
    except P2pfleetError as error:
        if isinstance(
            error.__cause__, FileNotFoundError | NotADirectoryError | ConnectionRefusedError
        ):
            return None, []
        return None, [Finding("node", "problem", error.message, error.advice)]


async def _examine(patient: CheckContext) -> tuple[dict[str, Any], list[Finding]]:
    """Everything, in the order in which it is told; whatever waits, waits at the same time."""
    import trio

    from p2pfleet.cli.doctor import installation, machine, network, sensors

    sandbox: dict[str, Any] = {}
    answering: list[Finding] = []

    async def try_sandbox() -> None:
        # The running node's own word counts: a service may be denied what this shell is not.
        sandbox.update(await _look() if patient.status is None else patient.status["sandbox"])

    async def ask_bootstrap() -> None:
        answering.append(await network.bootstrap(patient))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(try_sandbox)
        nursery.start_soon(ask_bootstrap)
    return sandbox, [
        _sandbox(sandbox, patient),
        installation.folder(patient),
        *installation.agreement(patient),
        *installation.versions(patient),
        machine.clock(patient),
        machine.disk(patient),
        *((machine.memory(patient),) if patient.volunteers else ()),
        machine.descriptors(patient),
        *answering,
        network.peers(patient),
        network.reachability(patient),
        *(sensors.sensors(patient) if patient.volunteers else ()),
        *((machine.meter(patient),) if patient.volunteers else ()),
    ]


async def _look() -> dict[str, Any]:
    from p2pfleet.adapters.sandbox import open_executors
    from p2pfleet.runtime.views import sandbox_view

    async with open_executors() as executors:
        return sandbox_view(executors.strangers.report)


def _sandbox(sandbox: dict[str, Any], patient: CheckContext) -> Finding:
    grade = sandbox["grade"]
    seen = f"grade {grade}{': ' if sandbox['reason'] else ''}{sandbox['reason']}"
    if grade == "A":
        return Finding("sandbox", "ok", f"{seen}, strangers' models are locked in")
    if not patient.volunteers:
        return Finding("sandbox", "ok", f"{seen} This node runs no strangers' work anyway.")
    return Finding("sandbox", "warning" if grade == "B" else "problem", seen, sandbox["advice"])


def _lines(found: Sequence[Finding], patient: CheckContext) -> list[str]:
    lines = []
    for one in found:
        lines.append(f"{one.level:<9}{one.check:<15}{' '.join(one.seen.split())}")
        if one.advice:
            lines.append(f"{'':<24}-> {one.advice}")
    problems = sum(one.level == "problem" for one in found)
    if problems:
        last = f"{problems} to mend before this machine can volunteer."
    elif not patient.volunteers:
        last = "Nothing is in this node's way."
    else:
        last = "This machine can run strangers' work."
    return [*lines, "", last]
