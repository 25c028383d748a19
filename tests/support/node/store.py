"""Stored receipts, and data folders on a shared file system."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from p2pfleet.adapters.store import SqliteStore, data_folder, database, lease
from p2pfleet.core.effects import SaveReceipt
from p2pfleet.core.model.ids import JobId, PeerId
from p2pfleet.core.wire.messages import Receipt
from p2pfleet.ports.store import Store
from tests.adapters.store.stored_values import ALICE, BOB, JOB, NETWORK, sealed


def mount(monkeypatch: pytest.MonkeyPatch, folder: Path, refusal: int = 0) -> None:
    """Make ``folder`` look like NFS, and each holder like another machine."""

    def try_lock(descriptor: int) -> None:
        if refusal:
            raise OSError(refusal, "no locks")

    kinds = {"/": "ext4", str(folder.resolve()): "nfs4"}
    mounts = [SimpleNamespace(mountpoint=at, fstype=kind) for at, kind in kinds.items()]
    monkeypatch.setattr("psutil.disk_partitions", lambda **_: mounts)
    monkeypatch.setattr(data_folder, "lock_scope", lambda _: os.urandom(4).hex())
    monkeypatch.setattr(lease, "RENEW_S", 0.03)
    for module in (data_folder, database):
        monkeypatch.setattr(module, "try_lock", try_lock)


def crash(monkeypatch: pytest.MonkeyPatch, folder: Path) -> None:
    """Leave the lease of a machine that lost power."""
    (folder / "lease/free").rename(folder / "lease/held_elsewhere_1")
    monkeypatch.setattr(lease, "EXPIRY_S", 0.15)


def receipt(number: int, peer: PeerId = BOB, job: JobId = JOB, units: int = 1) -> SaveReceipt:
    body = Receipt(NETWORK, job, ALICE, peer, number, units, units * 10, units * 15, 3)
    return SaveReceipt(job, sealed(body, ALICE))


def again(store: Store, path: Path) -> Store:
    """The same store as the next process finds it."""
    assert isinstance(store, SqliteStore)
    store.close()
    store._database = SqliteStore.open(path)._database
    return store
