"""Load a decoder whose model runs on a browser's GPU, and test it there before its first unit.

The child runs the same decoding loop as for onnxruntime, but sees the model only through the Python
code of ``admission``, and never gets its weights.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from functools import partial
from typing import TypeVar

import numpy as np

from ..admission.onnx_graph import Reader
from ..admission.protobuf import BadMessage, Wire, head
from ..probe_values import integers
from ..reading import answer
from ..terms import ChildLimits
from ..units import ModelError, Result, Spec, fault_of
from ..work import output_shapes
from .caches import new_cache
from .decoder import Decoder, Graph
from .layout import Array, Layout
from .names import BIAS, FEW_LOGITS, LOGITS_FROM, LONG, POSITIONS, TREE_TOKENS
from .remote_engine import RemoteEngine
from .sampling import sketch

TRIAL_TOKENS = 40
"""From 32 tokens in a call, the engine computes attention with another kernel."""
TRIAL_LOGITS = 4
TOLERANCE = 1e-3
"""That of a job's sketches."""
COMPILING_S = 5.0
"""A shorter first call may mostly have compiled shaders, so it is timed again."""
ANSWER_TOKENS = 64

_DEFAULTS: dict[str, Array] = {LOGITS_FROM: np.zeros(1, np.int64), LONG: np.array(False)}
_GRAPH, _METADATA = 58, 114
_NODE, _INITIALIZER, _INPUT, _OPERATOR, _TENSOR_NAME, _KEY, _VALUE = 10, 42, 10, 34, 66, 10, 18
_NOT_IN_GRAPHS, _NOT_IN_NODES = 3, 15
"""Field numbers that ONNX does not use there, so that the engine skips such a field."""

_T = TypeVar("_T")


def load_remote(
    model: memoryview, terms: ChildLimits, call: Callable[[Result], memoryview]
) -> Decoder:
    """Admit a model, and load it in the browser through ``call``. Raises :class:`ModelError`."""
    kind, _, *found = answer(model, terms)
    if kind == "fault":
        raise ModelError(*found)
    inputs, outputs = ([Spec(*one) for one in specs] for specs in found[:2])
    try:
        metadata = dict(_metadata(Wire(model)))
        optional, patches = _patches(Wire(model))
    except BadMessage as error:
        raise ModelError("model", str(error)) from None
    # The GPU's attention takes no positions, and every row of logits has to cross a socket.
    metadata |= {TREE_TOKENS: "", FEW_LOGITS: "1"}
    layout = Layout(inputs, outputs, lambda: output_shapes(model), metadata, optional)
    if any(one.empty.dtype != np.float32 for one in layout.caches):
        raise ModelError("model", "its KV cache is not in float32")
    defaults = {name: _DEFAULTS[name] for name in optional}
    engine = RemoteEngine(call, layout, defaults)
    decoder = Decoder(engine, Graph(metadata, found[2]), terms)
    engine.open(patches, _imprecise_nodes(Wire(model)))
    try:
        _try(engine, terms)
    except (IndexError, ValueError) as error:
        raise fault_of(error) from None
    return decoder


def _metadata(wire: Wire) -> Iterator[tuple[str, str]]:
    for key, start, stop in wire.fields(0, len(wire.data)):
        if key == _METADATA:
            parts = {part: wire.text(a, b, "metadata") for part, a, b in wire.fields(start, stop)}
            yield parts.get(_KEY, ""), parts.get(_VALUE, "")


def _patches(wire: Wire) -> tuple[list[str], list[tuple[int, bytes]]]:
    """Return the inputs that have a default, and the bytes to overwrite for onnxruntime-web.

    It cannot feed an input that has a default, so that is removed. So are the inputs of tree
    attention, which change nothing for a single text.
    """
    optional: list[str] = []
    patches: list[tuple[int, bytes]] = []
    begin, end = next((a, b) for key, a, b in wire.fields(0, len(wire.data)) if key == _GRAPH)
    for key, start, stop in wire.fields(begin, end):
        if key == _INITIALIZER:
            for name in _short_texts(wire, start, stop, _TENSOR_NAME).keys() & _DEFAULTS.keys():
                optional.append(name)
                patches.append((begin, head(_NOT_IN_GRAPHS, 0)[:1]))
        elif key == _NODE and "GroupQueryAttention" in _short_texts(wire, start, stop, _OPERATOR):
            patches += (
                (at - 1, b"\0" + head(_NOT_IN_NODES, len(name) - 2))  # leaves an empty name
                for name, at in _short_texts(wire, start, stop, _INPUT).items()
                if name in (POSITIONS, BIAS)
            )
        begin = stop
    return optional, patches


