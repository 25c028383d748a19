"""Lock, replace and remove files, as ``system.files`` does with more than the standard library."""

from __future__ import annotations

import os
import shutil
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from p2pfleet.installation.layout import (
    WINDOWS,
)


def _try_lock(file: BinaryIO, shared: bool) -> bool:
    try:
        if sys.platform == "win32":
            import msvcrt

            msvcrt.locking(file.fileno(), msvcrt.LK_NBLCK, 1)
        else:
            import fcntl

            fcntl.flock(file, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except OSError as error:  # any other error means that the file system has no locks
        return not isinstance(error, (BlockingIOError, PermissionError))
    return True


@contextmanager
def locked(path: Path, wait_s: float = 2.0) -> Iterator[None]:
    """Lock a file until the block or the process ends. Raises TimeoutError after ``wait_s``."""
    deadline = time.monotonic() + wait_s
    with path.open("ab") as file:
        while not _try_lock(file, shared=False):
            if time.monotonic() >= deadline:
                raise TimeoutError(f"{path} is locked")
            time.sleep(0.05)
        yield


def is_locked(path: Path) -> bool:
    """Return whether a process is inside :func:`locked`. This needs no right to write."""
    with suppress(OSError), path.open("rb") as file:
        return not _try_lock(file, shared=True)
    return False


def replace(source: Path, target: Path) -> None:
    """Rename atomically. Windows refuses while a virus scanner or a reader has either open."""
    for _ in range(100 if WINDOWS else 0):
        with suppress(PermissionError):
            return os.replace(source, target)
        time.sleep(0.05)
    return os.replace(source, target)


def write(path: Path, content: bytes, executable: bool = False) -> None:
    """Replace a file so that it is complete even after a power cut."""
    new = path.with_name(f"{path.name}.new")
    with new.open("wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
    if executable:
        new.chmod(0o755)
    replace(new, path)


def remove(path: Path) -> None:
    """Delete as much of a file or folder as is possible now, without following links."""
    name = str(path)
    if WINDOWS and not name.startswith("\\\\"):
        name = "\\\\?\\" + name  # some names may exceed 260 characters
    shutil.rmtree(name, ignore_errors=True)
    with suppress(OSError):
        os.unlink(name)
