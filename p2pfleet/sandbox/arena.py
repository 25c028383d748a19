"""Memory shared with a child: restricted memfds that the node never maps.

The node uses only ``pread`` and ``pwrite``. They copy, so data cannot change after it is checked;
they release the GIL; and a child cannot make them fault.
"""

import errno
import os
from contextlib import suppress

import trio

from p2pfleet.system.descriptors import memfd_create

THREAD_FROM_BYTES = 2**20
"""Copies above this size (about a third of a millisecond) are made in a thread."""

# From Linux's headers; conda's Python lacks these names.
_MFD_ALLOW_SEALING, _MFD_NOEXEC_SEAL = 0x2, 0x8
_F_ADD_SEALS = 1033
_SEAL_SEAL, _SEAL_SHRINK, _SEAL_GROW, _SEAL_WRITE = 0x1, 0x2, 0x4, 0x8
_MAX_IO_BYTES = 2**30


def memory_file(name: str) -> int:
    """A new, empty memfd that can be restricted and not be executed; returns its descriptor."""
    try:
        return memfd_create(name, _MFD_ALLOW_SEALING | _MFD_NOEXEC_SEAL)
    except OSError as error:
        if error.errno != errno.EINVAL:  # Linux before 6.3 does not know the flag
            raise
        return memfd_create(name, _MFD_ALLOW_SEALING)


def restrict(fd: int, *, grow: bool = True, write: bool = False) -> None:
    """Forbid shrinking, and growing and writing as asked. This is final."""
    # Here, so that the package can be imported on systems that have no sandbox.
    import fcntl

    flags = _SEAL_SEAL | _SEAL_SHRINK
    flags |= _SEAL_GROW if grow else 0
    flags |= _SEAL_WRITE if write else 0
    fcntl.fcntl(fd, _F_ADD_SEALS, flags)


def make_read_only(fd: int) -> None:
    """Forbid every change of a memfd, and make ``fd`` a read-only descriptor of it.

    Linux before 6.7 refuses any shared mapping of such a file through a writable descriptor.
    """
    restrict(fd, write=True)
    readable = _reopened(fd)
    os.dup2(readable, fd, inheritable=False)
    os.close(readable)


def _reopened(fd: int) -> int:
    return os.open(f"/proc/self/fd/{fd}", os.O_RDONLY | os.O_CLOEXEC)


async def write_fully(fd: int, data: bytes, offset: int = 0) -> None:
    """Write ``data`` to the memfd at ``offset``; it grows as needed. Raises OSError."""
    if len(data) > THREAD_FROM_BYTES:
        await trio.to_thread.run_sync(_write, fd, data, offset)
    else:
        _write(fd, data, offset)


async def read_only_model(model: bytes) -> int:
    """The model in a memfd that nobody can change any more; returns its descriptor."""
    fd = memory_file("p2pfleet-model")
    try:
        await write_fully(fd, model)
        make_read_only(fd)
    except BaseException:
        os.close(fd)
        raise
    return fd


class Arena:
    """The two memfds of one child: its inputs (which it can only read) and its outputs.

    The input half is as large as the largest input so far: it grows when the node writes, and the
    child's mapping, which is laid out for the largest allowed input, follows. So there is nothing
    to map anew once a child is locked down, and nothing for a child to fill.
    """

    def __init__(self, output_capacity: int) -> None:
        self._fds: list[int] = []
        try:
            self._inputs = self._own(memory_file("p2pfleet-inputs"))
            restrict(self._inputs, grow=False)
            self._outputs = self._own(memory_file("p2pfleet-outputs"))
            os.ftruncate(self._outputs, output_capacity)
            restrict(self._outputs)
            self._readable_inputs = self._own(_reopened(self._inputs))
        except BaseException:
            self.close()
            raise

    def for_child(self) -> tuple[int, int]:
        """The descriptors to hand to the child: inputs (read-only) and outputs."""
        return self._readable_inputs, self._outputs

    async def write(self, bundle: bytes) -> None:
        """Put an input bundle where the child reads it. Raises OSError (no memory left)."""
        await write_fully(self._inputs, bundle)

    async def read(self, size: int) -> bytes:
        """A copy of the output bundle of ``size`` bytes."""
        if size > THREAD_FROM_BYTES:
            return await trio.to_thread.run_sync(_read, self._outputs, size)
        return _read(self._outputs, size)

    def close(self) -> None:
        """Give the memory back (once the child is gone as well); idempotent."""
        while self._fds:
            with suppress(OSError):
                os.close(self._fds.pop())

    def _own(self, fd: int) -> int:
        self._fds.append(fd)
        return fd


def _write(fd: int, data: bytes, offset: int) -> None:
    view = memoryview(data)
    position = 0
    while position < len(view):
        position += os.pwrite(fd, view[position : position + _MAX_IO_BYTES], offset + position)


def _read(fd: int, size: int) -> bytes:
    parts = []
    position = 0
    while position < size:
        part = os.pread(fd, min(size - position, _MAX_IO_BYTES), position)
        if not part:
            raise OSError(errno.ENODATA, f"the memfd ends at {position} of {size} bytes")
        parts.append(part)
        position += len(part)
    return parts[0] if len(parts) == 1 else b"".join(parts)
