"""Linux's descriptors of memory and of processes. The system calls raise OSError.

Where the kernel has no pidfds (before 5.3), the fork server sends a pipe in their place. It becomes
readable before the process is reaped, and its owner (``F_SETOWN``) is the process. ``has_ended``,
``pid_of`` and ``send_signal`` accept both kinds.

Pythons that are built for old systems, as conda's are, lack these calls in ``os`` and ``signal``.
"""

import ctypes
import os
import select
import stat
import sys
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, Final

_MFD_CLOEXEC: Final = 1
_F_GETOWN: Final = 9
_PIDFD_SEND_SIGNAL, _PIDFD_OPEN = 424, 434  # on every architecture that has wheels


def memfd_create(name: str, flags: int = 0) -> int:
    """Return a new file in memory, which programs that this one starts do not inherit."""
    return _checked(_libc().memfd_create(os.fsencode(name), flags | _MFD_CLOEXEC))


def pidfd_open(pid: int) -> int:
    """Return a descriptor that stays with this process when its id is used again."""
    return _syscall(_PIDFD_OPEN, pid, 0)


def pidfd_send_signal(pidfd: int, number: int) -> None:
    """Send a signal to the process of a descriptor."""
    _syscall(_PIDFD_SEND_SIGNAL, pidfd, number, 0, 0)


def has_ended(pidfd: int) -> bool:
    """Whether the process of a descriptor has ended."""
    if sys.platform == "win32":
        raise NotImplementedError
    poll = select.poll()
    poll.register(pidfd, select.POLLIN)
    return bool(poll.poll(0))


def pid_of(pidfd: int) -> int | None:
    """Return a process's id in the caller's namespace, or ``None`` if the process is gone."""
    with suppress(OSError):
        if _is_pipe(pidfd):
            pid = int(_libc().fcntl(pidfd, _F_GETOWN))
            return pid if pid > 0 and not has_ended(pidfd) else None
        for line in Path(f"/proc/self/fdinfo/{pidfd}").read_text().splitlines():
            name, _, value = line.partition(":")
            if name == "Pid" and int(value) > 0:
                return int(value)
    return None


def send_signal(pidfd: int, number: int) -> None:
    """Signal the process of a descriptor, unless it has ended."""
    with suppress(ProcessLookupError):
        if not _is_pipe(pidfd):
            pidfd_send_signal(pidfd, number)
        elif pid := pid_of(pidfd):
            os.kill(pid, number)


def _is_pipe(fd: int) -> bool:
    return stat.S_ISFIFO(os.fstat(fd).st_mode)


@cache
def _libc() -> Any:
    return ctypes.CDLL(None, use_errno=True)


def _syscall(*arguments: int) -> int:
    return _checked(_libc().syscall(*map(ctypes.c_long, arguments)))


def _checked(result: int) -> int:
    if result < 0:
        raise OSError(number := ctypes.get_errno(), os.strerror(number))
    return result
