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
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final

from .kernel import call
from .terms import BLOCK, OFFER, TAKEN

MOVE_TO: Final = 3
"""MREMAP_MAYMOVE and MREMAP_FIXED."""

_READ_WRITE: Final = mmap.PROT_READ | mmap.PROT_WRITE
_PRIVATE, _ANONYMOUS = 0x2, 0x22
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3
_LARGEST_THRESHOLD: Final = 2**25
_IS_MMAPPED: Final = 2
_WINDOW_IMAGES: Final = 4
_SAMPLE: Final = slice(None, None, 61)
"""The bytes of a block that its key in the index is made of."""

_libc = ctypes.CDLL(None)


class Merger:
    """One child's view of the image. Make it after all other mappings and before the lock-down."""

    def __init__(self, fd: int, capacity: int) -> None:
        # Read-only, so that a block counts towards RLIMIT_DATA only once it replaces another.
        self._image = call("mmap", 0, capacity, mmap.PROT_READ, _PRIVATE, fd, 0)
        self._end = self._image + os.fstat(fd).st_size // BLOCK * BLOCK
        # New mappings go to the gap that this probe finds, and all of them are private memory.
        size = _WINDOW_IMAGES * capacity
        start = call("mmap", 0, size, 0, _ANONYMOUS, -1, 0)
        call("munmap", start, size)
        self._window = start, start + size
        # A buffer in a mapping of its own has the same offset within a page in every child.
        _libc.mallopt(_M_MMAP_THRESHOLD, 2 * BLOCK)

    def merge(self, exchange: Callable[[bytes], bytes]) -> None:
        """Merge the buffers of a loaded model, once. After a failure the rest stays private.

        Args:
            exchange: Sends a message to the node and returns its answer.
        """
        gc.collect()  # a later collection could free a buffer in the middle of its turn
        with suppress(OSError, MemoryError):
            self._merge(exchange)
        # glibc no longer adapts these; they are the values at which it would end.
        _libc.mallopt(_M_MMAP_THRESHOLD, _LARGEST_THRESHOLD)
        _libc.mallopt(_M_TRIM_THRESHOLD, 2 * _LARGEST_THRESHOLD)
        _libc.malloc_trim(0)

    def _merge(self, exchange: Callable[[bytes], bytes]) -> None:
        unused: dict[int, list[int]] = {}
        for address in range(self._image, self._end, BLOCK):
            unused.setdefault(hash(_block(address)[_SAMPLE]), []).append(address)
        offering, zeros = True, bytes(BLOCK)
        for address in _blocks(*self._window):
            own = _block(address)
            if candidates := unused.get(hash(own[_SAMPLE])):
                shared = candidates.pop(0)
            elif offering and own != zeros and (offering := exchange(OFFER + own) == TAKEN):
                shared, self._end = self._end, self._end + BLOCK
            else:
                continue
            if _block(shared) == own:
                call("mprotect", shared, BLOCK, _READ_WRITE)
                call("mremap", shared, BLOCK, BLOCK, MOVE_TO, address)


def _blocks(address: int, stop: int) -> Iterator[int]:
    """Yield the whole blocks of the buffers that malloc has mapped in a range.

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
                yield from range(address, address + size - BLOCK + 1, BLOCK)
                address += size
                continue
        address += mmap.PAGESIZE


def _mapped(address: int, size: int) -> bool:
    """Return whether a range is mapped; it can then be read. This changes nothing in a buffer."""
    return not _libc.mprotect(ctypes.c_void_p(address), ctypes.c_size_t(size), _READ_WRITE)


def _block(address: int) -> bytes:
    return ctypes.string_at(address, BLOCK)
