"""The sandbox port: what a back end states, and how it loads a model and executes units."""

from collections.abc import Awaitable, Callable, Collection, Hashable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import BinaryIO, Protocol, TypedDict

import msgspec

from p2pfleet.core.model.capability import Capability
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.job import PLAIN, Limits, RunOptions
from p2pfleet.core.model.memory import UNSHARED, CacheSize, Sharing
from p2pfleet.core.model.needs import (
    CLASS,
    EVERY_NEED,
    GENERATION,
    STATE_OPS,
    STATES,
    accepted_needs,
)
from p2pfleet.core.rules.consent import version_at_least
from p2pfleet.core.rules.tabs import HAS_STATES, NEEDS_GPU


class TensorSpec(msgspec.Struct, frozen=True):
    """One input or output of a model: its dtype, and its shape with ``None`` for free axes."""

    name: str
    dtype: str
    shape: tuple[int | None, ...]


class DeclaredOutput(msgspec.Struct, frozen=True):
    """One output as the model's file declares it; ``None`` for whatever it leaves open."""

    name: str
    dtype: str | None
    shape: tuple[int | None, ...] | None


class ModelSignature(msgspec.Struct, frozen=True):
    """The inputs and outputs of a model, in its own order.

    ``needs`` names, in ascending order, what not every volunteer accepts (``core.model.needs``).
    ``quantised`` says that it rounds activations, so that results depend on the numeric class.
    """

    inputs: tuple[TensorSpec, ...]
    outputs: tuple[TensorSpec, ...]
    needs: tuple[str, ...] = ()
    quantised: bool = False


class Execution(msgspec.Struct, frozen=True):
    """One unit's result: the canonical output bundle, and what it cost."""

    outputs: bytes
    cpu_us: int
    wall_ms: int

    @property
    def cpu_ms(self) -> int:
        """Its processor time, in whole milliseconds."""
        return round(self.cpu_us / 1000)


class ExecutionFault(Exception):
    """A unit or a model that could not be run.

    ``kind``: ``model`` (the model was refused or failed: the publisher's fault), ``input`` (the
    bundle does not fit the model), ``memory``, ``cpu``, ``output`` (a limit of the manifest),
    ``wall`` (the wall limit: this machine was too slow), ``killed`` (on our own order), ``crash``,
    ``unsuited`` (a tab's, in place of every kind that would blame the job).
    """

    def __init__(self, kind: str, reason: str) -> None:
        super().__init__(f"{kind}: {reason}")
        self.kind = kind
        self.reason = reason


class SandboxProperty(msgspec.Struct, frozen=True):
    """One thing that a sandbox may keep a model from: whether it was seen to hold, and how."""

    name: str
    held: bool
    detail: str


class PropertyView(TypedDict):
    name: str
    held: bool
    detail: str


class BackendView(TypedDict):
    name: str
    engine: str
    confinement: str
    limits: list[PropertyView]
    skips: list[str]


class Backend(msgspec.Struct, frozen=True, kw_only=True):
    """One way to execute models (``docs/reference/extending.md``).

    Attributes:
        engine: What computes, and on which hardware.
        confinement: What stands between a model and the machine. The report grades it.
        limits: Whether and how the ``wall limit``, ``CPU limit`` and ``memory limit`` are enforced.
        accepts: The needs that it can meet. ``CLASS`` stands for jobs of its own numeric class.
        since: For some of those, the oldest onnxruntime that meets the need.
        exact: Whether it takes jobs whose outputs are compared byte for byte.
        available: Whether it can be opened on this system.
        in_browser: Whether its slots are the tabs of a browser that the node starts.
        open: Opens it, given a ``SandboxConfig`` and a function that reads blobs of weights.
            ``None`` if its slots connect by themselves, as browser tabs do.
    """

    name: str
    engine: str
    confinement: str
    limits: tuple[SandboxProperty, ...]
    accepts: frozenset[str]
    since: Mapping[str, str] = {}
    exact: bool = True
    available: bool = True
    in_browser: bool = False
    open: Callable[..., AbstractAsyncContextManager[Sandbox]] | None = None

    def describe(self) -> BackendView:
        """Return what it states, for ``status`` and ``doctor``."""
        skips = sorted(need.strip() for need in EVERY_NEED - self.accepts)
        return {
            "name": self.name,
            "engine": self.engine,
            "confinement": self.confinement,
            "limits": msgspec.to_builtins(list(self.limits)),
            "skips": skips if self.exact else [*skips, "exact comparison"],
        }

    def refusal(self, needs: Collection[str], exact: bool) -> str:
        """Return why this back end skips a job, whatever its owner allows; else an empty text."""
        if exact and not self.exact:
            return f"it is compared exactly, which the {self.name} back end does not support"
        if self.in_browser and (named := sorted({STATE_OPS, STATES}.intersection(needs))):
            return f"{HAS_STATES} (it needs {', '.join(named)})"
        if self.in_browser and GENERATION in needs and GENERATION not in self.accepts:
            return NEEDS_GPU
        kinds = {CLASS if need.startswith(CLASS) else need for need in needs}
        if kinds & EVERY_NEED - self.accepts == {CLASS}:
            return "its results depend on the kind of processor, so it is for one numeric class"
        lacking = ", ".join(sorted(map(str.strip, kinds & EVERY_NEED - self.accepts)))
        return lacking and f"it needs {lacking}, which the {self.name} back end does not support"


