"""Write a crash of native code, such as SIGSEGV or SIGABRT, into the node's log; find it there.

No Python code can run then, so ``faulthandler`` writes the signal's name and the stack of each
thread straight to the log's descriptor. It uses the log's own, because Windows cannot rotate a file
that is open twice.
"""

import faulthandler
import logging
import os
import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

type Log = logging.StreamHandler[Any]

_TAIL_BYTES = 2**18
# Windows also reports exceptions that a library goes on to handle; those have only a code.
_CRASH = re.compile(
    r"(?m)^(?:Fatal Python error|Windows fatal exception): (?!code )([A-Za-z -]{1,60})"
)
_LOG_LINE = re.compile(r"(?m)^\d{4}-\d\d-\d\d ")


class _CrashLog:
    """Points ``faulthandler`` at the newest of the process's logs.

    A program that has enabled it itself, as pytest and Jupyter do, keeps its own destination.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._logs: list[Log] = []
        self._enabled = False

    def add(self, log: Log) -> None:
        """Write crashes to ``log`` until it is removed."""
        with self.paused():
            self._logs.append(log)

    def remove(self, log: logging.Handler) -> None:
        """Forget a log before it is closed: another file, such as a database, gets its number."""
        with self.paused():
            self._logs = [one for one in self._logs if one is not log]

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Write no crash during the block, in which a log's stream may change."""
        with self._lock:
            if self._enabled:
                faulthandler.disable()
                self._enabled = False
            try:
                yield
            finally:
                stream = self._logs[-1].stream if self._logs else None
                if stream is not None and not faulthandler.is_enabled():
                    with suppress(OSError, ValueError):  # it has no descriptor
                        faulthandler.enable(stream)
                        self._enabled = True


crash_log = _CrashLog()


class Crash(NamedTuple):
    """A crash, with a ``cause`` such as "Segmentation fault", and its time since the epoch."""

    cause: str
    at_s: float


def last_crash(log: Path) -> Crash | None:
    """Return the crash that a log file ends with; ``None`` without one, or if it is unreadable."""
    try:
        with log.open("rb") as file:
            status = os.fstat(file.fileno())
            file.seek(max(0, status.st_size - _TAIL_BYTES))
            tail = file.read().decode(errors="replace")
    except OSError:
        return None
    found = _CRASH.search(_LOG_LINE.split(tail)[-1].replace("\r", ""))
    return Crash(found[1], status.st_mtime) if found else None
