"""Start, find, limit and end processes."""

import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple

from p2pfleet.system import allow_open_files

if sys.platform == "win32":
    import win32job

    from p2pfleet.system.windows import job_members, job_object, join_job, stop_power_throttling

    _kept_job = cache(job_object)  # its handle stays open while this process runs
    _FLAGS = subprocess.CREATE_NEW_PROCESS_GROUP | subprocess.CREATE_NO_WINDOW
    DETACHED: Final[dict[str, Any]] = {"creationflags": _FLAGS}
    OWN_GROUP: Final[dict[str, Any]] = {"creationflags": subprocess.CREATE_NEW_PROCESS_GROUP}
    BARE_PYTHON: Final[str] = getattr(sys, "_base_executable", sys.executable)
    VENV_PYTHON: Final = "Scripts/python.exe"
    _NEEDED = ("SYSTEMROOT", "TEMP", "TMP")
else:
    DETACHED: Final[dict[str, Any]] = {"start_new_session": True}
    """Arguments of ``Popen`` for a child without the terminal, its Ctrl-C, or a window."""
    OWN_GROUP: Final[dict[str, Any]] = {"process_group": 0}
    """The same for a child that writes to the terminal."""
    BARE_PYTHON: Final[str] = sys.executable
    """For a child that needs no site packages. On Windows, a venv's would be a second process."""
    VENV_PYTHON: Final = "bin/python"
    _NEEDED: tuple[str, ...] = ()

ALL_CORES_S = 2.0
_LIMIT_STEPS: Final = 20
_AUTOGROUP_ATTEMPTS: Final = 20
_MAC_OPEN_FILES: Final = 4096
_M_TRIM_THRESHOLD: Final = -1  # malloc.h
_M_MMAP_THRESHOLD: Final = -3
_M_ARENA_MAX: Final = -8


def needed_environment() -> dict[str, str]:
    """Return the variables without which Python does not start on this system."""
    return {name: os.environ[name] for name in _NEEDED if name in os.environ} | library_path()


def library_path(relative: bool = True) -> dict[str, str]:
    """Return ``LD_LIBRARY_PATH``, if it is set, for a process that starts in another folder.

    Environment modules use it for Python's own libraries. Empty entries, which the loader takes for
    the current folder, are dropped. Relative ones are resolved, or dropped if not ``relative``.
    """
    folders = []
    for entry in os.environ.get("LD_LIBRARY_PATH", "").replace(";", ":").split(":"):
        if entry.startswith(("/", "$ORIGIN", "${ORIGIN}")):
            folders.append(entry)
        elif entry and relative:
            with suppress(OSError):  # the current folder was removed
                folders.append(os.path.abspath(entry))
    return {"LD_LIBRARY_PATH": ":".join(folders)} if folders and sys.platform == "linux" else {}


def is_root() -> bool:
    """Whether this process runs as root. Windows has none."""
    if sys.platform == "win32":
        return False
    return os.geteuid() == 0


def alive(pid: int) -> bool:
    """Whether a process has this id."""
    import psutil

    try:
        return bool(psutil.pid_exists(pid))
    except OverflowError:
        return True


def open_files() -> int:
    """Return how many descriptors this process has open; on Windows, how many handles."""
    import psutil

    process = psutil.Process()
    return int(process.num_handles() if sys.platform == "win32" else process.num_fds())


def lower_priority(pid: int, niceness: int = 19) -> None:
    """Let other programs go before a process and its later children. It is never raised."""
    if sys.platform == "win32":
        import psutil

        classes = psutil.BELOW_NORMAL_PRIORITY_CLASS, psutil.IDLE_PRIORITY_CLASS
        with suppress(psutil.Error):
            if niceness > 0:
                psutil.Process(pid).nice(classes[niceness > 10])
    else:
        with suppress(OSError):
            os.setpriority(
                os.PRIO_PROCESS, pid, max(niceness, os.getpriority(os.PRIO_PROCESS, pid))
            )
            # Linux may schedule each session as a group. One that others share is left alone.
            if sys.platform == "linux" and os.getsid(pid) == pid:
                for _ in range(_AUTOGROUP_ATTEMPTS):  # it allows one change in 0.1 s
                    with suppress(BlockingIOError):
                        Path(f"/proc/{pid}/autogroup").write_bytes(b"%d" % niceness)
                        break
                    time.sleep(0.05)


async def keep_on_all_cores() -> None:
    """On Windows, let this process, its sandboxes and its browser use every core, until cancelled.

    Windows confines scheduled tasks and low-priority processes without a window to efficiency
    cores. A browser starts processes at any time and resets their setting, hence the repetition.
    """
    if sys.platform == "win32":
        import trio

        members = {os.getpid()}
        while True:
            for pid in members | job_members():
                with suppress(OSError):  # it has ended, or this Windows throttles nothing
                    stop_power_throttling(pid)
            members = set()
            await trio.sleep(ALL_CORES_S)