def _imprecise_nodes(wire: Wire) -> list[str]:
    """Name the sines and cosines, which stay on the processor.

    WebGPU lets them err by 5e-4, and by any amount beyond pi. Optimum's rotary embeddings use them.
    """
    parsed, names = Reader(wire).model(), []
    graphs = [(parsed.graph, False), *((one.body, True) for one in parsed.functions)]
    while graphs:
        graph, renamed = graphs.pop()  # the engine renames the nodes that it inlines
        for node in graph.nodes:
            graphs += ((inner, True) for one in node.attributes.values() for inner in one.graphs)
            if node.op in ("Sin", "Cos"):
                names.append(name := wire.copy(*node.name).decode(errors="replace"))
                if renamed or not (name and name.isascii() and name.isprintable()):
                    raise ModelError("model", f"the GPU would compute its {node.op} imprecisely")
    return names


def _short_texts(wire: Wire, start: int, stop: int, wanted: int) -> dict[str, int]:
    """Return the offset of each short text that a message has under the key ``wanted``."""
    fields = wire.fields(start, stop)
    return {wire.text(a, b, "a name"): a for key, a, b in fields if key == wanted and b - a < 32}


def _try(engine: RemoteEngine, terms: ChildLimits) -> None:
    """Refuse a GPU whose kernels disagree on this model, or that is too slow for the job.

    The node's probe cannot have every shape of model. Here one pass over a text must give the same
    logits as a step of two rows that hold different beginnings of it.
    """
    layout = engine.layout

    def read(tokens: list[int]) -> list[Array]:
        mask, past = np.ones((1, len(tokens)), np.int64), [one.empty for one in layout.caches]
        feeds = layout.feeds([tokens], past, mask, min(len(tokens), TRIAL_LOGITS))
        return engine.run(layout.outputs, feeds)

    def step() -> Array:
        cache = new_cache(engine, sys.maxsize)
        for at in places:
            cache.add(layout.truncated(past, len(text) + at), len(text))
        return cache.step([text[at] for at in places])

    read([0])  # tells the vocabulary
    text = (integers(1, min(TRIAL_TOKENS, layout.short_tokens), 31) % engine.vocabulary).tolist()
    places = (-TRIAL_LOGITS, -1) if layout.grouping else (-1,)
    (logits, *past), pass_s = _timed(engine, partial(read, text))
    stepped, step_s = _timed(engine, step)
    for at, (row,) in zip(places, stepped, strict=True):
        best = int(row.argmax())
        apart = float(np.abs(sketch(row, best) - sketch(logits[0, at], best)).max())
        if not (apart <= TOLERANCE and row.any()):
            raise ModelError("model", f"the GPU computes wrongly: its logits differ by {apart:.2g}")
    assert terms.decoding is not None
    steps = min(ANSWER_TOKENS, terms.decoding[0])
    needed_s = terms.remote_tokens * pass_s / len(text) + steps * step_s
    if needed_s > terms.cpu_ms / 1000:
        raise ModelError(
            "model",
            f"the GPU is too slow: a prompt would take about {needed_s:,.1f} s, and the limit is "
            f"{terms.cpu_ms / 1000:g} s",
        )


def _timed(engine: RemoteEngine, call: Callable[[], _T]) -> tuple[_T, float]:
    for _ in range(2):
        began_ns = engine.clock_ns()
        result = call()
        if (seconds := (engine.clock_ns() - began_ns) / 1e9) > COMPILING_S:
            break
    return result, seconds
