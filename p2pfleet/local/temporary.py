"""A local network in a temporary folder, for ``Client.local`` and the demo."""

import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from p2pfleet.local.cluster import LocalNetwork
from p2pfleet.node.signals import Interruptions


@contextmanager
def temporary_network(
    name: str, interruptions: Interruptions, note: Callable[[str], None], keep: bool = False
) -> Iterator[tuple[Path, LocalNetwork]]:
    """Yield a new folder and a network in it that is not started yet.

    Afterwards the network is stopped, and the folder is deleted unless ``keep`` is set.
    """
    folder = Path(tempfile.mkdtemp(prefix=f"p2pfleet-{name}-"))
    network = LocalNetwork(folder / "network", note)
    try:
        yield folder, network
    finally:
        with interruptions.held():
            try:
                network.down(interruptions)
            finally:
                if keep:
                    note(f"kept: {folder}")
                else:
                    shutil.rmtree(folder, ignore_errors=True)
