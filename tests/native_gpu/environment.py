"""The device of these tests, and a Python with PyTorch for it. ``make test-gpu`` chooses both."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from p2pfleet.config.devices import PYTHON_VARIABLE, DevicesConfig
from p2pfleet.convert.environment import Converter
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.node.gpus import pytorch
from p2pfleet.system.processes import VENV_PYTHON
from tests.debian import NoProgram

CHECKOUT = Path(__file__).parents[2]
DEVICE = os.environ.get("P2PFLEET_TEST_DEVICE") or "cpu"
CACHE = CHECKOUT / ".cache" / f"pytorch-{sys.implementation.cache_tag}"


def python() -> Path | None:
    if named := os.environ.get(PYTHON_VARIABLE):
        return Path(named)
    if DEVICE != "cpu":
        return pytorch.installed_python(DevicesConfig())
    return CACHE / VENV_PYTHON if (CACHE / "installed").exists() else None


PYTHON = python()


def fetch() -> None:
    """Install the PyTorch that users get."""
    if python() is not None:
        return
    try:
        if DEVICE == "cpu":
            Converter().install_packages(CACHE, "PyTorch", [pytorch.TORCH], pytorch.DISK_GB)
        else:
            pytorch.install(DevicesConfig(), Converter())
    except P2pfleetError as error:
        raise NoProgram(error.message) from None


def faulty_python(folder: Path, fault: str, after: int = 0) -> Path:
    """Return a Python whose PyTorch gets ``fault`` of ``faults.py`` after so many calls."""
    script = Path(__file__).with_name("faults.py")
    path = folder / f"python-{fault}"
    path.write_text(f'#!/bin/sh\nexec "{PYTHON}" "{script}" {fault} {after} "{folder}" "$@"\n')
    path.chmod(0o755)
    return path


def in_pytorch(module: str, *arguments: object) -> str:
    """Run a script beside this file in that Python, which finds our libraries after its own."""
    ours = [str(CHECKOUT), *(one for one in sys.path if one.endswith("site-packages"))]
    start = f"import runpy, sys; sys.path += {ours!r}; runpy.run_path(sys.argv.pop(1))"
    command = [PYTHON, "-c", start, Path(__file__).with_name(module), *map(str, arguments)]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout
