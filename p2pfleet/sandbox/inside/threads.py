"""Start the threads of a sandboxed child, which can start none once it is locked down.

A session would start its own while it reads the model. So the child starts onnxruntime's global
pool first, and every session uses that. The threads inherit the Landlock rules, the priority and
the lack of privileges; the resource limits and the system call filter follow for all at once.
"""

from __future__ import annotations

import ctypes
from typing import Final

from .model import use_global_threads

STACK_BYTES: Final = 8 * 2**20
"""The stack of each thread. It counts as the child's memory."""
_M_ARENA_MAX: Final = -8
_ATTRIBUTES_BYTES: Final = 128  # pthread_attr_t has at most 64


def start_threads(count: int) -> None:
    """Start threads until there are ``count``. Raises OSError."""
    libc = ctypes.CDLL(None)
    # A malloc arena for each thread would reserve 64 MiB of the limited address space.
    libc.mallopt(_M_ARENA_MAX, 1)
    # By default a stack is as large as the owner's `ulimit -s`.
    attributes = ctypes.create_string_buffer(_ATTRIBUTES_BYTES)
    libc.pthread_attr_init(attributes)
    libc.pthread_attr_setstacksize(attributes, ctypes.c_size_t(STACK_BYTES))
    libc.pthread_setattr_default_np(attributes)
    try:
        use_global_threads(count)
    except Exception as error:
        raise OSError(f"{count} threads cannot be started: {error}") from error
