"""Scratch folders for files exchanged between a client program and the node.

They are inside the data folder, because a node running as a service may share no other path with
the client. Folders left by a killed client are deleted when the next one is created.
"""

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from p2pfleet.durable_file import os_errors_explained
from p2pfleet.system.files import locked, make_private_folder

SCRATCH = "client"


@contextmanager
def scratch_folder(data_dir: Path) -> Iterator[Path]:
    """Create an empty folder below the existing ``data_dir``, and delete it after the block."""
    home = data_dir / SCRATCH
    make_private_folder(home)
    with ExitStack() as stack:
        with os_errors_explained(home), locked(home):
            for left in home.iterdir():
                with suppress(OSError), locked(left, wait=False):
                    shutil.rmtree(left, ignore_errors=True)
            folder = Path(tempfile.mkdtemp(dir=home))
            stack.enter_context(locked(folder))
        stack.callback(shutil.rmtree, folder, ignore_errors=True)
        yield folder
