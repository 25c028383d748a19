"""Check the owner's browser tabs: paired devices, and the browser for the GPU."""

from __future__ import annotations

from typing import Any

from p2pfleet.cli.doctor.finding import CheckContext, Finding
from p2pfleet.cli.node.control import device_text
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.node.projects import home_of
from p2pfleet.node.tabs.pairing import devices_file


def tabs(context: CheckContext) -> list[Finding]:
    """Return findings only for the kinds of tabs that the node has."""
    running = (context.status or {}).get("devices") or {}
    return [*_devices(context, running), *_gpu(context, running.get("gpu"))]


def _devices(context: CheckContext, running: dict[str, Any]) -> list[Finding]:
    try:
        count = len(devices_file(home_of(context.folder)).load().devices)
    except P2pfleetError as error:
        return [Finding("devices", "problem", error.message, error.advice)]
    config = context.config
    if running.get("problem"):
        return [Finding("devices", "warning", running["problem"])]
    if count:
        from p2pfleet.node.tabs.backend import BROWSER

        seen = f"{count} paired; engine: {BROWSER.engine}; confinement: {BROWSER.confinement}"
        return [Finding("devices", "ok", seen)]
    if (
        config is not None
        and config.devices.only
        and not (config.devices.gpu or running.get("gpu"))
    ):
        seen = "devices_only is set and no device is paired, so nothing is computed"
        return [Finding("devices", "warning", seen, "Pair one: p2pfleet devices pair")]
    return []


def _gpu(context: CheckContext, running: dict[str, Any] | None) -> list[Finding]:
    if running is None and not (context.config and context.config.devices.gpu):
        return []
    from p2pfleet.node.tabs.backend import BROWSER
    from p2pfleet.node.tabs.gpu import gpu_obstacle

    if running is not None:
        seen = f"{device_text(running)}; confinement: {BROWSER.confinement}"
        return [
            Finding("GPU", "warning" if running["problem"] else "ok", running["problem"] or seen)
        ]
    assert context.config is not None
    if obstacle := gpu_obstacle(context.config):
        return [Finding("GPU", "warning", obstacle.message, obstacle.advice)]
    return [
        Finding("GPU", "unknown", "a browser is installed; a running node tries it on each job")
    ]
