"""A sandboxed child: map what the node shares, lock down, and serve over a socket."""

from __future__ import annotations

import io
import os
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any, NamedTuple

import msgpack

from .generation.native import load
from .kernel import SharedMapping, map_in_a_row
from .lockdown import CpuBudget, Locks, lock_down
from .merging import Merger
from .reading import answer
from .serving import serve, serve_remote, survey
from .terms import MAX_MESSAGE_BYTES, OWN_FD, ChildLimits
from .threads import start_threads

CHANNEL = 0


class Origin(NamedTuple):
    """What a child is told of the server it comes from."""

    server: int
    """Its process id, as the child sees it."""

    null_fd: int
    memory: tuple[int, int]
    """What the server had mapped before the fork (``lockdown.Memory``)."""

    locks: Locks
    fd_slots: int
    """Before Linux 5.9, descriptors are closed one by one, and their limit may be a billion."""


def keep_only(channel_fd: int, origin: Origin) -> None:
    """The channel and two ends of nothing are all the descriptors that a child has."""
    os.dup2(channel_fd, CHANNEL)
    os.dup2(origin.null_fd, 1)
    os.dup2(origin.null_fd, 2)
    os.closerange(OWN_FD, origin.fd_slots)


def live(terms: ChildLimits, origin: Origin, fds: tuple[int, ...]) -> None:
    """Lock the child down and serve; returns when the node hangs up.

    ``fds``: the channel, the model, the input half and the output half of the arena, then the
    files of the weights and the image, if any. Raises :class:`LockDownFailed` before the model was
    touched.
    """
    channel_fd, model_fd, input_fd, output_fd = fds[:4]
    files = fds[4 : -1 if terms.image_bytes else None]
    weights = map_in_a_row(files, terms.weights_bytes) if files else None
    model_bytes = SharedMapping(model_fd, terms.model_bytes)
    inputs = SharedMapping(input_fd, terms.input_capacity)
    outputs = SharedMapping(output_fd, terms.output_capacity, writable=True)
    merger = Merger(fds[-1], terms.image_bytes, _exchange) if terms.image_bytes else None
    keep_only(channel_fd, origin)
    channel = _SocketChannel(model_bytes, inputs.view, outputs.view)

    def prepare() -> None:
        if terms.threads > 1:
            start_threads(terms.threads)
        if merger is not None:
            merger.find_window()

    lock_down(terms, origin.server, origin.memory, origin.locks, prepare=prepare)
    budget = CpuBudget()

    @contextmanager
    def merging() -> Iterator[None]:
        assert merger is not None
        with merger.as_it_packs(weights) if weights and terms.packed_bytes else nullcontext():
            yield
        budget.start(terms.load_cpu_ms)
        merger.merge()

    if terms.inspect_from is not None:
        budget.start(terms.load_cpu_ms)
        channel.write(msgpack.packb(answer(channel.model[terms.inspect_from :], terms)))
        channel.receive()
    elif terms.survey:
        survey(channel, budget, terms)
    elif terms.remote_tokens:
        serve_remote(channel, budget, terms)
    else:
        loading = nullcontext if merger is None else merging
        serve(channel, budget, terms, lambda: load(channel.model, terms, weights), loading)


def _exchange(message: bytes) -> bytes:
    os.write(CHANNEL, message)
    return os.read(CHANNEL, 1)


class _SocketChannel:
    """The child's socket, and its mappings of the model and of the arena."""

    def __init__(self, model: SharedMapping, inputs: memoryview, outputs: memoryview) -> None:
        self.model, self.forget_model = model.view, model.unmap
        self._inputs, self._outputs = inputs, outputs
        self._socket = io.FileIO(CHANNEL, closefd=False)
        self._message = memoryview(bytearray(MAX_MESSAGE_BYTES + 1))

    def receive(self) -> list[Any] | None:
        size = self._socket.readinto(self._message)
        request: list[Any] | None = msgpack.unpackb(self._message[:size]) if size else None
        if request and isinstance(request[1], int):
            request[1] = [self._inputs[: request[1]]]
        return request

    def output(self, size: int) -> memoryview:
        return self._outputs

    def write(self, message: bytes) -> None:
        os.write(CHANNEL, message)
