"""Load a decoder whose model runs on a browser's GPU, and test it there before its first unit.

The child runs the same decoding loop as for onnxruntime, but sees the model only through the Python
code of ``admission``, and never gets its weights.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator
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
from .names import FEW_LOGITS, OPTIONAL
from .remote_engine import RemoteEngine
from .remote_graph import DEFAULTS, find_patches, optional_inputs, processor_nodes, read_metadata
from .sampling import sketch
from .tree_cache import Request, TreeCache

TRIAL_TOKENS = 40
"""From 32 tokens in a call, the engine computes attention with another kernel."""
TRIAL_LOGITS = 4
TRIAL_BRANCHES = (12, 4, 1, 0)
"""The tokens beside the text in each call of a tree. The engine has a kernel for each such call."""
TRIAL_SLOTS = TRIAL_TOKENS + sum(TRIAL_BRANCHES)
"""One too few for the root, the text and the branches, so that the last call compacts the cache."""
TOLERANCE = 1e-3
"""That of a job's sketches."""
ANSWER_TOKENS = 64

_T = TypeVar("_T")


def describe(model: memoryview, terms: ChildLimits) -> tuple[Layout, Graph]:
    """Admit a decoder without onnxruntime, and read its layout. Raises :class:`ModelError`."""
    kind, _, *found = answer(model, terms)
    if kind == "fault":
        raise ModelError(*found)
    inputs, outputs = ([Spec(*one) for one in specs] for specs in found[:2])
    try:
        # Every row of logits has to cross a socket or a bus.
        metadata = dict(read_metadata(Wire(model))) | {FEW_LOGITS: "1"}
        optional = optional_inputs(Wire(model), OPTIONAL)
        layout = Layout(inputs, outputs, lambda: output_shapes(model), metadata, optional)
    except BadMessage as error:
        raise ModelError("model", str(error)) from None
    return layout, Graph(metadata, *found[2:])


def load_remote(
    model: memoryview, terms: ChildLimits, call: Callable[[Result], memoryview]
) -> Decoder:
    """Admit a model, and load it in the browser through ``call``. Raises :class:`ModelError`."""
    layout, graph = describe(model, terms)
    layout.sees = False  # the browser's engine runs no encoder
    if layout.tree_tokens < TRIAL_SLOTS:  # too small to be tried, or to be useful
        layout.tree_tokens = 0
    try:
        patches = find_patches(Wire(model), tree=bool(layout.tree_tokens))
    except BadMessage as error:
        raise ModelError("model", str(error)) from None
    if any(one.empty.dtype != np.float32 for one in layout.caches):
        raise ModelError("model", "its KV cache is not in float32")
    if layout.needs_states:
        raise ModelError("model", "a GPU cannot run a decoder with states or multimodal positions")
    defaults = {name: DEFAULTS[name] for name in optional_inputs(Wire(model))}
    engine = RemoteEngine(call, layout, defaults)
    decoder = Decoder(engine, graph, terms)
    engine.open(patches, processor_nodes(Wire(model)))
    try:
        _try(engine, terms)
    except (IndexError, ValueError) as error:
        raise fault_of(error) from None
    return decoder


def _try(engine: RemoteEngine, terms: ChildLimits) -> None:
    """Refuse a GPU whose kernels disagree on this model, or that is too slow for the job.

    The node's probe cannot have every shape of model. Here one pass over a text must give the same
    logits as a step of two rows that hold different beginnings of it, and as a tree.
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
    assert terms.decoding is not None
    steps, limit_s = min(ANSWER_TOKENS, terms.decoding[0]), terms.cpu_ms / 1000
    for _ in range(2):  # the first calls may mostly have compiled shaders
        logits, pass_s = _timed(engine, partial(read, text))
        stepped, step_s = _timed(engine, step)
        _compare((row for (row,) in stepped), (logits[at] for at in places), "its logits")
        if (needed_s := terms.remote_tokens * pass_s / len(text) + steps * step_s) <= limit_s:
            break
    else:
        raise ModelError(
            "model",
            f"the GPU is too slow: a prompt would take about {needed_s:,.1f} s, and the limit is "
            f"{limit_s:g} s",
        )
    reader.clear()
    if layout.tree_tokens:
        _compare(_in_tree(engine, text), logits, "with tree attention, its logits")


def _in_tree(engine: RemoteEngine, text: list[int]) -> Iterator[Array]:
    """Yield the last logits of ``text``, each from its own call with tree attention.

    Branches interrupt the text in the cache, so the logits depend on both positions and bias.
    """
    cache = TreeCache(engine)
    for length, count in enumerate(TRIAL_BRANCHES, len(text) + 1 - TRIAL_LOGITS):
        branch = [Request(text[:count] * 2, [()])] if count else []
        requests = [*branch, Request(text[:length], [()])]
        yield from cache.call(requests, TRIAL_SLOTS, len(requests), TRIAL_SLOTS)[-1].logits


def _compare(found: Iterable[Array], expected: Iterable[Array], what: str) -> None:
    for row, other in zip(found, expected, strict=True):
        best = int(row.argmax())
        apart = float(np.abs(sketch(row, best) - sketch(other, best)).max())
        if not (apart <= TOLERANCE and row.any()):
            raise ModelError("model", f"the GPU computes wrongly: {what} differ by {apart:.2g}")


def _timed(engine: RemoteEngine, call: Callable[[], _T]) -> tuple[_T, float]:
    began_ns = engine.clock_ns()
    return call(), (engine.clock_ns() - began_ns) / 1e9
