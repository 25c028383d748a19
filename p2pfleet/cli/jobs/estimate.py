"""``submit --dry-run``: what a job would take, and nothing is published."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from p2pfleet.cli.jobs.publication import own_node
from p2pfleet.cli.node.control import client_of
from p2pfleet.cli.node.identity_setup import make_identity
from p2pfleet.cli.output import Output, duration
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.node.data_dir import DataDir, check_network
from p2pfleet.node.signals import Interruptions

if TYPE_CHECKING:
    from p2pfleet.node.app import RunningNode


def show_estimate(output: Output, place: DataDir, request: dict[str, Any]) -> int:
    """Tell what the job of ``request`` would take, through the running node or one of our own."""
    client = client_of(place)
    if client.alive():
        check_network(place, client.call("status")["network"])
        found: dict[str, Any] = client.call("estimate", **request)
    else:
        found = _inside(output, place, request)
    for text in found["warnings"]:
        output.note(f"warning: {text}")
    for text in found["notes"]:
        output.note(f"note: {text}")
    output.result(found, estimate_lines(found))
    output.note("Nothing was published.")
    return ExitCode.OK


def _inside(output: Output, place: DataDir, request: dict[str, Any]) -> dict[str, Any]:
    from p2pfleet.cli.embedded import with_node

    config = own_node(output, place)

    async def ask(node: RunningNode) -> dict[str, Any]:
        import msgspec

        from p2pfleet.node.app import SubmitRequest

        return await node.estimate(msgspec.convert(request, SubmitRequest))

    with Interruptions().raised():
        make_identity(output, config.data_dir, config.network)
        ended = with_node(config, ask, stop_note=lambda: output.note("stopping (again: at once)"))
    if ended.result is None:
        raise P2pfleetError("interrupted.", "Nothing was published.", ExitCode.INTERRUPTED)
    return ended.result


def estimate_lines(found: dict[str, Any]) -> list[str]:
    """Every estimate with what it rests on, for a person."""
    seconds, moved = found["seconds"], found["transfer_bytes"]
    hours, kwh = found["cpu_hours"], found["energy_kwh"]
    rows = {
        "unit_seconds": ("a unit", f"{found['unit_seconds']:.2g} s"),
        "replicas": ("replicas", f"{found['replicas']} a unit, {found['executions']} in all"),
        "cpu_hours": ("processor", f"{hours:g} hours" if hours >= 0.1 else f"{hours * 3600:.2g} s"),
        "transfer_bytes": ("transfer", f"{moved / 1e6:.2g} MB" if moved < 1e9 else
                           f"{moved / 1e9:.2g} GB"),
        "energy_kwh": ("energy", f"{kwh:g} kWh" if kwh >= 0.01 else f"{kwh * 3.6e6:.2g} J"),
        "seconds": ("time", "" if seconds is None else duration(max(1.0, seconds))),
    }  # fmt: skip
    reasons = found["rests_on"]
    return [
        f"{'units':<11}{found['units']}",
        *(
            f"{name:<11}{f'about {text}' if text else 'unknown'}  ({reasons[key]})"
            for key, (name, text) in rows.items()
        ),
    ]
