"""The sandbox port: load a model and execute units."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

import msgspec

from p2pfleet.core.model.capability import Capability
from p2pfleet.core.model.job import PLAIN, Limits, RunOptions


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

    ``needs`` names, in ascending order, what not every volunteer accepts: ``contrib_ops`` (any
    com.microsoft operator), ``all_contrib_ops`` (one outside the reviewed list) and
    ``many_tensors`` (more than the 64 inputs or outputs that release 0.1.0 admits).
    """

    inputs: tuple[TensorSpec, ...]
    outputs: tuple[TensorSpec, ...]
    needs: tuple[str, ...] = ()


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
    ``wall`` (the wall limit: this machine was too slow), ``killed`` (on our own order), ``crash``.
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


class SandboxReport(msgspec.Struct, frozen=True):
    """What a sandbox showed of itself when it was opened, by property and not by name of a layer.

    ``reason`` says in one sentence why the grade is not A (empty if it is), ``advice`` what the
    owner can do about it.
    """

    capability: Capability
    properties: tuple[SandboxProperty, ...]
    reason: str
    advice: str


class SandboxJob(Protocol):
    """One child process with one model. Used by one task at a time."""

    async def load(self) -> None:
        """Admit the model and load it, once, before anything else.

        Raises :class:`ExecutionFault`; after it the child is dead. Cancelling kills the child.
        """
        ...

    @property
    def signature(self) -> ModelSignature:
        """Known once the model is loaded."""
        ...

    async def count(self, inputs: bytes) -> int:
        """How many operations one unit with inputs of these shapes takes: 1 to 2**53 - 1.

        Counted from the model's graph, the same on every machine. Only before the first unit: the
        child forgets the model's bytes then. Raises :class:`ExecutionFault`; after it the child is
        dead. Cancelling kills the child.
        """
        ...

    async def execute(self, inputs: bytes) -> Execution:
        """Run one unit: a canonical bundle in, a canonical bundle out.

        Raises :class:`ExecutionFault`; after any fault but ``input`` and ``output`` the child is
        dead. Cancelling kills the child.
        """
        ...

    async def execute_some(self, inputs: Sequence[bytes]) -> list[Execution]:
        """Run the first of these units, and as many after it as fit into one short call.

        Each has its own limits of processor time and output; the wall limit of one holds for all
        together. Raises as :meth:`execute`. A fault of kind ``model``, ``input`` or ``output`` is
        the first unit's; any other may be any unit's.
        """
        ...

    def peak_memory(self) -> int | None:
        """Return the most memory that the child has used, in bytes, as its limit counts it.

        ``None`` if the child has ended or the system does not tell. Call it after loading as well
        as after units: the earlier reading makes the later ones exact.
        """
        ...

    def freeze(self) -> None:
        """Stop the child at once (SIGSTOP)."""
        ...

    def thaw(self) -> None:
        """Let it go on."""
        ...

    def kill(self) -> None:
        """End the child at once; idempotent."""
        ...


class Sandbox(Protocol):
    """Runs strangers' models in child processes. Here a model is opaque bytes."""

    @property
    def report(self) -> SandboxReport:
        """What it showed of itself when it was opened."""
        ...

    async def start(self, model: bytes, limits: Limits, options: RunOptions = PLAIN) -> SandboxJob:
        """A child that was given the model: from now on it can be frozen and killed.

        Its ``load`` has to be called before anything else. Raises :class:`ExecutionFault`.
        """
        ...

    async def load(self, model: bytes, limits: Limits, options: RunOptions = PLAIN) -> SandboxJob:
        """Start a child and load the model there. Raises :class:`ExecutionFault`."""
        ...
