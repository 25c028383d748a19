"""A server that cannot start leaves nothing behind, and a lock that fails counts as open."""

from __future__ import annotations

import errno
import os
import tempfile
from unittest.mock import Mock

import psutil
import pytest

from p2pfleet.sandbox import arena, fork_server
from p2pfleet.sandbox.config import SandboxConfig
from p2pfleet.sandbox.fork_server import ForkServer, ServerGone
from p2pfleet.sandbox.inside import lockdown, namespaces
from tests.sandbox.guarded import guarded

NO_FILES = Mock(side_effect=OSError(errno.EMFILE, "Too many open files"))


def script(text: str):
    """Replace the server by a shell, whose ``$0`` is the descriptor of its channel."""
    return lambda _, channel, *__: ["/bin/bash", "-c", text, channel]


def memory_files() -> set[str]:
    with os.scandir("/proc/self/fd") as found:
        return {one.name for one in found if "memfd:p2pfleet" in os.path.realpath(one)}


@pytest.mark.parametrize(
    ("name", "fault", "said"),
    [
        ("memory_file", NO_FILES, "Too many open files"),
        ("command", NO_FILES, "does not start"),
        ("command", script("echo no numpy >&2"), "no numpy"),
        ("command", script(r"printf '\x90' >&$0; read <&$0"), "unexpected greeting"),
        ("command", script("read <&$0"), "not ready within"),
    ],
)
@guarded()
async def test_a_server_that_does_not_start_says_why(tmp_path, monkeypatch, name, fault, said):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(fork_server, name, fault)
    config = SandboxConfig(start_wall_ms=10) if "ready" in said else SandboxConfig()
    files, children = memory_files(), set(psutil.Process().children())
    with pytest.raises(ServerGone, match=said):
        await ForkServer.start("probe", config, False)
    assert (os.listdir(tmp_path), memory_files() - files) == ([], set())
    assert set(psutil.Process().children()) <= children


@guarded()
async def test_memory_that_cannot_be_sealed_is_given_back(monkeypatch):
    monkeypatch.setattr(arena, "restrict", NO_FILES)
    before = memory_files()
    with pytest.raises(OSError, match="Too many"):
        await arena.read_only_model(b"model")
    with pytest.raises(OSError, match="Too many"):
        arena.Arena(4096)
    assert memory_files() <= before


@pytest.mark.parametrize(
    ("name", "fault", "said"),
    [
        ("has_capabilities", lambda: True, "privileges are left"),
        ("this_machine", lambda: None, "no system call filter"),
        ("seccomp", Mock(install=NO_FILES), "Too many"),
        ("landlock", Mock(forbid_everything=NO_FILES), "Too many"),
    ],
)
def test_one_failing_lock_fails_the_lockdown(monkeypatch, name, fault, said):
    kernel = "signal prctl drop_capabilities has_capabilities die_with_parent seccomp landlock"
    for step in (*kernel.split(), "_limit_resources", "_stand_back"):  # this process stays free
        monkeypatch.setattr(lockdown, step, Mock(return_value=False))
    monkeypatch.setattr(lockdown, name, fault)
    with pytest.raises(lockdown.LockDownFailed, match=said):
        lockdown.lock_down(Mock(image_bytes=0), 1, (0, 0), lockdown.Locks(True, 1, True))


def test_the_self_test_sees_an_open_machine(monkeypatch):
    denied = Mock(side_effect=PermissionError(errno.EACCES, "Permission denied"))
    monkeypatch.setattr(namespaces, "os", Mock(listdir=denied, O_WRONLY=1, O_CREAT=64))
    findings = namespaces.look_around(network=True)  # the loopback device is up
    assert [held for _, held, _ in findings] == [False] * 4
