"""Run trial units under limits that are raised, up to a ceiling, when a unit exceeds them.

The trial starts with the limits that the request gives and the lowest fitted ones, so a small job
needs one child and a runaway model ends early. A given limit is raised too, only to measure what
the unit needs. A time limit that was not given is never raised: a long unit cannot be told from
one that does not end.
"""

from collections.abc import Awaitable, Callable
from typing import Final, Protocol

import msgspec
import trio

from p2pfleet.core.errors import option
from p2pfleet.core.model.job import PLAIN, Limits, RunOptions
from p2pfleet.core.model.memory import Family, stating_packed
from p2pfleet.ports.sandbox import Execution, ExecutionFault, ModelSignature, Sandbox, SandboxJob
from p2pfleet.publishing.node.submit.limits import (
    BY_FAULT,
    CPU,
    MEMORY,
    MIB,
    OUTPUT,
    Resource,
    Usage,
    smaller_units,
    trial_cpu_ms,
)
from p2pfleet.publishing.node.submit.ringers import Bench
from p2pfleet.publishing.node.submit.submission import limits_of
from p2pfleet.publishing.records.request import SubmitRequest
from p2pfleet.publishing.records.term_groups import (
    LEAST_LIMITS,
    VOLUNTEER_CPU_S,
    VOLUNTEER_MEMORY_MB,
)
from p2pfleet.runtime.executor.worker_pool import WarmChild
from p2pfleet.sandbox.config import own_memory
from p2pfleet.system import usable_memory

DEFAULT_NODE: Final = Limits(
    VOLUNTEER_MEMORY_MB * MIB, VOLUNTEER_CPU_S * 1000, VOLUNTEER_MEMORY_MB * MIB
)
LOAD_FACTOR: Final = 3
"""Loading a model takes about this many times its size."""
CPU_OVERRUN: Final = 3
"""A unit that exceeds a given time limit is measured for at most this many times as long."""
DECODING_FACTOR: Final = 8
"""A graph that decodes, as Whisper's does, can take so many times as long for a hard input."""
KEEP_SPARE_S: Final = 15.0
ROOMY_BYTES: Final = 4 * 2**30
"""Beside the weights, this holds the cache of a long document."""


def spare_memory() -> int:
    """Return how many bytes a trial may use without making this machine swap."""
    spare_mb = usable_memory().available * 3 // 4 // MIB
    return max(round(LEAST_LIMITS["memory_mb"]), spare_mb) * MIB


class BenchModel(Protocol):
    """What a trial needs of a ``JobModel``."""

    size: int
    decodes: bool

    def read(self) -> bytes: ...
    def packed_bytes(self, options: RunOptions) -> int: ...


