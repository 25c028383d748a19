"""The main loop of every child: load one model, then answer the node's requests in turn.

A request is ``[number, payload]``. The payload is a list of bundles, or the size of one large
bundle that travels beside the message. ``[number, shapes, "count"]`` asks how much work a unit is.
``[number, payload, "group", units]`` advances a decoder's units with these numbers, of which the
payload holds the first ones; the others are in progress.
``[number, terms, "decoding"]`` replaces a decoder's ``ChildLimits.decoding``.
The node's ``replies`` module describes the answers. Before its answer, a child whose model runs in
a browser sends any number of ``["call", 0, payload]``, and gets ``[0, payload]`` for each.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any, Protocol

import msgpack

from .admission import Refusal, admit
from .generation.cache_size import cache_size
from .generation.decoder import Decoder
from .generation.remote import load_remote
from .terms import (
    CALL_US,
    GROUP_CALL_US,
    INLINE_BYTES,
    MAX_MESSAGE_BYTES,
    MAX_REASON_CHARS,
    ChildLimits,
)
from .units import EngineFault, ModelError, Result, UnitModel
from .work import count_for

REARM_US = 1_000
"""Short units share a CPU timer for so long. It is less than a kernel tick, the timer's error."""
FEW_UNITS, FINISHED_PART = 64, 16
"""A larger group returns when a sixteenth has finished, since its GPU idles between the calls."""


class Channel(Protocol):
    """The child's end of a transport; ``model`` is valid until ``forget_model``."""

    model: memoryview

    def receive(self) -> list[Any] | None:
        """Return the next request, with ``[bundle]`` in place of a size; ``None`` at the end."""

    def output(self, size: int) -> memoryview:
        """Return room for the large output that the next message announces."""

    def write(self, message: bytes) -> None:
        """Send one message."""

    def forget_model(self) -> None:
        """Free the model's bytes; idempotent."""


class CpuTimer(Protocol):
    """Ends the process by a signal when its CPU time runs out."""

    def start(self, cpu_ms: int) -> None:
        """Allow ``cpu_ms`` from now on."""

    def stop(self) -> None:
        """Stop counting."""


def serve(
    channel: Channel,
    budget: CpuTimer,
    terms: ChildLimits,
    load: Callable[[], UnitModel],
    loading: Callable[[], AbstractContextManager[object]] = nullcontext,
) -> None:
    """Return when the node hangs up, or when the model cannot be loaded or counted."""
    budget.start(terms.load_cpu_ms)
    try:
        with loading():
            model = load()
        budget.stop()
        _send(channel, ["ready", 0, model.inputs, model.outputs, model.needs, model.quantised])
    except (ModelError, EngineFault) as fault:
        _send_fault(channel, 0, fault)
        return

    while request := channel.receive():
        number, payload, *more = request
        counting = more == ["count"]
        try:
            if counting:  # only before the first unit, while the model's bytes are there
                budget.start(terms.load_cpu_ms)
                work = count_for(channel.model, model.call_shapes(payload))
                budget.stop()
                _send(channel, ["counted", number, work])
                continue
            channel.forget_model()
            if more == ["decoding"]:
                assert isinstance(model, Decoder)
                model.set_decoding(*payload)
                _send(channel, ["ready", number, model.inputs, model.outputs])
            elif more:
                assert isinstance(model, Decoder)
                _advance(model, payload, more[1], terms, budget)
                ended = _finished(model, channel, terms)
                _send(channel, ["advanced", number, *ended, model.group.halved_to])
            else:
                _send(channel, ["done", number, _run(model, payload, channel, terms, budget)])
        except (ModelError, EngineFault) as fault:
            _send_fault(channel, number, fault)
            if counting:
                return


def survey(channel: Channel, budget: CpuTimer, terms: ChildLimits) -> None:
    """Tell the sizes of the packed weights and of a text's cache, and wait to be ended."""
    budget.start(terms.load_cpu_ms)
    try:
        packed_bytes = admit(
            channel.model,
            contrib_ops=terms.contrib_ops,
            weights_bytes=terms.weights_bytes,
            prepack=terms.prepack,
        ).packed_bytes
        cache = (0, 0) if terms.decoding is None else cache_size(channel.model)
    except Refusal:  # the child that loads the model reports it
        packed_bytes, cache = 0, (0, 0)
    _send(channel, ["surveyed", 0, packed_bytes, *(min(size, 2**52) for size in cache)])
    channel.receive()


