"""Same-page merging in user space: replace what loading left by equal blocks of a shared image.

onnxruntime packs every matrix into a private buffer. A child maps its family's image copy-on-write
and moves each block that equals one of its own over that block. Only the node writes the image, and
only at its end, so a compared block never changes. ``protocol/weights.md`` has the rules.
"""

from __future__ import annotations

import ctypes
import gc
import mmap
import os
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

from .kernel import call
from .terms import BLOCK, OFFER, TAKEN

MOVE_TO: Final = 3
"""MREMAP_MAYMOVE and MREMAP_FIXED."""

_READ_WRITE: Final = mmap.PROT_READ | mmap.PROT_WRITE
_PRIVATE, _ANONYMOUS = 0x2, 0x22
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3
_LARGEST_THRESHOLD: Final = 2**25
_MADV_DONTNEED: Final = 4
_INFO, _WARNING = 1, 2
_RESERVING: Final = re.compile(r"Reserving memory in BFCArena for \w+ size: (\d+)")
_ZEROS: Final = bytes(BLOCK)
_IS_MMAPPED: Final = 2
_WINDOW_IMAGES: Final = 4
_SAMPLE: Final = slice(None, None, 61)
"""The bytes of a block that its key in the index is made of."""

_libc = ctypes.CDLL(None)


class Merger:
    """One child's view of the image. Make it before the lock-down.

    Args:
        exchange: Sends a message to the node and returns its answer.
    """

    def __init__(self, fd: int, capacity: int, exchange: Callable[[bytes], bytes]) -> None:
        # Read-only, so that a block counts towards RLIMIT_DATA only once it replaces another.
        self._image = call("mmap", 0, capacity, mmap.PROT_READ, _PRIVATE, fd, 0)
        self._end = self._image + os.fstat(fd).st_size // BLOCK * BLOCK
        self._exchange, self._offering = exchange, True
        self._unused: dict[int, list[int]] | None = None
        self._merged: set[int] = set()
        self._capacity, self._window = capacity, (0, 0)
        # A buffer in a mapping of its own has the same offset within a page in every child.
        _libc.mallopt(_M_MMAP_THRESHOLD, 2 * BLOCK)

    def find_window(self) -> None:
        """Note where loading will allocate. Call it after all other mappings, stacks included."""
        self._window = _next_gap(_WINDOW_IMAGES * self._capacity)

    @contextmanager
    def as_it_packs(self, weights: memoryview) -> Iterator[None]:
        """Merge each matrix before onnxruntime packs the next, and let go of the pages it read.

        onnxruntime logs every such buffer just before it allocates it, which is the only occasion
        to run code during a load. What this misses is left to :meth:`merge`.
        """
        import onnxruntime as ort  # it starts a thread, and the filter's code imports this module

        start, gap = ctypes.addressof(ctypes.c_char.from_buffer(weights)), (0, 0)

        def settle(next_bytes: int) -> None:
            nonlocal gap
            last, gap = gap, (0, 0)
            with suppress(OSError, MemoryError):
                self._merge(*last)
                call("madvise", start, len(weights), _MADV_DONTNEED)
                gap = _next_gap(next_bytes + 2 * mmap.PAGESIZE)

        def logged(*entry: Any) -> None:
            if (found := _RESERVING.match(entry[-1])) and int(found[1]) >= 2 * BLOCK:
                settle(int(found[1]))

        gc.disable()  # a collection could free a buffer in the middle of its turn
        ort.set_default_logger_callback(logged, _INFO)
        try:
            yield
            settle(0)
        finally:
            ort.set_default_logger_callback(None)
            ort.set_default_logger_severity(_WARNING)
            gc.enable()

    def merge(self) -> None:
        """Merge the buffers of a loaded model, once. After a failure the rest stays private."""
        gc.collect()  # a later collection could free a buffer in the middle of its turn
        with suppress(OSError, MemoryError):
            self._merge(*self._window)
        self._unused = {}
        # glibc no longer adapts these; they are the values at which it would end.
        _libc.mallopt(_M_MMAP_THRESHOLD, _LARGEST_THRESHOLD)
        _libc.mallopt(_M_TRIM_THRESHOLD, 2 * _LARGEST_THRESHOLD)
        _libc.malloc_trim(0)

    def _merge(self, start: int, stop: int) -> None:
        if self._unused is None:
            self._unused = {}
            for address in range(self._image, self._end, BLOCK):
                self._unused.setdefault(hash(_block(address)[_SAMPLE]), []).append(address)
        found = []
        for buffer in _buffers(start, stop):
            if buffer.start not in self._merged:
                found.append(buffer.start)
                for address in buffer:
                    self._merge_block(address, self._unused)
        self._merged.update(found)  # only now, because the set's table may be one of the buffers

    def _merge_block(self, address: int, unused: dict[int, list[int]]) -> None:
        own = _block(address)
        if candidates := unused.get(hash(own[_SAMPLE])):
            shared = candidates.pop(0)
        elif self._offering and own != _ZEROS and self._offer(own):
            shared, self._end = self._end, self._end + BLOCK
        else:
            return
        if _block(shared) == own:
            call("mprotect", shared, BLOCK, _READ_WRITE)
            call("mremap", shared, BLOCK, BLOCK, MOVE_TO, address)

    def _offer(self, block: bytes) -> bool:
        self._offering = self._exchange(OFFER + block) == TAKEN
        return self._offering


def _next_gap(size: int) -> tuple[int, int]:
    """Return the free range that new mappings go to. All of them are private memory."""
    start = call("mmap", 0, size, 0, _ANONYMOUS, -1, 0)
    call("munmap", start, size)
    return start, start + size


def _buffers(address: int, stop: int) -> Iterator[range]:
    """Yield the whole blocks of each buffer that malloc has mapped in a range.

    The interpreter's own arenas lack malloc's header. They must be left out, because they change
    between a comparison and a move.
    """
    while address + 2 * BLOCK <= stop:
        if not _mapped(address + BLOCK, mmap.PAGESIZE):
            address += BLOCK  # a buffer that began in between would reach that page
            continue
        if _mapped(address, mmap.PAGESIZE):
            before, size = (ctypes.c_uint64 * 2).from_address(address)
            size -= _IS_MMAPPED
            plausible = not before and not size % mmap.PAGESIZE and BLOCK < size <= stop - address
            if plausible and _mapped(address, size):
                yield range(address, address + size - BLOCK + 1, BLOCK)
                address += size
                continue
        address += mmap.PAGESIZE


def _mapped(address: int, size: int) -> bool:
    """Return whether a range is mapped; it can then be read. This changes nothing in a buffer."""
    return not _libc.mprotect(ctypes.c_void_p(address), ctypes.c_size_t(size), _READ_WRITE)


def _block(address: int) -> bytes:
    return ctypes.string_at(address, BLOCK)
