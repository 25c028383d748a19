"""Files behave alike on every system. ``make test-windows`` runs these under Wine."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from p2pfleet.durable_file import make_folder, replace_file
from p2pfleet.system import files

EVERY_BYTE = bytes(range(256)) + b"\r\n\x1a\n"
HOLDER = """
import os, sys
from pathlib import Path
from p2pfleet.system import files
folder = Path(sys.argv[1])
files.try_lock(files.open_file(folder / "lock", os.O_RDWR))
with files.locked(folder):
    print(flush=True)
    sys.stdin.read()
"""


def open_to_all(path):
    if sys.platform != "win32":
        return path.chmod(0o755 if path.is_dir() else 0o644)
    import win32security as security

    text = "D:P(A;;FA;;;SY)(A;;FR;;;WD)" + f"(A;;FA;;;{files.user_id()})"
    descriptor = security.ConvertStringSecurityDescriptorToSecurityDescriptor(text, 1)
    return security.SetFileSecurity(str(path), security.DACL_SECURITY_INFORMATION, descriptor)


@pytest.mark.parametrize("positioned", {files.POSITIONED, False})
def test_threads_read_and_write_at_offsets_and_the_position_stays(
    tmp_path, monkeypatch, positioned
):
    monkeypatch.setattr(files, "POSITIONED", positioned)
    size = len(EVERY_BYTE)

    def round_trip(number):
        data, view = EVERY_BYTE[number:] + EVERY_BYTE[:number], memoryview(bytearray(size))
        assert files.write_at(descriptor, data, number * size) == size
        assert files.read_into(descriptor, view, number * size) == size
        return data == view == files.read_at(descriptor, size, number * size)

    with files.opened(tmp_path / "a file, näh 日本", os.O_RDWR | os.O_CREAT) as descriptor:
        os.lseek(descriptor, 7, os.SEEK_SET)
        with ThreadPoolExecutor(8) as threads:
            assert all(threads.map(round_trip, range(200)))
        assert os.lseek(descriptor, 0, os.SEEK_CUR) == 7
        assert files.read_at(descriptor, 10, 200 * size) == b""


def test_an_open_file_can_be_renamed_and_deleted(tmp_path):
    replace_file(tmp_path / "a", EVERY_BYTE)
    with files.open_to_read(tmp_path / "a") as reader:
        files.replace(tmp_path / "a", tmp_path / "b")
        (tmp_path / "b").unlink()
        assert reader.read() == EVERY_BYTE
    assert os.listdir(tmp_path) == []


def test_a_file_is_replaced_although_another_program_reads_it(tmp_path):
    replace_file(tmp_path / "a", b"old")
    closing = threading.Timer(0.1, (tmp_path / "a").open("rb").close)
    closing.start()
    replace_file(tmp_path / "a", b"new")
    closing.join()
    assert [one.read_bytes() for one in tmp_path.iterdir()] == [b"new"]


def test_errors_are_pythons_own(tmp_path):
    with pytest.raises(FileNotFoundError):
        files.open_file(tmp_path / "none", os.O_RDONLY)
    replace_file(tmp_path / "a", b"")
    with pytest.raises(FileExistsError):
        files.open_file(tmp_path / "a", os.O_WRONLY | os.O_CREAT | os.O_EXCL)


def test_locks_hold_until_their_process_is_killed_and_hide_no_contents(tmp_path):
    replace_file(tmp_path / "lock", b"123\n")
    command = [getattr(sys, "_base_executable"), "-c", HOLDER, tmp_path]  # noqa: B009
    paths = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    with (
        subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=paths
        ) as child,
        files.opened(tmp_path / "lock", os.O_RDWR) as descriptor,
    ):
        try:
            assert child.stdout.readline()
            with pytest.raises(BlockingIOError):
                files.try_lock(descriptor)
            with pytest.raises(BlockingIOError), files.locked(tmp_path, wait=False):
                pass
            assert (tmp_path / "lock").read_bytes() == b"123\n"
        finally:
            child.kill()
        child.wait()
        with files.locked(tmp_path):
            files.try_lock(descriptor)
            with pytest.raises(BlockingIOError), files.locked(tmp_path, wait=False):
                pass


def test_what_we_create_is_private_even_in_a_folder_that_is_not(tmp_path):
    open_to_all(tmp_path)
    make_folder(tmp_path / "data")
    replace_file(tmp_path / "key", b"secret")
    assert files.exposure(tmp_path)
    assert (files.exposure(tmp_path / "data"), files.exposure(tmp_path / "key")) == ("", "")
    assert files.is_own(tmp_path / "data")

    open_to_all(tmp_path / "key")
    assert files.exposure(tmp_path / "key")
    assert files.restrict_command(tmp_path / "key").startswith(("chmod 600 ", "icacls "))


def test_a_secret_file_is_readable_by_name_and_then_gone():
    with files.secret_file(EVERY_BYTE) as name, open(name, "rb") as file:
        assert file.read() == EVERY_BYTE
    assert not os.path.exists(name)
