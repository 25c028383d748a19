"""Run units on any back end. Each item of a batch has its own result or failure."""

import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Final

from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.job import Limits, RunOptions
from p2pfleet.core.wire.batches import (
    HEAD_BYTES,
    MAX_RECORD_BYTES,
    Item,
    decode_inputs,
    encode_batch,
    failure,
)
from p2pfleet.ports.sandbox import Execution, ExecutionFault, SandboxJob
from p2pfleet.runtime.executor.batcher import run_all
from p2pfleet.runtime.executor.worker_pool import WarmChildFault

Lend = Callable[[bool], AbstractAsyncContextManager[SandboxJob]]
"""Lends a child with the model loaded; with ``True``, one that has run nothing yet.

After a fault other than ``input`` and ``output`` has left the context, that child is dead."""

CALL_ITEMS: Final = 256
OVERFLOW: Final = failure("output", "its batch exceeds the output limit; retry it")
WITHHELD: Final = "details are withheld, because they may quote the input"
OWN_HOLD_MS: Final = 100
"""After so long a publisher's batch lets its audits have the child."""
WALL_TRIES: Final = 3
"""How often an item exceeds the wall limit alone in a new child before its publisher fails it."""

_BLAMES_FIRST_ITEM: Final = ("model", "input", "output")
_MAYBE_OF_EARLIER_ITEMS: Final = ("memory", "crash")


def fault_reason(fault: ExecutionFault, limits: Limits, public: bool = False) -> str:
    """Say why a unit failed; for a limit, name its value and the option that raises it.

    A ``public`` reason depends only on the kind and the limits: onnxruntime quotes inputs.
    """
    exceeded = {
        "memory": (f"{limits.memory_bytes / 2**20:,.0f} MiB of memory", "--memory-mb"),
        "cpu": (f"{limits.cpu_ms / 1000:g} s of CPU time", "--cpu-s"),
        "output": (f"{limits.output_bytes / 2**20:,.0f} MiB of output", "--output-mb"),
    }
    if fault.kind not in exceeded:
        return WITHHELD if public else fault.reason[:300]
    limit, option = exceeded[fault.kind]
    return f"the unit exceeds the job's limit of {limit}; retry with a higher {option}"


def duration_ms(done: Sequence[Execution]) -> float:
    """Return the time of one call. The wall time of each of several results is rounded up."""
    return done[0].wall_ms if len(done) == 1 else sum(one.cpu_us for one in done) / 1000


async def run_units(
    inputs: Mapping[int, bytes],
    lend: Lend,
    options: RunOptions,
    limits: Limits,
    own_slots: int = 0,
    strict: bool = False,
) -> dict[int, Execution]:
    """Run the first unit, and as many after it as fit into one short call. A batch runs alone.

    Args:
        inputs: The decrypted inputs, by unit. ``lend`` may still change those of plain units.
        own_slots: See :func:`run_items`.
        strict: The child is not trusted to fail an item, so that raises ``unsuited``.

    Raises:
        ExecutionFault: As :meth:`SandboxJob.execute_some`, or as :func:`run_batch`.
    """
    if options.batch:
        unit, batch = next(iter(inputs.items()))
        count = len(options.items_of(unit))
        return {unit: await run_batch(batch, count, lend, limits, own_slots, strict)}
    async with lend(False) as child:
        done = await child.execute_some(list(inputs.values())) if inputs else []
    return dict(zip(inputs, done, strict=False))


async def run_batch(
    batch: bytes, count: int, lend: Lend, limits: Limits, own_slots: int = 0, strict: bool = False
) -> Execution:
    """Run an input batch of ``count`` items, and return its output batch and what it cost.

    Raises:
        ExecutionFault: The batch is malformed, or as :func:`run_items`.
    """
    try:
        bundles = decode_inputs(batch, count)
    except Malformed as error:
        raise ExecutionFault("input", str(error)) from None
    run = await _spread(bundles, lend, limits, limits.output_bytes, own_slots)
    if strict and any(isinstance(item, str) for item in run.items):
        raise ExecutionFault("unsuited", "the outputs exceed the job's limit")
    output = encode_batch(run.items)
    if len(output) > limits.output_bytes:
        raise ExecutionFault("output", "not even the failures of its items fit")
    return Execution(output, run.cpu_us, run.wall_ms)


async def run_items(
    bundles: Sequence[bytes], lend: Lend, limits: Limits, own_slots: int = 0
) -> tuple[list[Item], int]:
    """Return the output bundle or the failure of each item, and their CPU microseconds.

    Args:
        own_slots: At the job's publisher, how many children may share the items; 0 at a volunteer.
            A publisher cannot leave a slow item to others, so there it fails alone.

    Raises:
        ExecutionFault: The model does not load, this machine stopped the child, a volunteer's
            machine was too slow, or the back end is unsuited.
    """
    run = await _spread(bundles, lend, limits, None, own_slots)
    return run.items, run.cpu_us


