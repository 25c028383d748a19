"""Scratch folders for files exchanged between a client program and the node.

They are inside the data folder, because a node running as a service may share no other path with
the client. Folders left by a killed client are deleted when the next one is created.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path


@contextmanager
def scratch_folder(data_dir: Path) -> Iterator[Path]:
    """Create an empty folder below the existing ``data_dir``, and delete it after the block."""
    home = data_dir / "client"
    home.mkdir(mode=0o700, exist_ok=True)
    with ExitStack() as stack:
        with locked(home):
            for left in home.iterdir():
                with suppress(OSError), locked(left, wait=False):
                    shutil.rmtree(left, ignore_errors=True)
            folder = Path(tempfile.mkdtemp(dir=home))
            stack.enter_context(locked(folder))
        stack.callback(shutil.rmtree, folder, ignore_errors=True)
        yield folder


@contextmanager
def locked(folder: Path, wait: bool = True) -> Iterator[None]:
    """Lock ``folder`` during the block. The kernel releases the lock if the process dies."""
    import fcntl  # not at the top: Windows has none, and the API must still import there

    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))
        yield
    finally:
        os.close(descriptor)