def _run(
    model: UnitModel,
    bundles: list[Any],
    channel: Channel,
    terms: ChildLimits,
    budget: CpuTimer,
) -> list[tuple[bytes | int, int]]:
    """Return the answer and the microseconds of each unit, until the reply is full or overdue.

    A unit that fails after others is left for the next call, so that a fault is the first unit's.
    """
    done: list[tuple[bytes | int, int]] = []
    size = used_us = rearm_us = 0
    began_ns = model.clock_ns()
    try:
        for bundle in bundles:
            if used_us >= rearm_us:
                budget.start(terms.cpu_ms)
                rearm_us = used_us + REARM_US
            answer = _payload(model.run(memoryview(bundle), terms.output_bytes), channel, terms)
            before_us, used_us = used_us, (model.clock_ns() - began_ns) // 1000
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


def _advance(
    model: Decoder, bundles: list[Any], numbers: list[int], terms: ChildLimits, budget: CpuTimer
) -> None:
    """Update the group's units, and run it until some have finished or the reply is overdue."""
    group, until_ns = model.group, model.clock_ns() + 1000 * GROUP_CALL_US
    group.keep(set(numbers[len(bundles) :]))
    for number, bundle in zip(numbers, bundles, strict=False):
        model.join(number, memoryview(bundle))
    try:
        enough = 1 + max(0, len(numbers) - FEW_UNITS) // FINISHED_PART
        while group.busy and len(group.finished) < enough and model.clock_ns() < until_ns:
            budget.start(terms.cpu_ms)
            group.advance()
    finally:
        budget.stop()


def _finished(
    model: Decoder, channel: Channel, terms: ChildLimits
) -> tuple[list[tuple[bytes | int, int]], list[int], list[int]]:
    """Return as many finished units as fit into a reply, their numbers, and those set aside."""
    group, size = model.group, 0
    done: dict[int, tuple[bytes | int, int]] = {}
    for number, answer in group.finished.items():
        if answer is not None and size <= INLINE_BYTES:
            try:
                result = model.result(answer.outputs(), terms.output_bytes)
                done[number] = _payload(result, channel, terms), group.used_us[number]
                size += result.size
            except ModelError:
                group.finished[number] = None
    aside = [number for number, answer in group.finished.items() if answer is None]
    return list(done.values()), list(done), aside


def serve_remote(channel: Channel, budget: CpuTimer, terms: ChildLimits) -> None:
    """Serve with a decoder that runs in a browser."""
    call = partial(_call_engine, channel, terms)
    serve(channel, budget, terms, partial(load_remote, channel.model, terms, call))


def _call_engine(channel: Channel, terms: ChildLimits, bundle: Result) -> memoryview:
    """Have the node pass a bundle to the browser. The result is valid until the next message."""
    _send(channel, ["call", 0, _payload(bundle, channel, terms)])
    if (request := channel.receive()) is None:
        raise SystemExit  # the node has hung up; the decoding loop would retry after an Exception
    return memoryview(request[1][0])


def _payload(result: Result, channel: Channel, terms: ChildLimits) -> bytes | int:
    """Return the output bundle itself, or, if it is large, its size."""
    if result.size <= INLINE_BYTES:
        return bytes(result)
    if result.size > terms.output_capacity:
        raise ModelError(
            "output", f"the outputs take {result.size} bytes, {terms.output_capacity} fit the arena"
        )
    result.write(channel.output(result.size))
    return result.size


def _send(channel: Channel, message: list[Any]) -> None:
    data: bytes = msgpack.packb(message)
    if len(data) > MAX_MESSAGE_BYTES:
        raise ModelError("model", "the names of its inputs and outputs are too long")
    channel.write(data)


def _send_fault(channel: Channel, number: int, fault: ModelError | EngineFault) -> None:
    reason = "".join(char if char.isprintable() else " " for char in fault.reason)
    reason = reason.encode("utf-8", "replace").decode()[:MAX_REASON_CHARS]
    _send(channel, ["fault", number, fault.kind, reason])
