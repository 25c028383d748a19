"""Programs for a node to pause for, named so that no other test's process has their names."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any


def unique(name: str) -> str:
    return f"{os.getpid()}-{name}"


def copy_of_sleep(folder: Path, name: str) -> Path:
    return Path(shutil.copy(shutil.which("sleep") or "sleep", folder / unique(name)))


@contextmanager
def running(*command: str | Path, **how: Any) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(command, stdin=subprocess.PIPE, **how) as process:
        try:
            yield process
        finally:
            process.kill()
