"""Generate text with a model on a tab's GPU and the decoding loop in a child process."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Final

from msgspec.structs import replace

from p2pfleet.adapters.browser.child import TabChild, divided_memory
from p2pfleet.core.wire.generation import TOKEN_BYTES
from p2pfleet.ports.sandbox import (
    Execution,
    ExecutionFault,
    ModelSignature,
    RemoteModel,
    SandboxJob,
)
from p2pfleet.ports.tabs import TabWork, Unsuited

LOOP_SHARE: Final = 3 / 4
"""The loop plans with this share of the GPU's memory beside the weights. The engine keeps the
buffers of earlier calls in the rest."""
_KINDS: Final = {"killed": "killed", "wall": "wall", "cpu": "wall"}


class TabDecoder(SandboxJob):
    """Joins the two. As with any tab, its faults never blame the job, and end it."""

    def __init__(self, model: TabChild, work: TabWork) -> None:
        self._model, self._work = model, work
        self._loop: SandboxJob | None = None
        self._killed = False

    @property
    def signature(self) -> ModelSignature:
        assert self._loop is not None
        return self._loop.signature

    async def load(self) -> None:
        work, manifest = self._work, self._work.manifest
        assert work.start_loop is not None
        weights = work.options.weights_bytes
        memory = weights + int(LOOP_SHARE * (divided_memory(work)[1] - weights))
        tokens = manifest.total_bytes // (work.options.items or manifest.units) // TOKEN_BYTES
        with self._guarded(loading=True):
            self._loop = await work.start_loop(
                replace(manifest.limits, memory_bytes=memory),
                RemoteModel(self._model.call_decoder, tokens),
            )
            if self._killed:
                self._loop.kill()
            await self._loop.load()

    async def count(self, inputs: bytes) -> int:
        return await self._model.count(inputs)

    async def execute_some(self, inputs: Sequence[bytes]) -> list[Execution]:
        assert self._loop is not None
        with self._guarded():
            return await self._loop.execute_some(inputs)

    async def advance(self, inputs: Mapping[int, bytes]) -> dict[int, Execution | None]:
        assert self._loop is not None
        with self._guarded():
            return await self._loop.advance(inputs)

    def peak_memory(self) -> int | None:
        return None

    def freeze(self) -> None:
        """End it, since a GPU cannot be suspended."""
        self.kill()

    def thaw(self) -> None:
        pass

    def kill(self) -> None:
        self._killed = True
        self._model.kill()
        if self._loop is not None:
            self._loop.kill()

    @contextmanager
    def _guarded(self, loading: bool = False) -> Iterator[None]:
        try:
            yield
        except BaseException as error:
            self.kill()
            if not isinstance(error, ExecutionFault):
                raise
            reason = error.reason.removeprefix("the child says: ").strip('"')
            if loading and error.kind == "model":
                raise Unsuited(reason) from None
            raise ExecutionFault(_KINDS.get(error.kind, "unsuited"), reason) from None