class FittingBench(Bench):
    """The publisher's child, with limits that grow as far as its units need.

    Args:
        request: Its limits are the ones to start with.
        most: The limits per unit in this node's configuration.

    Attributes:
        request: The request that is tried.
        limits: The limits for the next child.
        options: The run options for the next child.
        usage: The peak resource use so far.
        exceeded: The given limits that had to be raised, in order.
    """

    def __init__(
        self,
        model: BenchModel,
        request: SubmitRequest,
        sandbox: Sandbox,
        most: Limits,
        options: RunOptions = PLAIN,
    ) -> None:
        self.options = options
        self._model = model
        self.request = request
        self._sandbox = sandbox
        most = msgspec.structs.replace(most, memory_bytes=own_memory(most.memory_bytes, options))
        self._most = most
        self._ceiling = min(most.memory_bytes, spare_memory())
        self._family: Family | None = None
        self._load = self._loaded
        self._running: Limits | None = None
        self._warm: WarmChild | None = None
        self._released = False
        self._known: ModelSignature | None = None  # while the model is not loaded
        self._earlier_bytes: int | None = None  # what other jobs added to a borrowed child's peak
        self.limits = limits_of(request.limits)
        weights_bytes = options.weights_bytes + model.packed_bytes(options)
        self.usage = Usage(
            weights_bytes=weights_bytes, cpu_factor=DECODING_FACTOR if model.decodes else 1
        )
        self.exceeded: list[Resource] = []
        self.allow_time(trial_cpu_ms(model.size + options.weights_bytes))
        if not OUTPUT.given(request) and request.reading.unit_seconds is not None:
            self._raise(OUTPUT)
        if not CPU.given(request) and request.reading.unit_seconds is not None:
            self.allow_time(round(request.reading.unit_seconds * CPU.margin * 1000))
        if model.decodes or options.decoding is not None:
            self.allow_time(CPU.usual * CPU.scale)
        # Units of a target duration should not be cut short by a limit that nobody asked for.
        large = LOAD_FACTOR * model.size + weights_bytes > self.limits.memory_bytes
        if not MEMORY.given(request) and (large or request.reading.unit_seconds is not None):
            self._raise(MEMORY)

    @property
    def most_memory(self) -> int:
        """The highest memory limit that the job can get, in bytes."""
        if MEMORY.given(self.request):
            return limits_of(self.request.limits).memory_bytes
        return max(self._ceiling, self.limits.memory_bytes)

    @property
    def holds_weights_once(self) -> bool:
        """Whether the child has loaded the model in the slower way that needs less memory."""
        return self._family is not None

    @property
    def signature(self) -> ModelSignature:
        """The model's inputs and outputs."""
        return self._known or self.child.signature

    def defer(self, signature: ModelSignature) -> None:
        """Instead of starting, load the model only if a unit is run after all."""
        self._known = signature

    async def renew(self) -> None:
        """Replace the child with a fresh one, or start the first."""
        await (super().renew() if self._known is None else self.start())
        self._known = None

    async def start(self, spare: SpareBench | None = None) -> None:
        """Load the model, or take over the child of ``spare``. Raises :class:`ExecutionFault`."""
        other = None if spare is None else spare.take()
        if other is not None and other._loaded_with() == self._loaded_with():
            self.child, self.limits, self._running = other.child, other.limits, other.limits
            self._ceiling, self.exceeded = other._ceiling, other.exceeded
            self._warm, self._family = other._warm, other._family
            return
        if other is not None:
            other.kill()
        await self._hold_once_if_tight()
        self.child = await self._loaded()

    async def _hold_once_if_tight(self) -> None:
        """Load as in a family if two copies of the weights leave little. That is slower."""
        if self._ceiling >= min(self._most.memory_bytes, self.usage.weights_bytes + ROOMY_BYTES):
            return
        if self._model.packed_bytes(self.options):
            sharing = await self._sandbox.sharing(self._model.read(), self._most, self.options)
            self._family = Family(self, sharing) if sharing.packed_bytes else None
            self._ceiling = min(self._most.memory_bytes, self._ceiling + sharing.packed_bytes)

    def published(self, request: SubmitRequest) -> Limits:
        """Return the limits of a fitted ``request`` as the manifest states them."""
        return stating_packed(limits_of(request.limits), self._model.packed_bytes(self.options))

    def borrow(self, warm: WarmChild, earlier: Usage) -> None:
        """Instead of starting, go on in a pool's child from the usage of an ``earlier`` trial."""
        self.child, self.limits, self._running = warm.child, warm.limits, warm.limits
        full = warm.options.full_optimization
        self.options = msgspec.structs.replace(self.options, full_optimization=full)
        self.usage |= Usage(earlier.memory_bytes, 0, earlier.output_bytes)
        self._earlier_bytes = (warm.child.peak_memory() or 0) - earlier.memory_bytes

    def release(self) -> WarmChild | None:
        """Give up the child if it is alive. The caller must kill it; the bench is used no more."""
        is_own = self._known is None and self._family is None
        self._released = is_own and self.child.peak_memory() is not None
        return self._warm if self._released else None

    def kill(self) -> None:
        """End the child, unless it was released or borrowed; idempotent."""
        if not self._released and self._earlier_bytes is None and self._known is None:
            super().kill()

    def _loaded_with(self) -> tuple[object, ...]:
        request = self.request
        given = request.limits.memory_mb, request.limits.output_mb, request.reading.unit_seconds
        return given, self.limits.cpu_ms, self.options, self._model.read()

    def allow_time(self, cpu_ms: int) -> None:
        """Give the following units this much CPU time, unless the request limits it."""
        if not CPU.given(self.request) and cpu_ms > self.limits.cpu_ms:
            self.limits = msgspec.structs.replace(self.limits, cpu_ms=cpu_ms)

    async def count(self, inputs: bytes) -> int:
        """Count the operations of a unit before any is run. Raises :class:`ExecutionFault`.

        A borrowed child no longer has the graph. The count is then 0, which stands for unknown.
        """
        if self._earlier_bytes is not None:
            return 0
        work = await self.attempt(lambda child: child.count(inputs))
        self.child.peak_memory()
        return work

    async def attempt[T](self, task: Callable[[SandboxJob], Awaitable[T]]) -> T:
        """Run ``task`` on the child, and again with a higher limit whenever it exceeds one.

        Raises:
            ExecutionFault: The task failed for another reason, or at the highest limit.
        """
        while True:
            if self._running != self.limits:
                await self.renew()
            try:
                return await task(self.child)
            except ExecutionFault as fault:
                self._running = None
                if fault.kind not in BY_FAULT or not self._raise(BY_FAULT[fault.kind]):
                    raise

    async def measure(self, inputs: bytes) -> Execution:
        """Run one more unit and record what it used. Raises :class:`ExecutionFault`."""
        try:
            if self._running != self.limits:
                await self.renew()
            execution = await self.run(inputs)
        except ExecutionFault as fault:
            self._running = None
            # Earlier units may have left memory allocated, so retry in a fresh child.
            if fault.kind != "memory" and (
                fault.kind not in BY_FAULT or not self._raise(BY_FAULT[fault.kind])
            ):
                raise
            execution = await self.attempt(lambda child: child.execute(inputs))
        self.record(execution)
        return execution

    def record(self, execution: Execution) -> None:
        """Add a unit that the current child has just run to ``usage``."""
        allowed = min(self.limits.memory_bytes, self._most.memory_bytes)
        peak = self.child.peak_memory()
        peak = peak and peak - (self._earlier_bytes or 0)
        # Without a measurement the fitted limit becomes the one under which the unit ran.
        memory = int(allowed / MEMORY.margin) if peak is None else min(peak, allowed)
        self.usage |= Usage(memory, execution.cpu_ms, len(execution.outputs))

    async def fix(self, limits: Limits) -> None:
        """Run all further units under the job's final limits. Raises :class:`ExecutionFault`."""
        self.limits = limits
        if self._running != limits:
            await self.renew()

    def explain(self, fault: ExecutionFault) -> tuple[str, str] | None:
        """Return the problem and the remedy if ``fault`` hit a limit that cannot be raised."""
        one = BY_FAULT.get(fault.kind)
        if one is None:
            return None
        reached = min(one.of(self.limits), one.of(self._most))
        problem = f"it needs more than {one.text(reached)} of {one.noun}"
        if one.given(self.request) and (limit := one.of(limits_of(self.request.limits))) < reached:
            problem += f"; the limit is {one.text(limit)}"
        key = "unit_cpu_s" if one is CPU else "memory_mb"
        if reached == one.of(self._most):
            problem += ", the most that this node gives a unit"
            remedy = f"raise {key} in its node.toml and {option(one.term)}"
        elif one is MEMORY and reached == self._ceiling:
            problem += ", the most that this machine can spare now"
            remedy = f"close other programs, or set {option(one.term)}"
        else:
            remedy = f"set a higher {option(one.term)}"
        return problem, f"Make {smaller_units(self.request)}, or {remedy}."

    async def _loaded(self) -> SandboxJob:
        model, self._earlier_bytes = await trio.to_thread.run_sync(self._model.read), None
        while True:
            began = trio.current_time()
            try:
                if self._family is None:
                    child = await self._sandbox.load(model, self.limits, self.options)
                else:
                    terms = model, self.limits, self.options
                    child = await self._sandbox.start_in(self._family, *terms)
                    await child.load()
            except ExecutionFault as fault:
                if fault.kind != "memory" or not self._raise(MEMORY):
                    raise
            else:
                self._running, load_s = self.limits, trio.current_time() - began
                self._warm = WarmChild(child, self.limits, self.options, load_s)
                child.peak_memory()
                return child

    def _raise(self, one: Resource) -> bool:
        """Take a limit to its next step; return whether there is one."""
        now = one.of(self.limits)
        if one is MEMORY:
            usual = min(VOLUNTEER_MEMORY_MB * MIB, self._ceiling)
            higher = usual if max(now, self.usage.weights_bytes) < usual else self._ceiling
        elif one is OUTPUT:
            higher = self._ceiling // 4  # the trial holds several outputs at once
        else:
            given = one.of(limits_of(self.request.limits))
            higher = min(CPU_OVERRUN * given, round(LEAST_LIMITS["cpu_s"] * 1000))
        if higher <= now:
            return False
        self.limits = msgspec.structs.replace(self.limits, **{one.field: higher})
        if one.given(self.request) and one not in self.exceeded:
            self.exceeded.append(one)
        return True


class SpareBench:
    """Keeps the child that gave a client its model's signature, for the trial that follows."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        self._bench: FittingBench | None = None
        self._waiting = trio.CancelScope()

    def keep(self, bench: FittingBench) -> None:
        """Keep ``bench``, which has run nothing, for ``KEEP_SPARE_S``, in place of any other."""
        if (other := self.take()) is not None:
            other.kill()
        bench.child.freeze()
        self._bench, self._waiting = bench, trio.CancelScope()
        self._nursery.start_soon(self._expire, bench, self._waiting)

    def take(self) -> FittingBench | None:
        """Return the bench that is kept, if any; the caller must kill it in the end."""
        bench, self._bench = self._bench, None
        self._waiting.cancel()
        if bench is not None:
            bench.child.thaw()
        return bench

    async def _expire(self, bench: FittingBench, waiting: trio.CancelScope) -> None:
        try:
            with waiting:
                await trio.sleep(KEEP_SPARE_S)
        finally:
            if self._bench is bench:
                self._bench = None
                bench.kill()
