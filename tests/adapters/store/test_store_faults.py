"""Damaged files, failing disks and evictions in the middle of a read."""

from __future__ import annotations

import errno
import os
import sqlite3
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from p2pfleet.adapters.store import (
    FilePacks,
    blob_files,
    data_folder,
    database,
    lease,
    load_or_create_identity,
    partial,
)
from p2pfleet.adapters.store import (
    packs as packs_module,
)
from p2pfleet.adapters.store.database import Database, DatabaseKind, statements
from p2pfleet.adapters.store.folder_reader import FolderReader
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.core.model.ids import cid_of, sha256
from p2pfleet.core.model.job import BlobRef

KIND = DatabaseKind("the notes", 7, (statements("CREATE TABLE notes (text)"),), "")
DATA = bytes(range(256))
REF = BlobRef(cid_of(DATA), 0, len(DATA), sha256(DATA))


def failing(number: int) -> Mock:
    return Mock(side_effect=OSError(number, os.strerror(number)))


def execute(path: Path, script: str) -> None:
    with closing(sqlite3.connect(path)) as connection:
        connection.executescript(script)


@pytest.fixture
def packs(tmp_path):
    with closing(FilePacks(tmp_path / "packs", 2**20, 0)) as opened:
        yield opened


@pytest.mark.parametrize("opening", [Database.open, database.check_database])
def test_a_readable_database_that_fails_its_check_is_refused_unchanged(tmp_path, opening):
    Database.open(path := tmp_path / "notes.sqlite", KIND).close()
    execute(path, "INSERT INTO notes VALUES (zeroblob(99999)); DELETE FROM notes")
    damaged = bytearray(path.read_bytes())
    damaged[39] += 1  # the number of free pages
    path.write_bytes(damaged)
    with pytest.raises(P2pfleetError, match="damaged") as refused:
        opening(path, KIND)
    assert (refused.value.code, path.read_bytes()) == (ExitCode.DAMAGED, damaged)


def test_a_torn_copy_of_a_shared_database_is_never_read(tmp_path, monkeypatch):
    with closing(Database.open(path := tmp_path / "notes.sqlite", KIND)):
        monkeypatch.setattr(database, "is_shared", lambda _: True)
        monkeypatch.setattr(database, "_copied", lambda *_: False)
        with pytest.raises(P2pfleetError, match="changes too fast") as refused:
            database.check_database(path, KIND)
    assert refused.value.code != ExitCode.DAMAGED


def test_a_truncated_list_of_members_is_damage(packs, tmp_path):
    packs.add_pack([b"one", b"two"])
    packs.close()
    execute(tmp_path / "packs/packs.sqlite", "UPDATE unsorted SET members = substr(members, 2)")
    with pytest.raises(P2pfleetError, match="truncated"):
        FilePacks(tmp_path / "packs", 2**20, 0)


@pytest.mark.parametrize("whole", [True, False])
def test_a_blob_that_goes_between_lookup_and_read_is_missing(packs, monkeypatch, whole):
    def evict_and_open(path):
        path.unlink()
        return path.open("rb")

    packs.add(DATA)
    monkeypatch.setattr(packs_module if whole else blob_files, "open_to_read", evict_and_open)
    if whole:
        with pytest.raises(KeyError):
            packs.read(REF.cid)
    else:
        assert list(packs.ranges([(REF.cid, 0, 9)])) == [None]
    assert (packs.has(REF.cid), packs.used_bytes) == (False, 0)


def test_a_range_is_indexed_only_under_its_true_hash(packs):
    packs.add(DATA)
    part = DATA[4:8]
    for offset, indexed in ((5, False), (254, False), (4, True)):
        packs.add_member(BlobRef(REF.cid, offset, 4, sha256(part)))
        assert packs.has(cid_of(part)) == indexed
    assert packs.read(cid_of(part)) == part


def test_a_download_that_is_longer_than_its_blob_starts_again(packs, tmp_path):
    packs.partial(REF).write(DATA[:9])
    (file,) = tmp_path.rglob("*.part")
    file.write_bytes(2 * DATA)
    assert (packs.partial(REF).present, packs.used_bytes) == (0, 0)


def test_a_download_that_cannot_be_cut_into_pieces_gives_its_room_back(packs, monkeypatch):
    (download := packs.partial(REF)).write(DATA[:9])
    monkeypatch.setattr(partial.FilePieces, "convert", Mock(side_effect=P2pfleetError("full")))
    with pytest.raises(P2pfleetError):
        download.pieces()
    assert (download.present, packs.used_bytes) == (9, 9)


@pytest.mark.parametrize("stored", [DATA, DATA[::-1], DATA[:-1], DATA + b"!"], ids=range(4))
def test_a_damaged_blob_is_not_linked(packs, tmp_path, stored):
    packs.locate(packs.add(DATA))[0].write_bytes(stored)
    linked = blob_files.link_equal(tmp_path / "packs", REF.sha256, [DATA], tmp_path / "link")
    assert linked == (tmp_path / "link").exists() == (stored == DATA)


def test_a_damaged_blob_of_another_folder_is_not_reused(packs, tmp_path):
    packs.add(DATA)
    with FolderReader(tmp_path) as reader:
        data, file, _ = reader.read(REF.cid)
        assert data == DATA
        file.write_bytes(DATA[::-1])
        with pytest.raises(KeyError):
            reader.read(REF.cid)


def test_blobs_can_be_read_while_their_last_use_cannot_be_saved(packs, monkeypatch, caplog):
    packs.add(DATA)
    monkeypatch.setattr(packs_module, "_USES_REMEMBERED", 1)
    monkeypatch.setattr(packs_module.PackIndex, "note_use", Mock(side_effect=P2pfleetError("full")))
    assert packs.read(REF.cid) == DATA
    assert "cannot save" in caplog.text


@pytest.mark.parametrize(("number", "words"), [(errno.EPERM, "hard links"), (errno.ENOSPC, "full")])
def test_an_identity_that_cannot_be_linked_leaves_no_key(tmp_path, monkeypatch, number, words):
    monkeypatch.setattr(Path, "hardlink_to", failing(number))
    with pytest.raises(P2pfleetError, match=words):
        load_or_create_identity(tmp_path / "identity.key")
    assert not list(tmp_path.iterdir())


def test_a_failing_lock_is_not_taken_for_a_disk_without_locks(tmp_path, monkeypatch):
    for module in (data_folder, database):
        monkeypatch.setattr(module, "try_lock", failing(errno.EIO))
    monkeypatch.setattr(database, "is_shared", lambda _: True)
    with pytest.raises(P2pfleetError), data_folder.lock_data_dir(tmp_path):
        pass
    with pytest.raises(P2pfleetError):
        Database.open(tmp_path / "notes.sqlite", KIND)


def test_a_node_whose_lease_cannot_be_renewed_stops_only_once_it_is_overdue(tmp_path, monkeypatch):
    monkeypatch.setattr(lease.Lease, "_keep", lambda _: None)
    own = lease.Lease(tmp_path, "")
    assert own.take("")
    with monkeypatch.context() as patch:
        patch.setattr(os, "_exit", leave := Mock())
        patch.setattr(Path, "rename", failing(errno.EIO))
        patch.setattr(own, "_overdue", Mock(side_effect=[False, True]))
        own._renew()
        early = leave.call_count
        own._renew()
    own.release()
    assert (early, leave.call_count) == (0, 1)
