"""Count a unit's operations from the model's graph and the input shapes.

Credit is based on this count, so it depends on neither the machine nor onnxruntime.

- Products (MatMul, Gemm, Conv, ConvTranspose, Einsum, their quantised forms) and recurrent cells
  (LSTM, GRU, RNN): two per multiply-add, padding included.
- Fused attention of com.microsoft: its projection, its scores and its weighted sum, as products.
- LinearAttention: updating and reading its state for each token. CausalConvWithState: as Conv.
- Pooling: output elements times kernel elements.
- Reductions (ReduceSum, ArgMax, GlobalAveragePool, ...): input elements.
- Renaming and reshaping (Identity, Reshape, Shape, Constant, ...): zero.
- Any other operator: output elements. This undercounts sorting, transcendental functions and
  ONNX's own Attention.

A Loop or Scan body counts once, an If as its costlier branch, and a local function at every call.
A decoder's encoder of pictures counts only if a tile is given.
An output with a data-dependent shape (NonZero) counts as the operator's largest input; see
``shapes``. The model must be admitted first, which bounds the work. Counts saturate at 2**53-1.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from .admission.onnx_graph import (
    Attribute,
    Function,
    FunctionKey,
    Graph,
    Node,
    OnnxModel,
    Reader,
    Value,
    normal,
)
from .admission.protobuf import BadMessage, Buffer, Wire
from .admission.refusal import Refusal
from .shapes.call import Call
from .shapes.guess import NOTHING, SCALAR, Guess, guess_of
from .shapes.rules import operations, outputs_of
from .units import ModelError

MAX_WORK = 2**53 - 1

_KNOWN_DOMAINS = ("", "com.microsoft")
_PIXELS, _SEEN = b"p2pfleet.pixels", b"p2pfleet.seen"
"""The input and the output of an encoder of pictures, as in ``generation.names``."""
_Parameters = Mapping[bytes, Attribute]


def count(model: Buffer, shapes: Mapping[str, tuple[int, ...]]) -> int:
    """The operations of one unit whose inputs have ``shapes``: 1 to ``MAX_WORK``.

    ``model`` was admitted; an input that is not named has the shape that the model declares, free
    axes being 1. Raises BadMessage or Refusal if it was not admitted.
    """
    wire = Wire(model)
    given = {name.encode(): guess_of(dims) for name, dims in shapes.items()}
    total, _ = counted_graph(wire, Reader(wire).model(), given)
    return min(max(total, 1), MAX_WORK)


def counted_graph(
    wire: Wire, model: OnnxModel, given: Mapping[bytes, Guess]
) -> tuple[int, list[Guess]]:
    """The operations of a whole model, without a bound, and what is known of its outputs."""
    idle = b"" if _PIXELS in given else _SEEN
    counting = _Counting(wire, {one.key: one for one in model.functions}, idle)
    return counting.graph(model.graph, _Names(None), given, {})


def output_shapes(model: Buffer) -> dict[str, tuple[int, ...]]:
    """Return the inferred shapes of an admitted model's outputs, with free input axes of 1."""
    wire = Wire(model)
    parsed = Reader(wire).model()
    found = zip(parsed.graph.outputs, counted_graph(wire, parsed, {})[1], strict=True)
    return {value.name.decode(): guess.dims for value, guess in found if guess.dims}


def count_for(model: Buffer, asked: list[Any]) -> int:
    """:func:`count` for a child: ``asked`` holds ``[name, dims]`` of each input.

    Raises :class:`ModelError` if the model is none that was admitted.
    """
    try:
        return count(model, {name: tuple(dims) for name, dims in asked})
    except (BadMessage, Refusal) as error:
        raise ModelError("model", f"its work cannot be counted: {error}") from None


class _Names:
    """What is known of the values of one graph, and of those around it."""

    def __init__(self, outer: _Names | None) -> None:
        self._outer = outer
        self._known: dict[bytes, Guess] = {}

    def __setitem__(self, name: bytes, guess: Guess) -> None:
        self._known[name] = guess

    def __getitem__(self, name: bytes) -> Guess:
        names: _Names | None = self
        while names is not None:
            if name in names._known:
                return names._known[name]
            names = names._outer
        return NOTHING


