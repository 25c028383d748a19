"""Replace the identity of a data folder, and archive what belongs to the old one.

A new key waits in ``identity.next`` until the folder is locked, so it can be made while a node runs
and an interrupted replacement is finished at the next start.
"""

import time
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from p2pfleet.adapters.store import identity
from p2pfleet.adapters.store.identity import Moved, load_identity, mark_identity, peer_of
from p2pfleet.adapters.store.sqlite_store import SqliteStore, open_own_manifests
from p2pfleet.config.network_file import NETWORK_FILE, load_network, save_network
from p2pfleet.config.node_file import NODE_FILE
from p2pfleet.core.effects import SaveRecords
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.core.model.ids import JobId, peer_text
from p2pfleet.core.wire.messages import Sealed
from p2pfleet.durable_file import os_errors_explained, replace_file, sync_folder
from p2pfleet.node.data_dir import folder_option
from p2pfleet.publishing.records.earlier_keys import FOLDER_PREFIX

IDENTITY_FILE: Final = identity.IDENTITY_FILE
NEXT_FILE: Final = "identity.next"
_RECORDS: Final = (
    "node.sqlite-wal", "node.sqlite-shm", "node.sqlite", "packs", "submitted", "invitations.json",
    "published.json", "jobs.key",
)  # fmt: skip
"""The index of row keys stays: through it, tasks find the rows in the subfolder."""
_OFFLINE: Final = b"""roles = ["publisher"]
slots = 0
listen = ["/ip4/127.0.0.1/tcp/0"]
mdns = false
upnp = false
"""


def current_peer(folder: Path) -> str | None:
    """Return the peer id of the folder's identity, even if it was moved; ``None`` without one."""
    key = folder / IDENTITY_FILE
    try:
        return peer_text(peer_of(load_identity(key))) if key.exists() else None
    except Moved as moved:
        return moved.peer


def has_damaged_key(folder: Path) -> bool:
    """Whether the key's file is damaged. Raises :class:`P2pfleetError` if it cannot be read."""
    try:
        current_peer(folder)
    except P2pfleetError as error:
        if error.code != ExitCode.DAMAGED:
            raise
        return True
    return False


def known_peer(folder: Path) -> str | None:
    """Return the folder's peer id. If its key is lost, the signature on an open job gives it."""
    if not has_damaged_key(folder) and (peer := current_peer(folder)):
        return peer
    manifests = open_own_manifests(folder / "node.sqlite").values()
    return next((peer_text(one.signer) for one in manifests), None)


def jobs_without_key(folder: Path) -> dict[JobId, Sealed]:
    """Return the manifests of the open own jobs whose key the folder does not have."""
    peer = None if has_damaged_key(folder) else current_peer(folder)
    manifests = open_own_manifests(folder / "node.sqlite")
    return {job: one for job, one in manifests.items() if peer_text(one.signer) != peer}


def other_key_warning(folder: Path) -> str:
    """Return the warning for a folder whose key is not that of its store; otherwise ``""``."""
    key, store = folder / IDENTITY_FILE, folder / "node.sqlite"
    is_archive = folder.name.startswith(FOLDER_PREFIX) and (folder.parent / IDENTITY_FILE).exists()
    if is_archive or (folder / NEXT_FILE).exists() or not (store.exists() and key.exists()):
        return ""
    if has_damaged_key(folder) or not jobs_without_key(folder):
        return ""
    problem = "is not the key that published this folder's unfinished jobs"
    return (
        f"{key} {problem}. Only the old key can finish its jobs or own its project. If you have a "
        "copy of it, stop the node and put it in that file's place. Without one, a project's owner "
        f"needs 'p2pfleet project recover{folder_option(folder)}'."
    )


def rename_damaged_key(folder: Path) -> None:
    """Make room for another key, if the present one is damaged. Its file is kept."""
    if has_damaged_key(folder):
        with os_errors_explained(key := folder / IDENTITY_FILE):
            key.replace(key.with_suffix(".damaged"))


def archive_identity(folder: Path, *also: str) -> Path | None:
    """Move the identity, its records and the files ``also`` into a subfolder, and return that.

    The records of a lost key move too, since the next key would take its jobs for its own. The
    caller holds the folder's lock.
    """
    peer = current_peer(folder) or "lost"
    if not any((folder / name).exists() for name in (IDENTITY_FILE, "node.sqlite")):
        return None
    aside = folder / f"{FOLDER_PREFIX}{peer[-8:]}-{time.strftime('%Y%m%d-%H%M%S', time.gmtime())}"
    with os_errors_explained(aside):
        aside.mkdir(mode=0o700, exist_ok=True)
        # Move the key last, so that after an interruption the folder is still its own.
        for name in (*_RECORDS, *also, IDENTITY_FILE):
            if (folder / name).exists():
                (folder / name).replace(aside / name)
    return aside


def finish_renewal(folder: Path) -> None:
    """Adopt the key in ``identity.next``, if there is one. The caller holds the folder's lock."""
    if (folder / NEXT_FILE).exists():
        rename_damaged_key(folder)
        aside = archive_identity(folder)
        with os_errors_explained(folder):
            (folder / NEXT_FILE).replace(folder / IDENTITY_FILE)
            mark_identity(folder / IDENTITY_FILE)
            sync_folder(folder)
        if aside is not None and (folder / NETWORK_FILE).exists():
            with os_errors_explained(folder), suppress(P2pfleetError):
                _inherit(folder, aside)


def _inherit(folder: Path, aside: Path) -> None:
    """Give a project's new key the old one's address book and its volunteers' reputations.

    The archive becomes a data folder for the old key's jobs, which listens only on loopback.
    """
    network = load_network(folder / NETWORK_FILE)
    if network.successor is None or peer_text(network.successor) != current_peer(folder):
        return
    save_network(aside / NETWORK_FILE, replace(network, bootstrap=()))
    replace_file(aside / NODE_FILE, _OFFLINE)
    if (aside / "node.sqlite").exists():
        with (
            closing(SqliteStore.open(aside / "node.sqlite")) as old,
            closing(SqliteStore.open(folder / "node.sqlite")) as new,
        ):
            new.apply([SaveRecords(tuple(old.records()))])
            for peer, address in reversed(old.load_addresses()):
                new.save_address(peer, address, time.time_ns() // 10**6)