async def _spread(
    bundles: Sequence[bytes], lend: Lend, limits: Limits, room: int | None, own_slots: int
) -> _Run:
    """Run consecutive parts of ``bundles`` concurrently. The result is that of one run."""
    whole = _Run(bundles, limits, room, own_slots > 0)
    size = math.ceil(len(bundles) / max(1, own_slots))
    if size == len(bundles):
        await whole.finish(lend)
        return whole
    starts = range(0, len(bundles), size)
    parts = [_Run(bundles[at : at + size], limits, room, own=True) for at in starts]
    await run_all(partial(part.finish, lend) for part in parts)
    for part in parts:
        whole.extend(part)
    return whole


class _Run:
    """Runs ``bundles`` in order. With ``room``, items fail once the output would exceed it."""

    def __init__(
        self, bundles: Sequence[bytes], limits: Limits, room: int | None, own: bool
    ) -> None:
        self.items: list[Item] = []
        self.cpu_us = 0
        self.wall_ms = 0
        self._bundles = bundles
        self._limits = limits
        self._room = room
        self._hold_ms = min(limits.cpu_ms, OWN_HOLD_MS) if own else limits.cpu_ms
        self._fatal = ("killed", "unsuited") if own else ("killed", "unsuited", "wall")
        self._timeouts: Counter[int] = Counter()
        self._alone_until = 0
        self._asked = 0  # the items of the call in progress

    def extend(self, part: _Run) -> None:
        """Append the items of ``part``, which ran with the whole output limit to itself."""
        self.cpu_us += part.cpu_us
        self.wall_ms += part.wall_ms
        if len(self.items) < len(self._bundles):
            fitted = [item for item in part.items if item is not OVERFLOW]
            self._add(fitted)
            if len(fitted) < len(part.items):
                self.items += [OVERFLOW] * (len(self._bundles) - len(self.items))

    async def finish(self, lend: Lend) -> None:
        new = False
        while len(self.items) < len(self._bundles):
            start, self._asked = len(self.items), 0
            try:
                async with lend(new) as child:
                    await self._run_in(child)
            except ExecutionFault as fault:
                if not self._asked or fault.kind in self._fatal:
                    raise
                new = self._blame(fault, unused=new and len(self.items) == start)
            else:
                new = False

    async def _run_in(self, child: SandboxJob) -> None:
        """Hold the child, and so a slot, for about as long as one item may take at most."""
        until_us = self.cpu_us + 1000 * self._hold_ms
        while (start := len(self.items)) < len(self._bundles) and self.cpu_us < until_us:
            asked = self._bundles[start : start + (1 if start < self._alone_until else CALL_ITEMS)]
            self._asked = len(asked)
            done = await child.execute_some(asked)
            self.cpu_us += sum(execution.cpu_us for execution in done)
            self.wall_ms += math.ceil(duration_ms(done))
            self._add([execution.outputs for execution in done])
        self._asked = 0

    def _blame(self, fault: ExecutionFault, unused: bool) -> bool:
        """Fail the next item if ``fault`` is its own; return whether to go on in a new child."""
        if self._asked > 1 and fault.kind not in _BLAMES_FIRST_ITEM:
            self._alone_until = len(self.items) + self._asked
            return True
        if (
            fault.kind in _MAYBE_OF_EARLIER_ITEMS or isinstance(fault, WarmChildFault)
        ) and not unused:
            return True
        if fault.kind == "wall":
            self._timeouts[len(self.items)] += unused
            if self._timeouts[len(self.items)] < WALL_TRIES:
                return True
        self._add([failure(fault.kind, fault_reason(fault, self._limits))])
        return False

    def _add(self, items: Sequence[Item]) -> None:
        if self._room is None:
            self.items += items
            return
        size = HEAD_BYTES * len(items) + sum(map(len, items))
        spare = self._room - (len(self._bundles) - len(self.items)) * _OVERFLOW_BYTES
        if size <= min(spare, MAX_RECORD_BYTES):
            self._room -= size
            self.items += items
            return
        for item in items:
            self._room -= HEAD_BYTES + len(item)
            left = len(self._bundles) - len(self.items)
            if self._room < (left - 1) * _OVERFLOW_BYTES or len(item) > MAX_RECORD_BYTES:
                self.items += [OVERFLOW] * left
                return
            self.items.append(item)


_OVERFLOW_BYTES: Final = HEAD_BYTES + len(OVERFLOW)
