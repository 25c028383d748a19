"""Tell a passing shortage from a property of the machine, which alone may affect the grade.

A process of the self-test that lacks time, memory, processes or descriptors has shown nothing. It
ends with ``EXIT_SHORTAGE``, and its parent tries again or ends in the same way.
"""

from __future__ import annotations

import errno

EXIT_SHORTAGE = 88
_ERRORS = (errno.EAGAIN, errno.EINTR, errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)
_FROM_OUTSIDE = (1, 2, 9, 15)  # SIGHUP, SIGINT, SIGKILL (also for lack of memory) and SIGTERM


def is_shortage(error: BaseException | None) -> bool:
    """Whether ``error``, or one that caused it, may pass by itself."""
    if isinstance(error, OSError):
        return isinstance(error, TimeoutError) or error.errno in _ERRORS
    return error is not None and (isinstance(error, MemoryError) or is_shortage(error.__cause__))


def was_cut_short(code: int) -> bool:
    """Whether a process with this exit code, negative for a signal, ended without a verdict."""
    return code == EXIT_SHORTAGE or -code in _FROM_OUTSIDE
