"""Find the owner's key in a data folder, and put the next key beside it."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from p2pfleet.adapters.control.client import RESTART
from p2pfleet.adapters.store import lock_data_dir
from p2pfleet.adapters.store.identity import Moved
from p2pfleet.config.node_file import NO_PROJECT
from p2pfleet.core.errors import usage_error
from p2pfleet.core.model.network import NetworkFile
from p2pfleet.installation.build import described
from p2pfleet.node.data_dir import remembered_network
from p2pfleet.node.project.description import Project, check_owner, read_project
from p2pfleet.node.project.owner.records import folder_key
from p2pfleet.node.project.transitions import wait_for_folder, with_or_without_node
from p2pfleet.node.renewal import IDENTITY_FILE, NEXT_FILE, finish_renewal, has_damaged_key
from p2pfleet.ports.replies.node import STATUS
from p2pfleet.runtime.crypto.signing import Signer

MakeKey = Callable[[Path, NetworkFile, str], bytes]
"""Create a key that fits the network, in a folder and under a file name. Returns its seed."""


class Owned(NamedTuple):
    """A folder's network and project, and the key that owns them."""

    network: NetworkFile
    project: Project
    signer: Signer


def owned(folder: Path, holder: Path) -> Owned:
    """Read the project in ``folder``, and its owner's key in ``holder``.

    Raises:
        P2pfleetError: There is no project, or the key is not its owner's.
    """
    network, known = remembered_network(folder), read_project(folder)
    if network is None or known is None:
        raise usage_error(f"{folder} has no project.", NO_PROJECT)
    settle_identity(holder)
    signer = folder_key(holder, existing=True)
    check_owner(network.parameters, known, signer.peer)
    return Owned(network, known, signer)


def key_in(folder: Path) -> Signer | None:
    """Return the folder's key; ``None`` if it is missing, damaged or on another machine.

    Raises:
        P2pfleetError: The key cannot be read for another reason, such as its permissions.
    """
    settle_identity(folder)
    if has_damaged_key(folder) or not (folder / IDENTITY_FILE).exists():
        return None
    try:
        return folder_key(folder)
    except Moved:
        return None


def node_runs(folder: Path) -> bool:
    """Whether the folder's node runs. Raises :class:`P2pfleetError` for one of another release."""
    status = with_or_without_node(folder, STATUS.call_sync, lambda: None)
    if status and described(status) != described():
        raise usage_error(
            f"The node in {folder} runs another release. Nothing was changed.", RESTART
        )
    return status is not None


def settle_identity(folder: Path) -> None:
    """Adopt a key that waits in ``folder``. Raises :class:`P2pfleetError` if its node runs."""
    if (folder / NEXT_FILE).exists():
        wait_for_folder(folder)
        with lock_data_dir(folder):
            finish_renewal(folder)


@contextmanager
def next_key(make: MakeKey, holder: Path, network: NetworkFile, folder: Path) -> Iterator[Signer]:
    """Put the next key into ``holder``. It stays only if the project in ``folder`` has got it."""
    new = Signer(make(holder, network, NEXT_FILE))
    try:
        yield new
    except BaseException:
        known = read_project(folder)
        if known is None or known.description.owner != new.peer:
            (holder / NEXT_FILE).unlink()
        raise
