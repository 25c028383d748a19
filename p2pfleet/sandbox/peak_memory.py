"""Measure a child's peak memory from outside, in the terms of its memory limit.

The limit counts private, writable mappings (``VmData``) whether or not they are resident, and
onnxruntime reserves more than it touches. Linux records only the peak of the whole address space
(``VmPeak``), so the other mappings are subtracted from it.
"""

from pathlib import Path
from typing import NamedTuple

import psutil


class _Mapped(NamedTuple):
    peak: int
    total: int
    private: int


def held_bytes(pid: int) -> int | None:
    """Return the private memory that a process has written; ``None`` if it is gone or hidden."""
    sizes = _status(pid, b"RssAnon", b"VmSwap")
    return None if sizes is None else sum(sizes)


class PeakMemory:
    """The peak of one child. Read it after loading too: the model is unmapped before a unit."""

    def __init__(self) -> None:
        self._address_space = 0
        self._private = 0

    def read(
        self, pid: int | None, forked_from: int | None = None, merges: bool = False
    ) -> int | None:
        """Return the peak so far in bytes, or ``None`` if the system does not tell.

        Args:
            pid: The child.
            forked_from: The fork server. What it holds does not count towards a child's limit.
            merges: That distorts the peak of the address space, so only the readings count.
        """
        if pid is None:
            return None
        now = _mapped(pid)
        if now is None:
            # This approximates the peak, since onnxruntime keeps what it has allocated.
            return None if psutil.LINUX else used_bytes(pid)
        private = now.private
        if now.peak > self._address_space and not merges:
            self._address_space = now.peak
            private += now.peak - now.total
        self._private = max(self._private, private)
        server = None if forked_from is None else _mapped(forked_from)
        return max(0, self._private - (0 if server is None else server.private))


def _mapped(pid: int) -> _Mapped | None:
    sizes = _status(pid, b"VmPeak", b"VmSize", b"VmData")
    return None if sizes is None else _Mapped(*sizes)


def _status(pid: int, *names: bytes) -> list[int] | None:
    try:
        lines = Path(f"/proc/{pid}/status").read_bytes().splitlines()
        fields = {name: value for name, _, value in (line.partition(b":") for line in lines)}
        return [int(fields[name].split()[0]) * 1024 for name in names]
    except OSError, KeyError:
        return None


def used_bytes(pid: int) -> int | None:
    """Return a process's resident memory; on Windows, what it has committed if that is more."""
    try:
        found = psutil.Process(pid).memory_info()
        return int(max(found.rss, found.vms if psutil.WINDOWS else 0))
    except psutil.Error:
        return None
