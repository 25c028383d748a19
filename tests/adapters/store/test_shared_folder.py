"""A data folder and its databases on a file system whose locks are local or missing."""

from __future__ import annotations

import errno
import os
import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.adapters.store import lease, lock_data_dir
from p2pfleet.adapters.store.database import Database, DatabaseKind, read_only, statements
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.system.shared_folders import is_shared
from tests.support.node.store import crash, mount

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="its shares enforce locks")

KIND = DatabaseKind("the notes", 7, (statements("CREATE TABLE notes (text)"),), "")


@pytest.fixture(params=[0, errno.ENOLCK, errno.ENOSYS, 524])
def shared(request, tmp_path, monkeypatch) -> Path:
    mount(monkeypatch, tmp_path, request.param)
    return tmp_path


def add(notes: Database, text: str) -> None:
    with notes.transaction() as connection:
        connection.execute("INSERT INTO notes VALUES (?)", (text,))


def texts(file: Path) -> list[str]:
    with closing(read_only(file)) as connection:
        return [text for (text,) in connection.execute("SELECT text FROM notes")]


def test_the_nearest_mount_of_the_real_path_decides(tmp_path, monkeypatch) -> None:
    mount(monkeypatch, tmp_path / "home")
    (tmp_path / "link").symlink_to(tmp_path / "home")
    found = [is_shared(tmp_path / one) for one in ("home/a", "link/a", "homework")]
    assert found == [True, True, False]


def test_a_second_machine_is_kept_out_and_told_of_the_first(shared, monkeypatch) -> None:
    monkeypatch.setattr("socket.gethostname", lambda: "pc1.example.org")
    with lock_data_dir(shared):
        monkeypatch.setattr("socket.gethostname", lambda: "pc2")
        with pytest.raises(P2pfleetError, match=r"another machine \(pc1,"), lock_data_dir(shared):
            pass
        with pytest.raises(P2pfleetError, match=r"another machine \(pc1\)"):
            ControlClient(shared).call("status")
    with pytest.raises(P2pfleetError, match="No node is running"):
        ControlClient(shared).call("status")
    assert lease.token_of(shared) == lease.FREE


def test_only_one_takes_a_token_that_two_have_seen(tmp_path) -> None:
    first, second = lease.Lease(tmp_path, ""), lease.Lease(tmp_path, "")
    assert [first.take(""), second.take(""), second.take(lease.FREE)] == [True, False, False]
    first.release()


def test_an_expired_holder_keeps_its_commits_but_cannot_add_any(tmp_path, monkeypatch) -> None:
    mount(monkeypatch, tmp_path, errno.ENOLCK)
    with lock_data_dir(tmp_path):
        suspended = Database.open(tmp_path / "node.sqlite", KIND)
        add(suspended, "before")
    crash(monkeypatch, tmp_path)
    with closing(suspended), lock_data_dir(tmp_path):
        add(suspended, "after")
        assert texts(tmp_path / "node.sqlite") == ["before"]


RESUMES = """
import sys, pathlib
from p2pfleet.adapters.store import data_folder, database, lease
folder, lease.RENEW_S = pathlib.Path(sys.argv[1]), 3600
with data_folder.reserve_data_dir(folder):
    notes = database.Database.open(folder / "a", database.DatabaseKind("", 7, (), ""))
    (folder / "lease" / lease.token_of(folder)).rename(folder / "lease/held_elsewhere_1")
    lease.EXPIRY_S = 0
    with notes.transaction():
        pass
    print("announced", flush=True)
"""


def test_a_node_that_lost_its_lease_exits_before_it_announces_anything(tmp_path) -> None:
    command = [sys.executable, "-c", RESUMES, tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (1, "")
    assert "took it over" in done.stderr
    assert lease.token_of(tmp_path) == "held_elsewhere_1"


def test_neither_the_node_nor_a_reader_maps_shared_memory(shared) -> None:
    with closing(Database.open(shared / "a b.sqlite", KIND)) as notes:
        add(notes, "one")
        assert notes.rows("SELECT text FROM notes") == [("one",)]
        assert texts(shared / "a b.sqlite") == ["one"]
        assert sorted(os.listdir(shared)) == ["a b.sqlite", "a b.sqlite-wal"]
    assert texts(shared / "a b.sqlite") == ["one"]


def test_deleted_rows_leave_no_trace(shared) -> None:
    with closing(Database.open(shared / "a", KIND)) as notes:
        add(notes, "confidential" * 2000)
        with notes.transaction() as connection:
            connection.execute("DELETE FROM notes")
        assert notes.erase_deleted()
        assert not any(b"confidential" in file.read_bytes() for file in shared.iterdir())


def test_a_reader_copies_again_if_the_log_restarts_meanwhile(shared, monkeypatch) -> None:
    notes, copy = Database.open(shared / "a", KIND), shutil.copyfile
    add(notes, "one")

    def copy_then_checkpoint(source: Path, target: Path) -> None:
        copy(source, target)
        notes.close()

    monkeypatch.setattr(shutil, "copyfile", copy_then_checkpoint)
    assert texts(shared / "a") == ["one"]


def test_a_crashed_node_on_a_local_disk_is_not_elsewhere_under_a_new_host_name(
    tmp_path, monkeypatch
) -> None:
    monkeypatch.setattr("psutil.disk_partitions", lambda **_: [])
    monkeypatch.setattr("socket.gethostname", lambda: "container")
    with lock_data_dir(tmp_path):
        left = (tmp_path / "lock").read_bytes()
        monkeypatch.setattr("socket.gethostname", lambda: "dhcp-23")
        with pytest.raises(P2pfleetError, match=r"another machine \(container\)"):
            ControlClient(tmp_path).call("status")
    (tmp_path / "lock").write_bytes(left)
    with pytest.raises(P2pfleetError, match="No node is running"):
        ControlClient(tmp_path).call("status")
