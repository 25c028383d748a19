"""The child's main loop: load one model and run units from one channel in turn."""

from __future__ import annotations

import io
import os
import time
from collections.abc import Iterable
from typing import Any, NamedTuple

import msgpack

from .generation.decoder import load
from .kernel import SharedMapping
from .lockdown import CpuBudget, Locks, lock_down
from .model import Model, ModelError
from .terms import CALL_US, INLINE_BYTES, MAX_MESSAGE_BYTES, MAX_REASON_CHARS, OWN_FD, ChildLimits
from .work import count_for

CHANNEL = 0
REARM_US = 1_000
"""Short units share a CPU timer for so long. It is less than a kernel tick, the timer's error."""


class Origin(NamedTuple):
    """What a child is told of the server it comes from."""

    server: int
    """Its process id, as the child sees it."""

    null_fd: int
    memory: tuple[int, int]
    """What the server had mapped before the fork (``lockdown.Memory``)."""

    locks: Locks


def keep_only(channel_fd: int, null_fd: int) -> None:
    """The channel and two ends of nothing are all the descriptors that a child has."""
    os.dup2(channel_fd, CHANNEL)
    os.dup2(null_fd, 1)
    os.dup2(null_fd, 2)
    os.closerange(OWN_FD, os.sysconf("SC_OPEN_MAX"))


def live(terms: ChildLimits, origin: Origin, fds: tuple[int, ...]) -> None:
    """The whole life of a child; returns when the node hangs up.

    ``fds``: the channel, the model, the input half and the output half of the arena, and the
    weights if there are any. Raises :class:`LockDownFailed` before the model was touched.
    """
    channel_fd, model_fd, input_fd, output_fd = fds[:4]
    weights = SharedMapping(fds[4], terms.weights_bytes).view if terms.weights_bytes else None
    model_bytes = SharedMapping(model_fd, terms.model_bytes)
    inputs = SharedMapping(input_fd, terms.input_capacity)
    outputs = SharedMapping(output_fd, terms.output_capacity, writable=True)
    keep_only(channel_fd, origin.null_fd)
    channel = io.FileIO(CHANNEL, closefd=False)
    lock_down(terms, origin.server, origin.memory, origin.locks)

    budget = CpuBudget()
    budget.start(terms.load_cpu_ms)
    try:
        model = load(model_bytes.view, terms, weights)
        budget.stop()
        _send(["ready", 0, model.inputs, model.outputs, model.needs])
    except ModelError as fault:
        _send_fault(0, fault)
        return

    message = memoryview(bytearray(MAX_MESSAGE_BYTES + 1))
    while size := channel.readinto(message):
        number, payload, *asked = msgpack.unpackb(message[:size])
        if asked:
            # How much work a unit is: before the first one, while the model's bytes are there.
            budget.start(terms.load_cpu_ms)
            try:
                _send(["counted", number, count_for(model_bytes.view, model.call_shapes(payload))])
            except ModelError as fault:
                _send_fault(number, fault)
                return
            budget.stop()
            continue
        model_bytes.unmap()
        try:
            if isinstance(payload, list):
                bundles = [memoryview(each) for each in payload]
                _send(["several", number, _run(model, bundles, outputs.view, terms, budget)])
            else:
                bundle = inputs.view[:payload] if isinstance(payload, int) else memoryview(payload)
                _send(["done", number, *_run(model, [bundle], outputs.view, terms, budget)[0]])
        except ModelError as fault:
            _send_fault(number, fault)


def _run(
    model: Model,
    bundles: Iterable[memoryview],
    arena: memoryview,
    terms: ChildLimits,
    budget: CpuBudget,
) -> list[tuple[bytes | int, int]]:
    """The answer and the microseconds of each unit, until the reply is full or overdue.

    A unit that fails after others is left for the next call, so that a fault is the first unit's.
    """
    done: list[tuple[bytes | int, int]] = []
    size = used_us = rearm_us = 0
    began_ns = time.thread_time_ns()  # exact, unlike the process's; a child has one thread
    try:
        for bundle in bundles:
            if used_us >= rearm_us:
                budget.start(terms.cpu_ms)
                rearm_us = used_us + REARM_US
            answer = _answer(model, bundle, arena, terms)
            before_us, used_us = used_us, (time.thread_time_ns() - began_ns) // 1000
            done.append((answer, used_us - before_us))
            size += answer if isinstance(answer, int) else len(answer)
            if size > INLINE_BYTES or used_us > CALL_US:
                break
    except ModelError:
        if not done:
            raise
    finally:
        budget.stop()
    return done


def _answer(model: Model, bundle: memoryview, arena: memoryview, terms: ChildLimits) -> bytes | int:
    """The output bundle itself, or, if it is large, its size in the arena."""
    result = model.run(bundle, terms.output_bytes)
    if result.size <= INLINE_BYTES:
        return bytes(result)
    if result.size > len(arena):
        raise ModelError(
            "output", f"the outputs take {result.size} bytes, {len(arena)} fit the arena"
        )
    result.write(arena)
    return result.size


def _send(message: list[Any]) -> None:
    data: bytes = msgpack.packb(message)
    if len(data) > MAX_MESSAGE_BYTES:
        raise ModelError("model", "the names of its inputs and outputs are too long")
    os.write(CHANNEL, data)


def _send_fault(number: int, fault: ModelError) -> None:
    reason = "".join(char if char.isprintable() else " " for char in fault.reason)
    reason = reason.encode("utf-8", "replace").decode()[:MAX_REASON_CHARS]
    _send(["fault", number, fault.kind, reason])
