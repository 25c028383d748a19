"""One model in one tab. Implements ``SandboxJob``, and checks all that goes in and comes out."""

import math
from bisect import bisect_right
from collections.abc import Awaitable, Callable, Sequence
from itertools import accumulate, pairwise
from typing import Any, Final, Protocol

import trio

from p2pfleet.adapters.browser.link import Link, Payload, Stored, size_of
from p2pfleet.adapters.browser.messages import (
    CALL_ITEMS_MAX,
    Done,
    Failed,
    Loaded,
    Missing,
    Reply,
    printable,
)
from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.comparison import ABSOLUTE_UNIT, RELATIVE_UNIT, Tolerance
from p2pfleet.core.model.ids import cid_sha256
from p2pfleet.core.rules.comparison import allowance
from p2pfleet.core.rules.tabs import ADDRESS_BYTES, BESIDE_WEIGHTS_BYTES
from p2pfleet.core.wire.tensors import decode_bundle
from p2pfleet.ports.sandbox import Execution, ExecutionFault, ModelSignature, SandboxJob, TensorSpec
from p2pfleet.ports.tabs import TabWork

CALL_S: Final = 0.5
"""A call gets as many items as the tab computes in this time, to hide the round trip."""
CALL_BYTES: Final = 2**20
WALL_FACTOR, WALL_GRACE_S, WALL_MAX_S = 10, 5.0, 3600.0
LOAD_S, FREEZE_S = 120.0, 1.0
SLOWEST_BYTES_PER_S: Final = 100_000
"""The time limits grow by what a transfer takes at this rate."""
ENGINE_BYTES: Final = 64 * 2**20


class Connection(Protocol):
    """What a child needs of its tab."""

    link: Link
    memory_bytes: int
    download_bytes: int
    message_bytes: int

    async def ask(
        self, kind: str, payload: Payload | None = None, room: int = 0, **fields: Any
    ) -> tuple[Reply, bytearray]: ...