class SandboxReport(msgspec.Struct, frozen=True):
    """What a sandbox showed of itself when it was opened, by property and not by name of a layer.

    ``reason`` says in one sentence why the grade is not A (empty if it is), ``advice`` what the
    owner can do about it.
    """

    capability: Capability
    properties: tuple[SandboxProperty, ...]
    reason: str
    advice: str
    backend: Backend

    def accepts(self, contrib_ops: bool | None) -> tuple[str, ...]:
        """Return the needs that a node with this sandbox and this setting accepts and offers."""
        backend, version = self.backend, self.capability.onnxruntime
        newer = {
            need for need in backend.since if not version_at_least(version, backend.since[need])
        }
        return accepted_needs(contrib_ops, self.capability.numeric_class, backend.accepts - newer)


class SandboxJob(Protocol):
    """One child process with one model. Used by one task at a time."""

    shares: bool = False
    """Whether it shares memory with a family. It may then lack memory where another would not."""

    async def load(self) -> None:
        """Admit the model and load it, once, before anything else.

        Raises :class:`ExecutionFault`; after it the child is dead. Cancelling kills the child.
        """
        ...

    @property
    def signature(self) -> ModelSignature:
        """Known once the model is loaded."""
        ...

    async def inspected(self) -> ModelSignature:
        """Load the model, end the child, and return the signature. Raises as :meth:`load`."""
        try:
            await self.load()
            return self.signature
        finally:
            self.kill()

    async def count(self, inputs: bytes) -> int:
        """How many operations one unit with inputs of these shapes takes: 1 to 2**53 - 1.

        Counted from the model's graph, the same on every machine. Only before the first unit: the
        child forgets the model's bytes then. Raises :class:`ExecutionFault`; after it the child is
        dead. Cancelling kills the child.
        """
        ...

    async def set_decoding(self, decoding: Decoding) -> None:
        """Give further units this token limit, end tokens and sampling. Raises as :meth:`count`.

        Only a back end for the node's own models needs it.
        """
        raise ExecutionFault("crash", "this back end cannot change the decoding of a loaded model")

    async def execute(self, inputs: bytes) -> Execution:
        """Run one unit: a canonical bundle in, a canonical bundle out.

        Raises :class:`ExecutionFault`; after any fault but ``input`` and ``output`` the child is
        dead. Cancelling kills the child.
        """
        return (await self.execute_some([inputs]))[0]

    async def execute_some(self, inputs: Sequence[bytes]) -> list[Execution]:
        """Run the first of these units, and as many after it as fit into one short call.

        Each has its own limits of processor time and output; the wall limit of one holds for all
        together. Raises as :meth:`execute`. A fault of kind ``model``, ``input`` or ``output`` is
        the first unit's; any other may be any unit's.
        """
        ...

    async def advance(self, inputs: Mapping[int, bytes]) -> dict[int, Execution | None]:
        """Run some units of a generation job together for a short time.

        Args:
            inputs: The units in progress, by number. One that the last call had too goes on where
                it stopped; any other of that call is dropped.

        Returns:
            The units that ended, perhaps none. ``None`` means that the unit has to be executed
            alone. The times of an execution are the unit's share of the group's.

        Raises:
            ExecutionFault: As :meth:`execute`, but the fault may be any unit's.
        """
        number = next(iter(inputs))
        return {number: await self.execute(inputs[number])}

    def peak_memory(self) -> int | None:
        """Return the most memory that the child has used, in bytes, as its limit counts it.

        ``None`` if the child has ended or the system does not tell. Call it after loading as well
        as after units: the earlier reading makes the later ones exact.
        """
        ...

    def freeze(self) -> None:
        """Stop the child at once; its wall limit stands still as well."""
        ...

    def thaw(self) -> None:
        """Let it go on."""
        ...

    def kill(self) -> None:
        """End the child at once; a unit that is running raises ``killed``. Idempotent."""
        ...


