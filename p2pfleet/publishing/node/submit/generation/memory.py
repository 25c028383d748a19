"""Let a decoder read prompts into one cache, and fit a job's memory limit to that."""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from p2pfleet.core.model.job import WeightBlob
from p2pfleet.core.model.memory import COPIED_CACHES, SMALL_CACHE_BYTES, CacheSize
from p2pfleet.core.model.needs import IN_PLACE
from p2pfleet.models.editor import (
    GRAPH_INPUT,
    GRAPH_OUTPUT,
    NAME,
    GraphEditor,
    declared_shape,
    metadata,
    new_node,
)
from p2pfleet.models.generation import decoder
from p2pfleet.models.generation.packing import is_float32
from p2pfleet.models.protobuf import BadMessage, text
from p2pfleet.sandbox.inside import onnx_writer
from p2pfleet.sandbox.inside.admission.protobuf import Wire
from p2pfleet.sandbox.inside.generation.layout import Layout
from p2pfleet.sandbox.inside.generation.loop import SAVED_STATES
from p2pfleet.sandbox.inside.generation.names import (
    ADDED,
    GROUPING,
    PADDED,
    PAST,
    PRESENT,
    SHARED,
    STATES,
)
from p2pfleet.sandbox.inside.generation.remote_graph import read_metadata
from p2pfleet.sandbox.inside.reading import declared
from p2pfleet.sandbox.inside.units import Spec
from p2pfleet.sandbox.inside.work import output_shapes


def with_one_cache(model: bytes, weights: Sequence[WeightBlob]) -> bytes:
    """Make a large prepared decoder in standard operators return only its cache's new positions.

    onnxruntime then holds the longer copy of one layer at a time, and not of all.
    """
    if sum(blob.length for blob in weights) <= decoder.FEW_LOGITS_BYTES:
        return model
    with suppress(BadMessage):  # the sandbox explains it
        editor = GraphEditor(model)
        if metadata(GROUPING, PADDED) in model and _return_additions(editor):
            return b"".join(editor.pieces())  # type: ignore[arg-type]  # none is in a file
    return model


def _return_additions(editor: GraphEditor) -> bool:
    inputs = {one.text(NAME): one for one in editor.each(GRAPH_INPUT)}
    for field in editor.each(GRAPH_OUTPUT):
        if (name := field.text(NAME)).startswith(PRESENT):
            node, past = editor.producer(name), name.replace(PRESENT, PAST, 1)
            if node is None or (node.op, *node.inputs[:-1]) != ("Concat", past):
                return False
            sizes = [size or None for size in declared_shape(inputs.get(past)) or ()]
            if not is_float32(field) or sizes.count(None) != 2:
                return False
            added = name.replace(PRESENT, ADDED, 1)
            output = text(GRAPH_OUTPUT, onnx_writer.value_info(added, "float32", sizes))
            editor.changes[field.head] = [*new_node("Identity", node.inputs[1:], [added]), output]
    return not any(name.startswith(STATES) for name in inputs)


def one_cache(model: bytes) -> CacheSize | None:
    """Return the cache's size for a decoder that a sandbox has loaded, if it needs only one."""
    if dict(read_metadata(Wire(model))).get(GROUPING) != SHARED and ADDED.encode() not in model:
        return None
    inputs, outputs = ([Spec(*one) for one in specs] for specs in declared(model))
    layout = Layout(inputs, outputs, partial(output_shapes, model))
    return CacheSize(layout.token_bytes, layout.state_bytes)


def needed_memory(
    size: CacheSize, tokens: int, alone: int, peak: int
) -> tuple[int, tuple[str, ...]]:
    """Return the bytes that a unit needs, and the needs that follow from that.

    Args:
        tokens: The length of the longest text.
        alone: The trial's peak after reading it.
        peak: The peak after it was also copied into a group, which a unit can do without.
    """
    cache = size.token_bytes * tokens
    if cache > SMALL_CACHE_BYTES:
        return alone + (len(SAVED_STATES) - 1) * size.state_bytes, (IN_PLACE,)
    return max(peak, alone + (COPIED_CACHES - 1) * cache), ()
