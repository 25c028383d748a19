"""Find the Python that has PyTorch for the native GPUs, and install one on first use."""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Final

from p2pfleet.config.devices import DevicesConfig
from p2pfleet.ports.gpus import FoundGpus
from p2pfleet.system import NAME
from p2pfleet.system.files import cache_folder
from p2pfleet.system.processes import VENV_PYTHON

if TYPE_CHECKING:
    from p2pfleet.convert import Converter
    from p2pfleet.sandbox.config import SandboxConfig
    from p2pfleet.sandbox.gpu_children import GpuChildren
    from p2pfleet.sandbox.weights import ReadBlob

TORCH: Final = "torch==2.16.0"
DOWNLOAD_GB, DISK_GB = 3, 6
_WINDOWS_INDEX: Final = "https://download.pytorch.org/whl/cu132"
"""The usual index has only a build without CUDA for Windows."""
NO_DRIVER: Final = "no NVIDIA driver was found, and gpu_python names no other PyTorch"
UNTRIED: Final = {
    "mps": "On Apple's GPUs, PyTorch has given wrong products without an error, and its memory "
    "grows when shapes vary. Expect this device to be dropped.",
    "xpu": "Intel's GPUs need a PyTorch of their own, which gpu_python names.",
}
"""The warnings for the devices that are used only by name."""


def may_have_gpu(devices: DevicesConfig) -> bool:
    """Whether PyTorch could find a GPU here, so that it is worth its download."""
    has_driver = shutil.which("nvidia-smi") is not None or os.path.exists("/dev/nvidiactl")
    return has_driver or bool(devices.gpu_python) or not devices.native_device.startswith("cuda")


def installed_python(devices: DevicesConfig) -> Path | None:
    """Return the owner's Python, or else ours if it is installed."""
    if devices.gpu_python:
        return Path(devices.gpu_python)
    return _folder() / VENV_PYTHON if (_folder() / "installed").exists() else None


def install_notice(devices: DevicesConfig) -> str:
    """Say what a first use downloads; nothing if PyTorch is there."""
    if installed_python(devices):
        return ""
    return (
        f"PyTorch is not installed yet: it downloads about {DOWNLOAD_GB} GB and takes {DISK_GB} GB "
        f"in {_folder().parent}."
    )


def install(devices: DevicesConfig, converter: Converter) -> None:
    """Install PyTorch if it is missing. The caller has asked. Raises :class:`P2pfleetError`."""
    if not installed_python(devices):
        index = ["--index-url", _WINDOWS_INDEX] if NAME == "Windows" else []
        converter.install_packages(_folder(), "PyTorch", [*index, TORCH], DISK_GB)


def launcher(
    devices: DevicesConfig, config: SandboxConfig, read: ReadBlob | None = None
) -> GpuChildren:
    """Return what starts the children on these devices. The caller closes it."""
    from p2pfleet.sandbox.gpu_children import GpuChildren

    return GpuChildren(installed_python(devices), devices.native_device, config, read)


def find_gpus(devices: DevicesConfig) -> FoundGpus:
    """Ask PyTorch for the GPUs, outside a node. Blocks."""
    import trio

    from p2pfleet.sandbox.config import SandboxConfig

    return trio.run(launcher(devices, SandboxConfig()).find)


def _folder() -> Path:
    return cache_folder() / f"{TORCH.replace('==', '-')}-{sys.implementation.cache_tag}"
