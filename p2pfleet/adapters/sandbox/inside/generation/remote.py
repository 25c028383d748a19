"""Load a decoder whose model runs on a browser's GPU, and test it there before its first unit.

The child runs the same decoding loop as for onnxruntime, but sees the model only through the Python
code of ``admission``, and never gets its weights.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from typing import TypeVar

import numpy as np

from ..admission.protobuf import BadMessage, Wire
from ..probe_values import integers
from ..reading import answer
from ..terms import ChildLimits
from ..units import ModelError, Result, Spec, fault_of
from ..work import output_shapes
from .caches import new_cache
from .decoder import Decoder, Graph
from .layout import Array, Layout
from .loop import Reader
from .names import FEW_LOGITS, TREE_TOKENS
from .remote_engine import RemoteEngine
from .remote_graph import DEFAULTS, find_patches, processor_nodes, read_metadata
from .sampling import sketch

TRIAL_TOKENS = 40
"""From 32 tokens in a call, the engine computes attention with another kernel."""
TRIAL_LOGITS = 4
TOLERANCE = 1e-3
"""That of a job's sketches."""
COMPILING_S = 5.0
"""A shorter first call may mostly have compiled shaders, so it is timed again."""
ANSWER_TOKENS = 64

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
        metadata = dict(read_metadata(Wire(model)))
        optional, patches = find_patches(Wire(model))
    except BadMessage as error:
        raise ModelError("model", str(error)) from None
    # The GPU's attention takes no positions, and every row of logits has to cross a socket.
    metadata |= {TREE_TOKENS: "", FEW_LOGITS: "1"}
    layout = Layout(inputs, outputs, lambda: output_shapes(model), metadata, optional)
    if any(one.empty.dtype != np.float32 for one in layout.caches):
        raise ModelError("model", "its KV cache is not in float32")
    if layout.needs_states:
        raise ModelError("model", "a GPU cannot run a decoder with states or multimodal positions")
    defaults = {name: DEFAULTS[name] for name in optional}
    engine = RemoteEngine(call, layout, defaults)
    decoder = Decoder(engine, Graph(metadata, found[2]), terms)
    engine.open(patches, processor_nodes(Wire(model)))
    try:
        _try(engine, terms)
    except (IndexError, ValueError) as error:
        raise fault_of(error) from None
    return decoder


def _try(engine: RemoteEngine, terms: ChildLimits) -> None:
    """Refuse a GPU whose kernels disagree on this model, or that is too slow for the job.

    The node's probe cannot have every shape of model. Here one pass over a text must give the same
    logits as a step of two rows that hold different beginnings of it.
    """
    layout, reader = engine.layout, Reader(engine, few_logits=True)

    def read(tokens: list[int]) -> list[Array]:
        reader.clear()
        return list(reader.feed(tokens, min(len(tokens), TRIAL_LOGITS)))

    def step() -> Array:
        cache = new_cache(engine, sys.maxsize, len(places))
        for at in places:
            cache.add(layout.truncate([*reader.past], len(text) + at), len(text) + at, len(text))
        return cache.step([text[at] for at in places])

    read([0])  # tells the vocabulary
    text = (integers(1, min(TRIAL_TOKENS, layout.short_tokens), 31) % engine.vocabulary).tolist()
    places = (-TRIAL_LOGITS, -1) if layout.grouping else (-1,)
    logits, pass_s = _timed(engine, partial(read, text))
    stepped, step_s = _timed(engine, step)
    for at, (row,) in zip(places, stepped, strict=True):
        best = int(row.argmax())
        apart = float(np.abs(sketch(row, best) - sketch(logits[at], best)).max())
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
