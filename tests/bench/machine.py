"""The machine that something was measured on, and how much of it was somebody else's."""

from __future__ import annotations

import os
import platform
import subprocess
import time
from importlib.metadata import version
from pathlib import Path
from typing import Any

import psutil


def described() -> dict[str, Any]:
    """What figures depend on, and when and of which version they are."""
    return {
        "date": time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime()),
        "commit": _commit(),
        "processor": _processor(),
        "cores": os.cpu_count(),
        "memory_gib": round(psutil.virtual_memory().total / 2**30, 1),
        "system": f"{platform.system()} {platform.release()}, {platform.machine()}",
        "python": platform.python_version(),
        "onnxruntime": version("onnxruntime"),
        "load_before": round(os.getloadavg()[0], 2),
    }


def _processor() -> str:
    """As Linux names it; elsewhere as Python does."""
    info = Path("/proc/cpuinfo")
    lines = info.read_text().splitlines() if info.exists() else []
    names = (line.partition(":")[2].strip() for line in lines if line.startswith("model name"))
    return next(names, platform.processor() or "unknown")


def _commit() -> str:
    """Of the checkout, with a plus if something in it was changed since."""
    command = ["git", "describe", "--always", "--exclude", "*", "--dirty=+"]
    try:
        done = subprocess.run(
            command, cwd=Path(__file__).parent, capture_output=True, text=True, check=True
        )
    except OSError, subprocess.CalledProcessError:
        return "unknown"
    return done.stdout.strip()


class Stolen:
    """The share of processor time, since this was made, that the host gave to others although this
    machine wanted it."""

    def __init__(self) -> None:
        self._before = psutil.cpu_times()

    def share(self) -> float:
        spent = [now - then for now, then in zip(psutil.cpu_times(), self._before, strict=True)]
        stolen = dict(zip(self._before._fields, spent, strict=True)).get("steal", 0.0)
        return stolen / max(sum(spent), 1e-9)
