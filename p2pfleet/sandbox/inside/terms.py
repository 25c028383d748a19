"""The limits and settings that the node fixes for a child before it is forked, and its exits."""

from __future__ import annotations

import errno
from typing import NamedTuple

INLINE_BYTES = 64 * 1024
"""Bundles up to this size travel in the message itself, larger ones through the arena."""

MAX_MESSAGE_BYTES = 160 * 1024
"""The largest message on a child's channel; fits a Unix socket's default send buffer."""

HEAD_BYTES = 4
"""The length prefix of a message on a pipe."""

CALL_UNITS_MAX = 256
CALL_US = 50_000
"""One call holds so many units at most, and none is begun after so much CPU time."""

GROUP_ROWS_MAX = 1_024
"""The most units in a decoder's group. Only a GPU gets so many."""

GROUP_CALL_US = 250_000
"""A group returns after this much CPU time at the latest, so that units can join and leave it."""

MAX_REASON_CHARS = 1000

MAX_WEIGHT_FILES = 240
"""Linux passes at most 253 descriptors in one message."""

BLOCK = 2**16
"""The unit of merging (``merging.py``); a multiple of every page size."""

OFFER, TAKEN, REFUSED = b"\xc1", b"\x01", b"\x00"
"""What precedes a block for the image (no MessagePack value begins so), and the node's answers."""

EXIT_MEMORY = 86
"""The exit code of a child that has too little memory left to report its fault."""

EXIT_UNLOCKED = 87
"""The exit code of a child that could not be locked down; it has not touched its model."""

OWN_FD = 3
"""The first descriptor a child does not have: 0 is its channel, 1 and 2 are /dev/null."""


class ChildLimits(NamedTuple):
    """The limits of one child, decided by the node (the smaller of manifest and owner)."""

    memory_bytes: int
    """Private memory on top of what the warm, idle runtime already holds (about 60 MB, shared)."""

    cpu_ms: int
    """CPU time of one unit."""

    load_cpu_ms: int
    """CPU time of loading the model."""

    output_bytes: int
    """The largest output bundle."""

    model_bytes: int
    """The size of the model, which lies in its own read-only memory."""

    input_capacity: int
    """Bytes of address space for the input half of the arena."""

    output_capacity: int
    """Bytes of the output half of the arena."""

    nice: int
    """How politely it computes, 0 to 19."""

    idle: bool = True
    """Whether it computes only where the machine has nothing else to do (SCHED_IDLE)."""

    contrib_ops: bool | None = None
    """Which com.microsoft operators the model may use: the reviewed list (None), none, or all."""

    full_optimization: bool = False
    """Whether to use onnxruntime's highest optimisation level, whose layouts depend on the CPU."""

    decoding: tuple[int, tuple[int, ...], float, float, int] | None = None
    """For text generation: the token limit, end tokens, temperature, top-p and seed."""

    weights_bytes: int = 0
    """The size of the weights beside the model, in read-only memory that children share."""

    image_bytes: int = 0
    """Bytes of address space for the image of a child that merges (``merging.py``)."""

    prepack: bool = False
    """Whether onnxruntime packs those weights, which is faster for many rows but copies them."""

    packed_bytes: int = 0
    """The size of that copy, if the family is charged for it. The child then merges as it loads."""

    survey: bool = False
    """Whether the child only tells the size of that copy. It gets no weights and loads nothing."""

    inspect_from: int | None = None
    """If the child only admits the model: where that begins in the file that it maps."""

    remote_tokens: int = 0
    """If a browser runs the decoder (``generation/remote.py``): the length of a usual prompt."""

    threads: int = 1
    """The threads that compute. Their CPU time counts together."""


EXIT_SHORTAGE = 88
"""A process of the self-test lacked time, memory, processes or descriptors, so it showed nothing
about the machine. Its parent tries again or ends in the same way."""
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
