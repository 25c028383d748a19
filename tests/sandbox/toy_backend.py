"""A toy back end: onnxruntime in a thread of the node (``docs/reference/extending.md``)."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager

import onnxruntime
import trio

from p2pfleet.core.model.capability import Capability
from p2pfleet.core.model.job import PLAIN, Limits, RunOptions
from p2pfleet.core.model.needs import BATCHES, FULL_OPTIMIZATION
from p2pfleet.ports.sandbox import (
    Backend,
    Execution,
    ExecutionFault,
    ModelSignature,
    Sandbox,
    SandboxJob,
    SandboxProperty,
    SandboxReport,
    TensorSpec,
)
from p2pfleet.sandbox.config import SandboxConfig
from p2pfleet.sandbox.inside.model import Model
from p2pfleet.sandbox.inside.units import ModelError
from p2pfleet.sandbox.inside.work import count_for
from p2pfleet.sandbox.replies import shapes_of
from p2pfleet.sandbox.weights import ReadBlob


@asynccontextmanager
async def open_toy(config: SandboxConfig, read: ReadBlob | None) -> AsyncIterator[ToySandbox]:
    sandbox = ToySandbox()
    try:
        yield sandbox
    finally:
        for job in sandbox.jobs:
            job.kill()


TOY = Backend(
    name="toy",
    engine="onnxruntime in a thread of the node",
    confinement="none",
    limits=tuple(
        SandboxProperty(name, False, "not enforced")
        for name in ("wall limit", "CPU limit", "memory limit")
    ),
    accepts=frozenset({BATCHES, FULL_OPTIMIZATION}),
    exact=False,
    open=open_toy,
)


class ToySandbox(Sandbox):
    def __init__(self) -> None:
        self.jobs: list[ToyJob] = []

    @property
    def report(self) -> SandboxReport:
        # Grade C: a node runs only the jobs of publishers that its owner trusts.
        capability = Capability("C", b"", onnxruntime.__version__)
        return SandboxReport(capability, (), "It confines nothing.", "Use it in tests.", TOY)

    async def start(self, model: bytes, limits: Limits, options: RunOptions = PLAIN) -> ToyJob:
        self.jobs.append(ToyJob(model, limits, options))
        return self.jobs[-1]


class ToyJob(SandboxJob):
    """Cannot interrupt a call: freezing and killing take effect between calls."""

    def __init__(self, model: bytes, limits: Limits, options: RunOptions) -> None:
        self._bytes, self._limits, self._full = model, limits, options.full_optimization
        self._thawed = trio.Event()
        self._thawed.set()
        self._dead = False

    async def load(self) -> None:
        self._model = await self._call(
            lambda: Model(lambda: self._bytes, contrib_ops=False, full_optimization=self._full)
        )

    @property
    def signature(self) -> ModelSignature:
        inputs = tuple(TensorSpec(*spec) for spec in self._model.inputs)
        outputs = tuple(TensorSpec(*spec) for spec in self._model.outputs)
        return ModelSignature(inputs, outputs, self._model.needs)

    async def count(self, inputs: bytes) -> int:
        return await self._call(lambda: count_for(self._bytes, shapes_of(inputs)))

    async def execute_some(self, inputs: Sequence[bytes]) -> list[Execution]:
        def run() -> Execution:
            began = time.perf_counter_ns()
            outputs = bytes(self._model.run(memoryview(inputs[0]), self._limits.output_bytes))
            us = (time.perf_counter_ns() - began) // 1000
            return Execution(outputs, us, us // 1000 + 1)

        return [await self._call(run)]

    async def _call[T](self, work: Callable[[], T]) -> T:
        await self._thawed.wait()
        if self._dead:
            raise ExecutionFault("killed", "this job has ended already")
        try:
            return await trio.to_thread.run_sync(work)
        except ModelError as error:
            self._dead |= error.kind not in ("input", "output")
            raise ExecutionFault(error.kind, error.reason) from None

    def peak_memory(self) -> int | None:
        return None

    def freeze(self) -> None:
        if self._thawed.is_set() and not self._dead:
            self._thawed = trio.Event()

    def thaw(self) -> None:
        self._thawed.set()

    def kill(self) -> None:
        self._dead = True
        self.thaw()