def end_with_parent(pid: int) -> None:
    """On Windows, kill a child and its later children when this process ends, however it ends.

    Other systems have no such call, so a child must also watch a pipe to its parent.
    """
    if sys.platform == "win32":
        with suppress(OSError):  # it may have ended already
            join_job(_kept_job(win32job.JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE), pid)


def limit_self(memory_bytes: int, cpu_s: int = 0) -> None:
    """Limit this process's memory and processor time. macOS may not enforce the first."""
    if sys.platform == "win32":
        flags = win32job.JOB_OBJECT_LIMIT_PROCESS_MEMORY
        flags |= win32job.JOB_OBJECT_LIMIT_DIE_ON_UNHANDLED_EXCEPTION
        flags |= win32job.JOB_OBJECT_LIMIT_PROCESS_TIME if cpu_s else 0
        with suppress(OSError):
            job = _kept_job(flags, memory_bytes, PerProcessUserTimeLimit=cpu_s * 10_000_000)
            join_job(job, os.getpid())
    else:
        import resource

        limits = {resource.RLIMIT_CORE: 0, resource.RLIMIT_AS: memory_bytes}
        for kind, value in (limits | ({resource.RLIMIT_CPU: cpu_s} if cpu_s else {})).items():
            with suppress(OSError, ValueError):  # it is lower already, or not supported
                resource.setrlimit(kind, (value, value))


@contextmanager
def time_limit(child: subprocess.Popen[bytes], seconds: float) -> Iterator[threading.Event]:
    """Kill ``child`` and set the event if the block takes longer.

    It counts steps instead of reading a clock, which would go on while Ctrl-Z stops this process.
    """
    done, late = threading.Event(), threading.Event()

    def watch() -> None:
        if not any(done.wait(seconds / _LIMIT_STEPS) for _ in range(_LIMIT_STEPS)):
            late.set()
            child.kill()

    threading.Thread(target=watch, daemon=True).start()
    try:
        yield late
    finally:
        done.set()


def run_helper(
    command: Sequence[str], given: bytes, seconds: float
) -> subprocess.CompletedProcess[bytes]:
    """Return a program's output for the input ``given``. Raises ``subprocess.TimeoutExpired``.

    Ctrl-C does not reach the program, since the user may go on afterwards.
    """
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, **DETACHED) as child:
        try:
            with time_limit(child, seconds) as late:
                output, errors = child.communicate(given)
        finally:
            child.kill()
    if late.is_set():
        raise subprocess.TimeoutExpired(command, seconds)
    return subprocess.CompletedProcess(command, child.returncode, output, errors)


def lift_open_files_limit() -> None:
    """On macOS, raise the default limit of 256 open files, which is too low for a node."""
    if sys.platform == "darwin":
        allow_open_files(_MAC_OPEN_FILES)


def open_files_limit(pid: int = 0) -> int | None:
    """Return how many files and sockets a node (0: one started here) may hold; ``None``: any."""
    most = None
    if sys.platform != "win32":
        import resource

        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        if sys.platform == "darwin":
            soft = max(soft, min(hard, _MAC_OPEN_FILES))
        elif pid:
            with suppress(OSError, ValueError, IndexError), open(f"/proc/{pid}/limits") as file:
                text = file.read().partition("Max open files")[2].split()[0]
                soft = resource.RLIM_INFINITY if text == "unlimited" else int(text)
        most = None if soft == resource.RLIM_INFINITY else soft
    return most


def tune_malloc() -> None:
    """Limit glibc to two malloc arenas instead of eight per core, and keep large blocks out.

    Blocking work runs in any free thread, so every arena would grow to the largest allocation.
    By default, blocks of up to 32 MiB come from the arenas, and batches would fragment them.
    """
    if sys.platform == "linux":
        import ctypes

        mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
        if mallopt is not None:
            mallopt(_M_ARENA_MAX, 2)
            mallopt(_M_MMAP_THRESHOLD, 4 * 2**20)
            mallopt(_M_TRIM_THRESHOLD, 32 * 2**20)  # it no longer follows the threshold above


class Running(NamedTuple):
    """A process, with its arguments, working folder and environment."""

    pid: int
    words: Sequence[str]
    folder: Path
    environment: Mapping[str, str]


def find_running(wanted: Callable[[Sequence[str]], bool]) -> Iterator[Running]:
    """Yield the processes whose arguments are ``wanted``, and that this user may inspect."""
    if sys.platform == "linux":  # without psutil, which loads slowly
        for entry in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if wanted(words := _strings(entry / "cmdline")):
                    pairs = (one.partition("=")[::2] for one in _strings(entry / "environ"))
                    yield Running(int(entry.name), words, (entry / "cwd").readlink(), dict(pairs))
    else:
        import psutil

        for process in psutil.process_iter():
            with suppress(psutil.Error, OSError):
                if wanted(words := process.cmdline()):
                    yield Running(process.pid, words, Path(process.cwd()), process.environ())


def _strings(file: Path) -> list[str]:
    return os.fsdecode(file.read_bytes()).rstrip("\0").split("\0")
