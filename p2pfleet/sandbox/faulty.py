"""Make a testnet's node lie or dawdle, by wrapping its sandbox."""

from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import trio
from msgspec.structs import replace

from p2pfleet.core.model.job import PLAIN, Limits, RunOptions
from p2pfleet.core.model.memory import CacheSize, Sharing
from p2pfleet.core.wire.tensors import decode_bundle, encode_bundle
from p2pfleet.ports.sandbox import Execution, Sandbox, SandboxJob, SandboxReport


def flip(bundle: bytes) -> bytes:
    """Falsify a bundle for a testnet's liar: keep names and shapes, and invert the data."""
    flipped = []
    for tensor in decode_bundle(bundle, len(bundle)):
        mask = 1 if tensor.dtype == "bool" else 0xFF
        flipped.append(replace(tensor, data=bytes(value ^ mask for value in tensor.data)))
    return encode_bundle(tuple(flipped))


@dataclass(frozen=True)
class FaultySandbox(Sandbox):
    """Passes each output of ``sandbox`` through ``falsify``, and holds it ``slow_s`` longer."""

    sandbox: Sandbox
    falsify: Callable[[bytes], bytes] | None = None
    slow_s: float = 0.0

    @property
    def report(self) -> SandboxReport:
        """See the port."""
        return self.sandbox.report

    async def start(self, model: bytes, limits: Limits, options: RunOptions = PLAIN) -> SandboxJob:
        """See the port."""
        return await self.start_in(None, model, limits, options)

    async def start_in(
        self, family: Hashable | None, model: bytes, limits: Limits, options: RunOptions = PLAIN
    ) -> SandboxJob:
        """See the port."""
        return _FaultyJob(await self.sandbox.start_in(family, model, limits, options), self)

    def most_threads(self, model: bytes, options: RunOptions) -> int:
        """See the port."""
        return self.sandbox.most_threads(model, options)

    async def start_threaded_in(
        self,
        family: Hashable | None,
        threads: int,
        model: bytes,
        limits: Limits,
        options: RunOptions,
    ) -> SandboxJob:
        """See the port."""
        job = await self.sandbox.start_threaded_in(family, threads, model, limits, options)
        return _FaultyJob(job, self)

    async def free_text_cache(
        self, model: bytes, limits: Limits, options: RunOptions
    ) -> CacheSize | None:
        """See the port."""
        return await self.sandbox.free_text_cache(model, limits, options)

    async def sharing(self, model: bytes, limits: Limits, options: RunOptions) -> Sharing:
        """See the port."""
        return await self.sandbox.sharing(model, limits, options)


class _FaultyJob:
    def __init__(self, job: SandboxJob, faults: FaultySandbox) -> None:
        self._job, self._falsify, self._slow_s = job, faults.falsify, faults.slow_s

    def __getattr__(self, name: str) -> Any:
        return getattr(self._job, name)

    async def execute(self, inputs: bytes) -> Execution:
        return await self._altered(await self._job.execute(inputs))

    async def execute_some(self, inputs: Sequence[bytes]) -> list[Execution]:
        # Callers time a call of several units by its processor time, which has no delay in it.
        done = await self._job.execute_some(inputs[:1] if self._slow_s else inputs)
        return [await self._altered(one) for one in done]

    async def advance(self, inputs: Mapping[int, bytes]) -> dict[int, Execution | None]:
        ended = await self._job.advance(inputs)
        return {unit: one and await self._altered(one) for unit, one in ended.items()}

    async def _altered(self, done: Execution) -> Execution:
        await trio.sleep(self._slow_s)
        outputs = done.outputs if self._falsify is None else self._falsify(done.outputs)
        return Execution(outputs, done.cpu_us, done.wall_ms + round(1000 * self._slow_s))
