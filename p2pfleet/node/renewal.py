"""Replace the identity of a data folder, and archive what belongs to the old one.

A new key waits in ``identity.next`` until the folder is locked, so it can be made while a node runs
and an interrupted replacement is finished at the next start.
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import Final

from p2pfleet.adapters.store.identity import Moved, load_identity, peer_of
from p2pfleet.core.model.ids import peer_text
from p2pfleet.durable_file import os_errors_explained, sync_folder

IDENTITY_FILE: Final = "identity.key"
NEXT_FILE: Final = "identity.next"
_RECORDS: Final = (
    "node.sqlite-wal", "node.sqlite-shm", "node.sqlite", "packs", "submitted", "invitations.json",
    "published.json",
)  # fmt: skip


def current_peer(folder: Path) -> str | None:
    """Return the peer id of the folder's identity, even if it was moved; ``None`` without one."""
    key = folder / IDENTITY_FILE
    try:
        return peer_text(peer_of(load_identity(key))) if key.exists() else None
    except Moved as moved:
        return moved.peer


def archive_identity(folder: Path, *also: str) -> Path | None:
    """Move the identity, its records and the files ``also`` into a subfolder, and return that.

    The caller holds the folder's lock.
    """
    peer = current_peer(folder)
    if peer is None:
        return None
    aside = folder / f"identity-{peer[-8:]}-{time.strftime('%Y%m%d-%H%M%S', time.gmtime())}"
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
        archive_identity(folder)
        with os_errors_explained(folder):
            (folder / NEXT_FILE).replace(folder / IDENTITY_FILE)
            sync_folder(folder)
