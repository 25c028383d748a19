"""Decode and validate a child's replies, all of which are untrusted."""

from collections.abc import Sequence
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from p2pfleet.core.model.needs import NEEDS_MAX
from p2pfleet.core.wire.tensors import MAX_RANK, MAX_TENSORS, DType
from p2pfleet.ports.sandbox import ExecutionFault, ModelSignature, TensorSpec
from p2pfleet.sandbox.inside.bundle import BadBundle, BundleReader, read_bundle
from p2pfleet.sandbox.inside.terms import (
    CALL_UNITS_MAX,
    GROUP_ROWS_MAX,
    INLINE_BYTES,
    MAX_REASON_CHARS,
)

Microseconds = Annotated[int, Meta(ge=0, lt=2**50)]
Payload = (
    Annotated[bytes, Meta(max_length=INLINE_BYTES)]
    | Annotated[int, Meta(gt=INLINE_BYTES, lt=2**53)]
)


class BadReply(Exception):
    """The child broke the rules of the channel; the reason says which."""


class Spec(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """One input or output, as the child read it from the model."""

    name: Annotated[str, Meta(min_length=1, max_length=256)]
    dtype: DType
    shape: Annotated[
        tuple[Annotated[int, Meta(ge=0, lt=2**40)] | None, ...], Meta(max_length=MAX_RANK)
    ]


Specs = Annotated[tuple[Spec, ...], Meta(max_length=MAX_TENSORS)]
Need = Literal[
    "all_contrib_ops", "contrib_ops", "few_logits", "in_place", "many_tensors", "masks", "masks_2",
    "state_ops", "states", "float_products", "unfused",
]  # fmt: skip


class _Reply(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    request: Annotated[int, Meta(ge=0, lt=2**53)]


class Ready(_Reply, frozen=True, tag="ready"):
    """The model is loaded."""

    inputs: Specs
    outputs: Specs
    needs: Annotated[tuple[Need, ...], Meta(max_length=NEEDS_MAX)] = ()
    quantised: bool = False

    def signature(self) -> ModelSignature:
        """Raises :class:`BadReply` if two tensors share a name."""
        needs = tuple(sorted(set(self.needs)))
        inputs, outputs = _tensor_specs(self.inputs), _tensor_specs(self.outputs)
        return ModelSignature(inputs, outputs, needs, self.quantised)


class Done(_Reply, frozen=True, tag="done"):
    """The first units of a call ran. Each has its output, or the size of a large one, and time."""

    units: Annotated[
        tuple[tuple[Payload, Microseconds], ...], Meta(min_length=1, max_length=CALL_UNITS_MAX)
    ]


class Advanced(_Reply, frozen=True, tag="advanced"):
    """A group ran: ``units`` as in :class:`Done`, their numbers, and those set aside.

    ``halved_to`` is the most rows of a call since one has failed, or 0.
    """

    units: Annotated[tuple[tuple[Payload, Microseconds], ...], Meta(max_length=GROUP_ROWS_MAX)]
    numbers: Annotated[tuple[int, ...], Meta(max_length=GROUP_ROWS_MAX)]
    aside: Annotated[tuple[int, ...], Meta(max_length=GROUP_ROWS_MAX)]
    halved_to: Annotated[int, Meta(ge=0, le=GROUP_ROWS_MAX)] = 0


class Counted(_Reply, frozen=True, tag="counted"):
    """How many operations a unit takes, by the model's graph."""

    work: Annotated[int, Meta(ge=1, lt=2**53)]


class Surveyed(_Reply, frozen=True, tag="surveyed"):
    """The size of the packed copy that loading will make of the weights, and a ``CacheSize``."""

    packed_bytes: Annotated[int, Meta(ge=0, lt=2**53)]
    token_bytes: Annotated[int, Meta(ge=0, lt=2**53)]
    state_bytes: Annotated[int, Meta(ge=0, lt=2**53)]


class EngineCall(_Reply, frozen=True, tag="call"):
    """A bundle for the browser that runs the model, or the size of a large one."""

    payload: Payload


class FaultReply(_Reply, frozen=True, tag="fault"):
    """The model or the unit cannot be run."""

    kind: Literal["model", "input", "memory", "output"]
    reason: Annotated[str, Meta(max_length=MAX_REASON_CHARS)]


Reply = Ready | Done | Advanced | Counted | Surveyed | EngineCall | FaultReply


def shapes_of(bundle: bytes) -> list[tuple[str, tuple[int, ...]]]:
    """Name and shape of every tensor in this node's own ``bundle``, as a child is told them."""
    return [(entry.name, tuple(entry.shape)) for entry in read_bundle(memoryview(bundle))]


_decoder: msgspec.msgpack.Decoder[Reply] = msgspec.msgpack.Decoder(Reply)


def parse_reply[R](data: bytes, request: int, expected: type[R]) -> R | EngineCall:
    """Return the child's answer to ``request``. Raises :class:`BadReply`, or the fault in it."""
    try:
        reply = _decoder.decode(data)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise BadReply(f"not a reply: {str(error)[:200]}") from error
    if isinstance(reply, EngineCall):
        return reply
    if reply.request != request:
        raise BadReply(f"a reply to request {reply.request} where {request} was asked")
    if isinstance(reply, FaultReply):
        text = "".join(char if char.isprintable() else " " for char in reply.reason)
        raise ExecutionFault(reply.kind, f'the child says: "{text}"')
    if not isinstance(reply, expected):
        raise BadReply("an unexpected reply")
    return reply


class OutputCheck:
    """Checks that bundles are canonical and hold the outputs of one model.

    Shapes are not held against the signature: models may well declare them wrongly.
    """

    def __init__(self, signature: ModelSignature) -> None:
        self._expected = [(spec.name, spec.dtype) for spec in signature.outputs]
        self._reader = BundleReader()

    def __call__(self, bundles: Sequence[bytes]) -> None:
        """Raise :class:`BadReply` unless all ``bundles`` pass."""
        # The reader remembers only layouts that passed: after any other, the child is dead.
        if self._reader.all_alike(bundles):
            return
        for bundle in bundles:
            try:
                entries = self._reader.read(memoryview(bundle))
            except BadBundle as error:
                raise BadReply(f"the outputs are not a canonical bundle: {error}") from None
            if [(entry.name, entry.dtype) for entry in entries] != self._expected:
                raise BadReply("the outputs are not those of the model")


def _tensor_specs(specs: tuple[Spec, ...]) -> tuple[TensorSpec, ...]:
    if len({spec.name for spec in specs}) != len(specs):
        raise BadReply("two inputs or two outputs share a name")
    return tuple(TensorSpec(spec.name, spec.dtype, spec.shape) for spec in specs)
