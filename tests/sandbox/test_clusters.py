"""The sandbox on a cluster: an old kernel, no network namespaces, and environment modules."""

from __future__ import annotations

import fcntl
import os
import resource
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import Mock, patch

import onnxruntime  # noqa: F401 - it loads the C++ library
import psutil
import pytest
from msgspec.structs import replace

from p2pfleet.ports.sandbox import ExecutionFault
from p2pfleet.sandbox import interpreter, open_sandbox
from p2pfleet.sandbox.arena import read_only_model
from p2pfleet.sandbox.inside.lockdown import LastInLine, Memory
from p2pfleet.sandbox.weights import SharedWeights
from p2pfleet.system.descriptors import pid_of, send_signal
from tests.support.sandbox import LIMITS, ONE, SHOWN, TWO, held, report
from tests.support.waiting import until

from . import models
from .escapes import boot
from .guarded import children_of, ended, guarded
from .reporting import imitate_old_kernel
from .warm import EAGER


def on_old_kernel(test) -> None:
    """The filter applies to one thread, and to the processes that it starts."""
    with ThreadPoolExecutor(1, initializer=imitate_old_kernel) as thread:
        thread.submit(guarded()(test)).result()


def test_without_pidfds_children_are_measured_paused_and_ended() -> None:
    async def test() -> None:
        async with open_sandbox(EAGER) as sandbox:
            jobs = [await sandbox.load(models.doubling(), LIMITS) for _ in range(3)]
            first, second, third = children_of(sandbox.server_pid)
            assert pid_of(jobs[0]._child._pidfd) == first.pid
            jobs[0]._child.freeze(True)
            await until(lambda: first.status() == psutil.STATUS_STOPPED)
            jobs[0].kill()
            await until(lambda: ended(first))

            second.send_signal(signal.SIGSEGV)
            with pytest.raises(ExecutionFault, match="SIGSEGV"):
                await jobs[1].execute(ONE)
            assert (await jobs[2].execute(ONE)).outputs == TWO

            psutil.Process(sandbox.server_pid).kill()
            await until(lambda: ended(third) and sandbox.server_pid is None)

    on_old_kernel(test)


def test_the_id_of_a_process_that_has_ended_gets_no_signal() -> None:
    reader, writer = os.pipe()
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as successor:
        fcntl.fcntl(reader, fcntl.F_SETOWN, successor.pid)
        os.close(writer)
        send_signal(reader, signal.SIGKILL)
        os.close(reader)
    assert successor.returncode == 0


def test_without_network_namespaces_and_landlock_the_empty_root_gives_grade_b() -> None:
    said = report("nested", "no-network-namespaces", "old-kernel")

    assert (said["grade"], said["outcome"], said["restarted"]) == ("B", "right", "right")
    assert held(said) - {"mdwe", "numeric class"} == SHOWN
    assert said["root"] == []
    assert "max_net_namespaces" in said["advice"]


@guarded()
async def test_sealed_files_have_the_read_only_descriptors_that_old_kernels_need() -> None:
    with ExitStack() as stack:
        stack.callback(os.close, model := await read_only_model(b"model"))
        stack.callback((shared := SharedWeights(lambda _: b"four")).free_idle)
        (weights,) = await shared.acquire((Mock(cid=b"", length=4),), False, stack)
        modes = [fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE for fd in (model, weights)]
    assert modes == [os.O_RDONLY] * 2


def test_children_close_up_to_the_highest_descriptor_and_not_up_to_the_limit() -> None:
    limits, memory = resource.getrlimit(resource.RLIMIT_NOFILE), Memory()
    with ExitStack() as stack:
        stack.callback(os.close, memory._status)
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, limits)
        resource.setrlimit(resource.RLIMIT_NOFILE, (limits[1], limits[1]))
        stack.callback(os.close, high := fcntl.fcntl(memory._status, fcntl.F_DUPFD, 1500))
        assert memory.fd_slots() > high
        resource.setrlimit(resource.RLIMIT_NOFILE, (1400, limits[1]))
        assert memory.fd_slots() > high


def test_a_server_lowers_its_priority_although_another_has_just_done_so() -> None:
    with patch("os.open", return_value=os.open(os.devnull, os.O_WRONLY)):
        session = LastInLine()
    with patch("os.write", side_effect=[BlockingIOError, BlockingIOError, 2]) as write:
        session.stand_back()
    assert write.call_count == 3


@pytest.fixture
def home(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A folder that every user may read, with a secret, and the C++ library in ``lib``."""
    library = next(one.path for one in psutil.Process().memory_maps() if "/libstdc++" in one.path)
    with tempfile.TemporaryDirectory() as name, monkeypatch.context() as changed:
        (folder := Path(name)).chmod(0o755)
        (folder / "lib").mkdir()
        shutil.copy(library, folder / "lib" / "libstdc++.so.6")
        (folder / "secret").write_text("interviews")
        changed.chdir(folder)
        changed.setenv("LD_LIBRARY_PATH", f"{folder}:.::lib:")
        yield folder


def test_no_entry_of_the_library_path_means_the_childs_own_folder(home: Path) -> None:
    assert interpreter.environment()["LD_LIBRARY_PATH"] == f"{home}:{home}:{home}/lib"


@pytest.mark.parametrize("grade", ["A", "C"])
def test_libraries_load_from_a_folder_that_no_model_can_read(home, monkeypatch, grade) -> None:
    monkeypatch.setattr(interpreter, "boot", boot)  # its "models" are Python code

    async def test() -> None:
        async with open_sandbox(replace(EAGER, user_namespaces=grade == "A")) as sandbox:
            assert sandbox.report.capability.grade == grade
            mapped = {one.path for one in psutil.Process(sandbox.server_pid).memory_maps()}
            assert f"{home}/lib/libstdc++.so.6" in mapped
            for file in (home / "secret", "secret", home / "lib" / "libstdc++.so.6"):
                with pytest.raises(ExecutionFault, match="REFUSED"):
                    await sandbox.load(f"got = open('{file}', 'rb').read(9)".encode(), LIMITS)

    on_old_kernel(test)


@pytest.mark.long  # CI has no iproute2
def test_a_network_device_spoils_the_isolation_only_if_it_is_up() -> None:
    """A loaded ipip module puts such a device into every new namespace."""
    look = "from inside.namespaces import _sees_no_network as look; print(look()[0])"
    script = '"$@"; ip link set tunnel up; "$@"'
    done = subprocess.run(
        ["unshare", "-rn", "sh", "-ec", f"ip link add tunnel type bridge; {script}", "sh",
         sys.executable, "-Sc", look],
        cwd=Path(interpreter.__file__).parent, capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert done.stdout.split() == ["True", "False"], done.stderr
