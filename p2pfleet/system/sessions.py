"""Track and stop processes that outlive the command that started them.

Process ids are reused, so a process is signalled only if its id, start time and boot id all match.
On Windows, which has no sessions, the descendants of a process stand for its session.
"""

import os
import signal
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import msgspec

from p2pfleet.system.descriptors import pidfd_open, pidfd_send_signal
from p2pfleet.system.signals import KILL, send

_PROC = Path("/proc")
_LOOK_EVERY_S = 0.05
_DEAD = ("Z", "X", "x")


class ProcessName(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One process: its id, its start time (on Linux, in ticks after the boot), and the boot."""

    pid: int
    started: int
    boot: str


class _Stat(msgspec.Struct, frozen=True):
    state: str
    session: int
    started: int


def name_process(pid: int) -> ProcessName | None:
    """The name of the process that has the number ``pid`` now, or ``None``."""
    found = _stat(pid)
    if found is None or found.state in _DEAD:
        return None
    return ProcessName(pid, found.started, boot_id())


def is_alive(process: ProcessName) -> bool:
    """Whether this very process still runs. One that ended and was not reaped does not."""
    return name_process(process.pid) == process


def stop_processes(
    processes: Iterable[ProcessName],
    timeout_s: float = 10.0,
    note: Callable[[str], None] | None = None,
) -> int:
    """SIGTERM to all, after ``timeout_s`` SIGKILL to the rest; how many had to be killed.

    Each of them leads a session; what is left of it goes as well. Those that do not run any more
    are left alone.
    """
    running = [process for process in processes if _signal(process, signal.SIGTERM)]
    all_of_them = list(running)
    running = wait_for(running, timeout_s)
    killed = len(running)
    if killed and note is not None:
        note(f"{killed} did not stop in {timeout_s:.0f} s and are killed")
    for process in running:
        _signal(process, KILL)
    wait_for(running, timeout_s)
    for process in all_of_them:
        _kill_session(process)
    return killed


def signal_session(leader: ProcessName, number: int) -> bool:
    """Signal a process that leads a session, and everybody in it; ``False`` if it is gone."""
    before = _session(leader) if sys.platform == "win32" and is_alive(leader) else []
    if not _signal(leader, number):
        return False
    for pid in before or _session(leader):
        if pid != leader.pid:
            with suppress(ProcessLookupError, PermissionError):
                send(pid, number)
    return True


def _signal(process: ProcessName, number: int) -> bool:
    """Signal this very process; ``False`` if it is gone."""
    with suppress(ProcessLookupError), ExitStack() as stack:
        deliver = partial(send, process.pid)
        if sys.platform == "linux":
            # The descriptor stays with the process that it was opened for, so that the check and
            # the signal cannot mean two different ones. Kernels before 5.3 have none.
            with suppress(OSError):
                descriptor = pidfd_open(process.pid)
                stack.callback(os.close, descriptor)
                deliver = partial(pidfd_send_signal, descriptor)
        if is_alive(process):
            deliver(number)
            return True
    return False


def wait_for(processes: list[ProcessName], timeout_s: float) -> list[ProcessName]:
    """Those that still run when all have ended or ``timeout_s`` is over."""
    deadline = time.monotonic() + timeout_s
    while running := [process for process in processes if is_alive(process)]:
        if time.monotonic() >= deadline:
            return running
        time.sleep(_LOOK_EVERY_S)
    return []


def _kill_session(leader: ProcessName) -> None:
    """End what is left of the session that ``leader``, whose end we have just seen, was leading.

    A session's number is not given away as long as anybody is in it; so whoever is, was started by
    the leader, unless the number was free for a moment and another process took it since.
    """
    if name_process(leader.pid) is not None:
        return
    for pid in _session(leader):
        with suppress(ProcessLookupError, PermissionError):
            send(pid, KILL)


def _session(leader: ProcessName) -> list[int]:
    """Who is in a session."""
    import psutil

    if sys.platform == "win32":
        with suppress(psutil.Error):
            return [child.pid for child in psutil.Process(leader.pid).children(recursive=True)]
        return []
    else:
        stats = ((pid, _stat(pid)) for pid in psutil.pids())
        return [pid for pid, s in stats if s and s.session == leader.pid and s.state not in _DEAD]


def boot_id() -> str:
    """What tells this start of the machine from others; empty where start times do that."""
    if sys.platform == "linux":
        with suppress(OSError):
            return (_PROC / "sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    return ""


def _stat(pid: int) -> _Stat | None:
    if sys.platform == "linux":
        with suppress(OSError, IndexError, ValueError):
            text = (_PROC / str(pid) / "stat").read_text(encoding="utf-8", errors="replace")
            # The second field is the program's name in brackets, and may hold brackets too.
            fields = text.rpartition(")")[2].split()
            return _Stat(fields[0], int(fields[3]), int(fields[19]))
    else:
        import psutil

        with suppress(OSError, ValueError, psutil.Error):
            process, session = psutil.Process(pid), 0
            if sys.platform != "win32":
                session = os.getsid(pid)
            state = "Z" if process.status() == psutil.STATUS_ZOMBIE else "R"
            return _Stat(state, session, round(process.create_time() * 1000))
    return None