class TabChild(SandboxJob):
    """A Worker cannot be suspended. While the child is frozen no call begins, and one that is still
    running after ``FREEZE_S`` is abandoned and later repeated."""

    def __init__(self, tab: Connection, work: TabWork) -> None:
        self.gpu, self.gpu_refusal = False, ""
        self.is_loading = False
        self._tab, self._work = tab, work
        self._scope: trio.CancelScope | None = None
        self._thawed = trio.Event()
        self._thawed.set()
        self._loaded = False
        self._ended = ""
        self._items = 1
        self._load_s = LOAD_S * (1 + work.options.weights_bytes / 2**30)
        cpu_s = work.manifest.limits.cpu_ms / 1000
        self._unit_s = min(WALL_FACTOR * cpu_s + WALL_GRACE_S, WALL_MAX_S)

    @property
    def signature(self) -> ModelSignature:
        return self._work.signature

    async def load(self) -> None:
        self.is_loading = True
        try:
            await self._call(trio.lowlevel.checkpoint)
        finally:
            self.is_loading = False

    async def count(self, inputs: bytes) -> int:
        raise _unsuited("a tab does not count operations")

    async def execute_some(self, inputs: Sequence[bytes]) -> list[Execution]:
        fitting = bisect_right(list(accumulate(map(len, inputs[: self._items]))), CALL_BYTES)
        return await self._call(lambda: self._execute(inputs[: max(1, fitting)]))

    async def call_decoder(self, bundle: bytes) -> bytes:
        """Pass on one call of the decoding loop, which checks the result. The first one loads."""

        async def call() -> bytes:
            room, sizes = self._tab.message_bytes, [len(bundle)]
            wall_s = self._load_s + self._unit_s  # any call may compile shaders
            reply, payload = await self._ask(wall_s, "run", bundle, room, sizes=sizes, limit=room)
            if not isinstance(reply, Done):
                raise _unsuited("the tab gave an unexpected reply")
            self.gpu = reply.gpu and self._loaded
            return bytes(payload)

        return await self._call(call)

    def peak_memory(self) -> int | None:
        return None

    def freeze(self) -> None:
        if self._thawed.is_set() and not self._ended:
            self._thawed = trio.Event()
            if self._scope is not None:
                self._scope.deadline = trio.current_time() + FREEZE_S

    def thaw(self) -> None:
        if self._scope is not None:
            self._scope.deadline = math.inf
        self._thawed.set()

    def kill(self) -> None:
        self.end("the child was stopped by this node")

    def end(self, reason: str, shown: str = "") -> None:
        """Stop the tab's Worker for good; a call in progress raises ``killed`` with ``reason``."""
        if not self._ended:
            self._ended = reason
            self._drop(shown)
            self._thawed.set()

    def _drop(self, shown: str) -> None:
        self._loaded = self.gpu = False
        self._tab.link.send("drop", b"", reason=shown)
        if self._scope is not None:
            self._scope.cancel()

    async def _call[T](self, step: Callable[[], Awaitable[T]]) -> T:
        assert self._scope is None, "a SandboxJob serves one task at a time"
        try:
            while True:
                await self._thawed.wait()
                if self._ended:
                    raise ExecutionFault("killed", self._ended)
                if not self._thawed.is_set():
                    continue
                with trio.CancelScope() as self._scope:
                    if not self._loaded:
                        await self._load()
                    return await step()
                self._scope = None
                if not self._ended:
                    self._drop("")
        except ExecutionFault as fault:
            self.end(fault.reason, "" if fault.kind == "killed" else fault.reason)
            raise
        except BaseException:
            self.kill()
            raise
        finally:
            self._scope = None

    async def _load(self) -> None:
        tab, work, manifest = self._tab, self._work, self._work.manifest
        size, memory = manifest.model_bytes, min(manifest.limits.memory_bytes, ADDRESS_BYTES)
        if size > tab.download_bytes:
            raise _unsuited(f"its model has {_mb(size)}; {_mb(tab.download_bytes)} were agreed")
        if memory > tab.memory_bytes:
            raise _unsuited(f"it needs {_mb(memory)}; the tab has {_mb(tab.memory_bytes)}")
        gpu_bytes = tab.memory_bytes if work.gpu_bytes is None else work.gpu_bytes
        decoder = work.options.decoding is not None
        if gpu_only := decoder or work.gpu_only_bytes > 0:
            memory, gpu_bytes = divided_memory(work)
        reply, _ = await self._ask(
            LOAD_S,
            "load",
            name=manifest.name,
            model=cid_sha256(manifest.model).hex(),
            size=size,
            memory=min(memory + 2 * size + ENGINE_BYTES, tab.memory_bytes),
            optimization="all" if self._work.options.full_optimization else "extended",
            needs=self.signature.needs,
            outputs=["logits"] if decoder else [output.name for output in self.signature.outputs],
            tolerances=self._tolerances() if gpu_bytes and not gpu_only else None,
            weights=work.options.weights_bytes,
            decoder=decoder,
            gpu_only=gpu_only,
            gpu_memory=gpu_bytes,
            adapter=work.adapter,
        )
        if isinstance(reply, Missing):
            start = reply.have if reply.have < size else 0
            rest = Stored(size - start, lambda offset, length: work.read(start + offset, length))
            await self._send_weights()
            reply, _ = await self._ask(self._load_s, "model", rest, sizes=[rest.size], start=start)
        if not isinstance(reply, Loaded):
            raise _unsuited("the tab gave an unexpected reply")
        self._loaded = True

    async def _send_weights(self) -> None:
        offset, read = 0, self._work.read_weights
        for index in range(len(self._work.options.weights)):
            assert read is not None
            blob = await trio.to_thread.run_sync(read, index)
            await self._ask(LOAD_S, "weights", blob, offset=offset, sizes=[len(blob)])
            offset += len(blob)

    def _tolerances(self) -> list[tuple[float, float]] | None:
        """Return each output's absolute and relative tolerance; ``None`` keeps the GPU out."""
        comparison = self._work.manifest.comparison
        if not isinstance(comparison, Tolerance):
            return None
        rules = [allowance(comparison, o.name, o.dtype) or (0, 0) for o in self.signature.outputs]
        return [(rule[0] / ABSOLUTE_UNIT, rule[1] / RELATIVE_UNIT) for rule in rules]

    async def _execute(self, inputs: Sequence[bytes]) -> list[Execution]:
        limits = self._work.manifest.limits
        for index, bundle in enumerate(inputs):
            if not _fits(bundle, self.signature.inputs, shapes=True):
                if not index:
                    raise _unsuited("an input does not fit the model")
                inputs = inputs[:index]
                break
        room = min(limits.output_bytes * len(inputs), self._tab.message_bytes)
        began_s = trio.current_time()
        reply, payload = await self._ask(
            self._unit_s,
            "run",
            b"".join(inputs),
            room,
            sizes=list(map(len, inputs)),
            limit=room,
        )
        wall_us = math.ceil((trio.current_time() - began_s) * 1e6)
        if not isinstance(reply, Done) or not len(reply.us) == len(reply.sizes) <= len(inputs):
            raise _unsuited("the tab gave an unexpected reply")
        if max(reply.sizes) > limits.output_bytes:
            raise _unsuited(f"an output exceeds the job's limit of {limits.output_bytes:,} bytes")
        view = memoryview(payload)
        outputs = [bytes(view[a:b]) for a, b in pairwise(accumulate(reply.sizes, initial=0))]
        # onnxruntime does not enforce the declared shapes of outputs.
        if not all(_fits(output, self.signature.outputs, shapes=False) for output in outputs):
            raise _unsuited("the tab gave a malformed output")
        self.gpu, self.gpu_refusal = reply.gpu and self._loaded, printable(reply.gpu_refusal)
        count, claimed_us = len(outputs), max(1, sum(reply.us))
        self._items = max(1, min(int(count * CALL_S * 1e6 / claimed_us), CALL_ITEMS_MAX))
        share, wall_ms = min(1, wall_us / claimed_us), math.ceil(wall_us / 1000 / count)
        return [
            Execution(output, int(us * share), wall_ms)
            for output, us in zip(outputs, reply.us, strict=True)
        ]

    async def _ask(
        self, wall_s: float, kind: str, payload: Payload | None = None, room: int = 0, **fields: Any
    ) -> tuple[Reply, bytearray]:
        wall_s += size_of(payload or b"") / SLOWEST_BYTES_PER_S
        with trio.move_on_after(wall_s):
            reply, data = await self._tab.ask(kind, payload, room, **fields)
            await trio.lowlevel.checkpoint_if_cancelled()  # dropped just after its reply
            if isinstance(reply, Failed):
                raise _unsuited(printable(reply.reason))
            return reply, data
        raise ExecutionFault("wall", f"it took longer than {wall_s:.0f} s in the tab")


def divided_memory(work: TabWork) -> tuple[int, int]:
    """Divide a job's memory between the engine, beside its copies of the model, and the GPU."""
    total = (work.gpu_only_bytes or work.footprint) - 2 * work.manifest.model_bytes
    engine = min(total // 4, BESIDE_WEIGHTS_BYTES)
    return engine, total - engine


def _fits(bundle: bytes, specs: Sequence[TensorSpec], shapes: bool) -> bool:
    """Whether ``bundle`` is canonical and has the names, dtypes and perhaps shapes of ``specs``."""
    try:
        tensors = decode_bundle(bundle, len(bundle))
    except Malformed:
        return False
    if [(t.name, t.dtype) for t in tensors] != [(spec.name, spec.dtype) for spec in specs]:
        return False
    return not shapes or all(
        len(spec.shape) == len(tensor.shape)
        and all(want in (None, have) for want, have in zip(spec.shape, tensor.shape, strict=True))
        for spec, tensor in zip(specs, tensors, strict=True)
    )


def _unsuited(reason: str) -> ExecutionFault:
    return ExecutionFault("unsuited", reason)


def _mb(size: int) -> str:
    return f"{size / 2**20:,.1f} MiB"
