"""Describe what a tab or a GPU does, for ``status``, ``devices`` and ``doctor``."""

import time

from p2pfleet.core.model.amounts import duration
from p2pfleet.ports.replies.sandbox import BrowserView, DeviceView, GpuWork


def device_text(device: DeviceView | BrowserView) -> str:
    """Say what a paired device or this machine's browser does."""
    if problem := device.get("problem"):
        return f"not used: {problem}"
    if device["state"] == "computing":
        return f"computing {device['job']}{' on its GPU' if device['gpu'] else ''}"
    if device["state"] == "away" and isinstance(seen_ms := device.get("seen_ms"), int):
        return f"last seen {duration(time.time() - seen_ms / 1000)} ago"
    state = "starting" if device["state"] == "away" else device["state"]
    return f"{state}, skips a job: {device['skips']}" if device["skips"] else state


def gpu_work_text(work: GpuWork) -> str:
    """Give the GPU's share of the work, or say why it has none."""
    from p2pfleet.evidence.row_text import counted

    if not work["units"]:
        return f"none: {work['reason']}"
    text = (
        f"{100 * work['share']:.3g} % since the start: "
        f"{work['units']:,} of {counted(work['all_units'], 'unit')}"
    )
    return f"{text}; {work['reason']}" if work["reason"] else text
