"""Linux's descriptors of memory and of processes. Each function raises OSError.

Pythons that are built for old systems, as conda's are, lack these calls in ``os`` and ``signal``.
"""

from __future__ import annotations

import ctypes
import os
from functools import cache
from typing import Any, Final

_MFD_CLOEXEC: Final = 1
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


@cache
def _libc() -> Any:
    return ctypes.CDLL(None, use_errno=True)


def _syscall(*arguments: int) -> int:
    return _checked(_libc().syscall(*map(ctypes.c_long, arguments)))


def _checked(result: int) -> int:
    if result < 0:
        raise OSError(number := ctypes.get_errno(), os.strerror(number))
    return result
