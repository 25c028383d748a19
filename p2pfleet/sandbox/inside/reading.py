"""A child that admits one model and reports its signature, without onnxruntime.

It reads the ``job`` message that ``alone`` describes, answers as ``serving`` does after a load, and
exits. A path at the end of that message names a file to map, in place of the payload. Only the
Python code of ``admission`` sees the model. The Linux sandbox calls :func:`answer` too.
"""

from __future__ import annotations

import mmap
import sys
from typing import Any

import msgpack

from .admission import Refusal, admit, needs_of
from .admission.cycles import acyclic
from .admission.onnx_graph import Graph, Reader, Value
from .admission.onnx_tensor import DTYPE_NAMES
from .admission.protobuf import Buffer, Wire
from .bundle import MAX_NAME_CHARS, MAX_RANK, MAX_TENSORS
from .terms import EXIT_MEMORY, HEAD_BYTES, MAX_MESSAGE_BYTES, MAX_REASON_CHARS, ChildLimits


def main() -> None:
    """Answer for one model."""
    modules: dict[str, Any] = sys.modules
    modules["onnxruntime"] = None  # makes importing it an error
    read = sys.stdin.buffer.read
    try:
        _, size, fields, *paths = msgpack.unpackb(read(int.from_bytes(read(HEAD_BYTES), "big")))
        terms = ChildLimits(*fields)
        reply = msgpack.packb(answer(_mapped(paths[0], terms) if paths else read(size), terms))
    except MemoryError:
        sys.exit(EXIT_MEMORY)
    sys.stdout.buffer.write(len(reply).to_bytes(HEAD_BYTES, "big") + reply)


def _mapped(path: bytes, terms: ChildLimits) -> memoryview:
    with open(path, "rb") as file:
        mapping = mmap.mmap(file.fileno(), terms.model_bytes, access=mmap.ACCESS_READ)
    return memoryview(mapping)[terms.inspect_from :]


def answer(model: Buffer, terms: ChildLimits) -> list[Any]:
    """Return the reply to a load: the model's signature, or why it is refused."""
    try:
        admitted = admit(model, contrib_ops=terms.contrib_ops, weights_bytes=terms.weights_bytes)
        wire = Wire(model)
        parsed = Reader(wire).model()
        for graph in (*(function.body for function in parsed.functions), parsed.graph):
            acyclic(wire, graph)
    except Refusal as refusal:
        return _fault(str(refusal))
    graph = parsed.graph
    inputs = _required(graph)
    if any(value.kind is None for value in (*inputs, *graph.outputs)):
        return _fault("it does not declare the types of all its inputs and outputs")
    needs = needs_of(admitted, max(len(inputs), len(graph.outputs)))
    taken, given = _specs(inputs), _specs(graph.outputs)
    if why := _beyond_limits("inputs", taken) or _beyond_limits("outputs", given):
        return _fault(why)
    reply = ["ready", 0, taken, given, needs, admitted.quantised]
    if len(msgpack.packb(reply)) > MAX_MESSAGE_BYTES:
        return _fault("the names of its inputs and outputs are too long")
    return reply


def declared(model: Buffer) -> tuple[list[Any], list[Any]]:
    """Return the names, types and shapes of an admitted model's inputs and outputs."""
    graph = Reader(Wire(model)).model().graph
    return _specs(_required(graph)), _specs(graph.outputs)


def _required(graph: Graph) -> list[Value]:
    constants = {one.name for one in graph.initializers} | {one.values.name for one in graph.sparse}
    return [value for value in graph.inputs if value.name not in constants]


def _beyond_limits(role: str, specs: list[Any]) -> str:
    """Say why a reply cannot list these tensors. The node would take such a reply for a crash."""
    if len(specs) > MAX_TENSORS:
        return f"it has {len(specs)} {role}, at most {MAX_TENSORS} are allowed"
    if len({name for name, _, _ in specs if 1 <= len(name) <= MAX_NAME_CHARS}) < len(specs):
        return f"its {role} must have different names of 1 to {MAX_NAME_CHARS} characters"
    if any(len(shape) > MAX_RANK for _, _, shape in specs):
        return f"its {role} may have at most {MAX_RANK} axes"
    return ""


def _specs(values: list[Value]) -> list[Any]:
    return [
        (value.name.decode(), DTYPE_NAMES[value.kind.dtype], value.kind.shape or ())
        for value in values
        if value.kind is not None
    ]


def _fault(reason: str) -> list[Any]:
    return ["fault", 0, "model", reason.encode("utf-8", "replace").decode()[:MAX_REASON_CHARS]]