class StoredModel(Protocol):
    """A model of ``size`` bytes on the disk. Its methods block, and raise OSError."""

    size: int
    weights_bytes: int = 0

    def open(self) -> BinaryIO:
        """Check its hash, and return a file for reading that is positioned at its first byte."""
        ...

    def read(self, offset: int, length: int) -> bytes:
        """Return a part of it, unchecked."""
        ...

    def read_weights(self, index: int) -> bytes:
        """Return one blob of its separate weights, checked against its hash."""
        ...


class RemoteModel(msgspec.Struct, frozen=True):
    """A decoder that runs in a browser.

    Attributes:
        call: Exchanges a bundle for another. Raises :class:`ExecutionFault`.
        prompt_tokens: The length of a usual prompt, for which the browser must be fast enough.
    """

    call: Callable[[bytes], Awaitable[bytes]]
    prompt_tokens: int


class Sandbox(Protocol):
    """Runs strangers' models in child processes. Here a model is opaque bytes."""

    executes: bool = True
    """Whether its jobs run units. If not, they only admit their model, for a tab to run it."""

    @property
    def report(self) -> SandboxReport:
        """What it showed of itself when it was opened."""
        ...

    async def start(self, model: bytes, limits: Limits, options: RunOptions = PLAIN) -> SandboxJob:
        """A child that was given the model: from now on it can be frozen and killed.

        Its ``load`` has to be called before anything else. Raises :class:`ExecutionFault`.
        """
        ...

    async def start_in(
        self, family: Hashable | None, model: bytes, limits: Limits, options: RunOptions = PLAIN
    ) -> SandboxJob:
        """Like :meth:`start`, but the children of one ``family`` may share the loaded model.

        It may wait until the family's earlier children have loaded or ended. In a ``Family``, a
        child that holds more than its own part of the memory limit ends with a ``memory`` fault.
        """
        return await self.start(model, limits, options)

    def most_threads(self, model: bytes, options: RunOptions) -> int:
        """Return how many threads a child may have; 1 if they could change a verdict."""
        return 1

    async def start_threaded(
        self, threads: int, model: bytes, limits: Limits, options: RunOptions
    ) -> SandboxJob:
        """Like :meth:`start`, with up to :meth:`most_threads`. Their CPU time counts together."""
        return await self.start(model, limits, options)

    async def start_threaded_in(
        self,
        family: Hashable | None,
        threads: int,
        model: bytes,
        limits: Limits,
        options: RunOptions,
    ) -> SandboxJob:
        """Combine :meth:`start_in` and :meth:`start_threaded`.

        A back end that offers both threads and :meth:`sharing` must override this.
        """
        if threads > 1:
            return await self.start_threaded(threads, model, limits, options)
        return await self.start_in(family, model, limits, options)

    async def start_remote(
        self, model: bytes, limits: Limits, options: RunOptions, remote: RemoteModel
    ) -> SandboxJob:
        """Like :meth:`start`, but the child runs only the decoding loop, and gets no weights."""
        raise ExecutionFault("unsuited", "this back end cannot generate with a browser")

    async def sharing(self, model: bytes, limits: Limits, options: RunOptions) -> Sharing:
        """Return what the children of a ``Family`` with this model would hold once."""
        return UNSHARED

    async def free_text_cache(
        self, model: bytes, limits: Limits, options: RunOptions
    ) -> CacheSize | None:
        """Return the size of a text's cache, if the job writes free text and the size is known."""
        return None

    async def inspect(self, model: StoredModel, limits: Limits) -> ModelSignature:
        """Admit a model for a tab, and return its signature.

        p2pfleet's back ends do that without onnxruntime and without a copy of the model.
        Raises :class:`ExecutionFault` or OSError.
        """
        import trio  # slow, and every command imports this module

        def whole() -> bytes:
            with model.open() as file:
                return file.read(model.size)

        return await (await self.start(await trio.to_thread.run_sync(whole), limits)).inspected()

    async def load(self, model: bytes, limits: Limits, options: RunOptions = PLAIN) -> SandboxJob:
        """Start a child and load the model there. Raises :class:`ExecutionFault`."""
        job = await self.start(model, limits, options)
        await job.load()
        return job
