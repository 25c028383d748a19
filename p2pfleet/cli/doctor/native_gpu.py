"""Test this machine's native GPUs, and report them in lines that can be pasted into a report."""

import platform
from pathlib import Path
from typing import Final

import trio

from p2pfleet import __version__
from p2pfleet.cli.convert import converter
from p2pfleet.cli.output import Output
from p2pfleet.config.node_file import gpu_settings
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.doctor.finding import Finding
from p2pfleet.node.gpus import pytorch
from p2pfleet.node.gpus.examination import Verdict, examine
from p2pfleet.system import NAME

CHECK: Final = "native GPU"
_REMEDY: Final = (
    "If this machine has a card, update its driver, or name a PyTorch that supports it in the "
    "setting gpu_python."
)
_REPORT: Final = "Only an NVIDIA H200 has been tried, so please send us these lines."


def native_gpu(output: Output, data_dir: Path, yes: bool) -> list[Finding]:
    """Return the versions, and each GPU's verdict and speed. PyTorch is installed if agreed."""
    try:
        devices = gpu_settings(data_dir)
        if notice := pytorch.install_notice(devices):
            if not pytorch.may_have_gpu(devices):
                return [Finding(CHECK, "ok", f"not tested: {pytorch.NO_DRIVER}")]
            if not (installer := converter(output, yes)).agrees(notice):
                return [
                    Finding(CHECK, "warning", f"not tested: {notice}", "To test it, add --yes.")
                ]
            pytorch.install(devices, installer)
        with output.while_busy(lambda: "testing the GPU with PyTorch"):
            found, verdicts = trio.run(examine, devices)
    except P2pfleetError as error:
        return [Finding(CHECK, "warning", error.message, error.suggestion)]
    problems = [Finding(CHECK, "warning", found.problem, _REMEDY)] if found.problem else []
    if not found.pytorch:
        return problems
    versions = f"{found.pytorch}, with p2pfleet {__version__} on {NAME} {platform.machine()}"
    warning = pytorch.UNTRIED.get(devices.native_device.partition(":")[0], "")
    return [
        Finding("PyTorch", "warning" if warning else "ok", versions, warning),
        *problems,
        *map(_finding, verdicts),
    ]


def _finding(verdict: Verdict) -> Finding:
    seen = f"{verdict.device} ({verdict.description})"
    if verdict.problem:
        return Finding(CHECK, "warning", f"{seen} is refused: {verdict.problem}", _REPORT)
    speed = f"it reads a prompt {verdict.speed:.3g} times as fast as one core"
    return Finding(CHECK, "ok", f"{seen} passed: it matches ONNX Runtime, and {speed}", _REPORT)
