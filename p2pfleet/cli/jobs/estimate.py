"""``submit --dry-run``: estimate a job's cost without publishing it."""

from __future__ import annotations

from typing import Any

from p2pfleet.cli.jobs.session import with_embedded_node, with_running_node
from p2pfleet.cli.output import Output, duration
from p2pfleet.core.errors import ExitCode
from p2pfleet.node.data_dir import DataDir


def show_estimate(output: Output, place: DataDir, request: dict[str, Any]) -> int:
    """Print the estimated cost of the job in ``request``."""
    from p2pfleet.api.link import Link, node_is_running

    async def body(link: Link) -> dict[str, Any]:
        return dict(await link.call("estimate", **request))

    if node_is_running(place):
        found = with_running_node(place.folder, body)
    else:
        found = with_embedded_node(output, place, body, "Nothing was published.")
    for text in found["warnings"]:
        output.note(f"warning: {text}")
    for text in found["notes"]:
        output.note(f"note: {text}")
    output.result(found, estimate_lines(found))
    output.note("Nothing was published.")
    return ExitCode.OK


def estimate_lines(found: dict[str, Any]) -> list[str]:
    """Format each estimate with its basis."""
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