class _Counting:
    def __init__(self, wire: Wire, functions: dict[FunctionKey, Function], idle: bytes) -> None:
        self._wire = wire
        self._idle = idle
        self._functions = functions

    def graph(
        self, graph: Graph, names: _Names, given: Mapping[bytes, Guess], parameters: _Parameters
    ) -> tuple[int, list[Guess]]:
        """The work of a graph, and its outputs; ``names`` is filled with its values."""
        for tensor in graph.initializers:
            names[tensor.name] = guess_of(tuple(tensor.dims), tensor, self._wire)
        for sparse in graph.sparse:
            names[sparse.values.name] = guess_of(tuple(sparse.dims))
        constants = {tensor.name for tensor in graph.initializers}
        for value in graph.inputs:
            if value.name in given:
                names[value.name] = given[value.name]
            elif value.name not in constants:
                names[value.name] = _declared(value)
        total = 0
        for node in graph.nodes:
            inputs = [names[self._wire.copy(*span)] for span in node.inputs]
            work, outputs = self._node(node, inputs, names, parameters)
            for span, guess in zip(node.outputs, outputs, strict=False):
                names[name := self._wire.copy(*span)] = guess
                work = 0 if name and name == self._idle else work
            total += work
        return total, [names[value.name] for value in graph.outputs]

    def _node(
        self, node: Node, inputs: list[Guess], names: _Names, parameters: _Parameters
    ) -> tuple[int, list[Guess]]:
        attributes = {
            name: parameters[given.ref] if given.ref is not None else given
            for name, given in node.attributes.items()
            if given.ref is None or given.ref in parameters
        }
        domain = normal(node.domain)
        called = self._functions.get((domain, node.op, node.overload))
        if called is not None:
            handed = {default.name: default for default in called.defaults} | attributes
            taken = dict(zip((value.name for value in called.body.inputs), inputs, strict=False))
            return self.graph(called.body, _Names(None), taken, handed)
        op = node.op if domain in _KNOWN_DOMAINS else ""
        graphs = {name: given.graphs[0] for name, given in attributes.items() if given.graphs}
        if graphs:
            return self._bodies(op, graphs, inputs, names, parameters, attributes)
        call = Call(op, inputs, len(node.outputs), attributes, self._wire)
        outputs = outputs_of(call)
        return operations(call, outputs), outputs

    def _bodies(
        self,
        op: str,
        graphs: Mapping[bytes, Graph],
        inputs: list[Guess],
        names: _Names,
        parameters: _Parameters,
        attributes: Mapping[bytes, Attribute],
    ) -> tuple[int, list[Guess]]:
        """What holds graphs: the body of a loop as if it went round once, the dearer branch."""
        found: list[tuple[int, list[Guess]]] = []
        for _, graph in sorted(graphs.items()):
            if op == "Loop":
                fed = [SCALAR, SCALAR, *map(_unnumbered, inputs[2:])]
            elif op == "Scan":
                fed = _slices(inputs, attributes)
            else:
                fed = inputs
            given = dict(zip((value.name for value in graph.inputs), fed, strict=False))
            found.append(self.graph(graph, _Names(names), given, parameters))
        total, outputs = max(found, key=lambda one: one[0])
        if op == "Loop":
            carried = max(0, len(inputs) - 2)
            outputs = [*outputs[1 : 1 + carried], *map(_stacked, outputs[1 + carried :])]
        elif op == "Scan":
            states = len(inputs) - _scanned(attributes)
            outputs = [*outputs[:states], *map(_stacked, outputs[states:])]
        return total, [_unnumbered(one) for one in outputs]


def _scanned(attributes: Mapping[bytes, Attribute]) -> int:
    given = attributes.get(b"num_scan_inputs")
    return given.i or 0 if given is not None else 0


def _slices(inputs: list[Guess], attributes: Mapping[bytes, Attribute]) -> list[Guess]:
    """A Scan's body sees its states whole, and one slice along the first axis of each sequence."""
    states = max(0, len(inputs) - _scanned(attributes))
    return [
        *map(_unnumbered, inputs[:states]),
        *(guess_of(one.dims[1:]) if one.dims else NOTHING for one in inputs[states:]),
    ]


def _unnumbered(guess: Guess) -> Guess:
    """What may hold other numbers in another round, or in the other branch."""
    return guess_of(guess.dims)


def _stacked(guess: Guess) -> Guess:
    """What a loop puts together of its rounds: of one round."""
    return guess_of((1, *guess.dims)) if guess.dims is not None else NOTHING


def _declared(value: Value) -> Guess:
    if value.kind is None or value.kind.shape is None:
        return NOTHING
    return guess_of(tuple(1 if dim is None else dim for dim in value.kind.shape))
