"""Find and kill all processes that run in emulated hosts.

A process is recognized by its namespace or by an environment variable that names its supervisor.
Children inherit both by default.
"""

import os
import signal
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path

from p2pfleet.system.sessions import ProcessName, is_alive
from p2pfleet.testnet.netns.enter import MARK

_TIMEOUT_S = 5.0
_LOOK_EVERY_S = 0.02
_PREFIX = f"{MARK}=".encode()


def mark_of(supervisor: ProcessName) -> str:
    """Return the environment value that marks the processes in a supervisor's hosts."""
    return f"{supervisor.pid}:{supervisor.started}:{supervisor.boot}:{_namespace('self', 'pid')}"


def end_all(namespaces: Collection[int], mark: str, spare: Collection[int]) -> int:
    """Kill the processes in these namespaces (inode numbers) or with ``mark``, and count them.

    Waits a few seconds at most for them to exit.
    """
    wanted = mark.encode()
    return _end(
        lambda pid: _namespace(pid) in namespaces or _mark(pid) == wanted,
        {os.getpid(), *spare},
    )


def end_orphans() -> int:
    """Kill the processes whose supervisor has exited, and return their number.

    A supervisor's id means nothing outside its PID namespace, so those of others are spared.
    """

    def orphaned(pid: int) -> bool:
        mark = _mark(pid)
        return mark is not None and not _is_supervised(mark)

    return _end(orphaned, {os.getpid()})


def _end(ours: Callable[[int], bool], spare: Collection[int]) -> int:
    deadline = time.monotonic() + _TIMEOUT_S
    ended: set[int] = set()
    while True:
        # Repeat, since a process may fork while it is being killed.
        found = [pid for pid in _running() if pid not in spare and ours(pid)]
        if not found or time.monotonic() >= deadline:
            return len(ended)
        for pid in found:
            with suppress(ProcessLookupError, PermissionError):
                os.kill(pid, signal.SIGKILL)
                ended.add(pid)
        time.sleep(_LOOK_EVERY_S)


def _running() -> list[int]:
    return [int(entry.name) for entry in Path("/proc").iterdir() if entry.name.isdigit()]


def _namespace(pid: int | str, kind: str = "net") -> int | None:
    """Return the inode of a process's namespace, or ``None`` if it has exited."""
    try:
        return Path(f"/proc/{pid}/ns/{kind}").stat().st_ino
    except OSError:
        return None


def _mark(pid: int) -> bytes | None:
    try:
        variables = Path(f"/proc/{pid}/environ").read_bytes().split(b"\0")
    except OSError:
        return None
    return next((one[len(_PREFIX) :] for one in variables if one.startswith(_PREFIX)), None)


def _is_supervised(mark: bytes) -> bool:
    """Whether the supervisor that a mark names may still be running."""
    try:
        pid, started, boot, namespace = mark.decode("ascii").split(":")
        if int(namespace) != _namespace("self", "pid"):
            return True
        return is_alive(ProcessName(int(pid), int(started), boot))
    except ValueError, OverflowError:
        return True  # we did not write this mark, so leave the process alone
