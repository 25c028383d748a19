"""Prepare a text decoder for a job with drafts (``protocol/generation.md``, *Prepared models*)."""

from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np

from p2pfleet.core.errors import option
from p2pfleet.core.model.ids import Cid
from p2pfleet.core.model.job import WeightBlob
from p2pfleet.core.model.notes import PACKING, Note
from p2pfleet.models import store_model
from p2pfleet.models.editor import (
    GRAPH_INPUT,
    GRAPH_NODE,
    MODEL_METADATA,
    NAME,
    NODE_INPUT,
    GraphEditor,
    attribute,
    metadata,
    takes_optional_inputs,
)
from p2pfleet.models.generation.long_texts import repaired
from p2pfleet.models.generation.repeated_heads import stack_query_heads
from p2pfleet.models.generation.state_paths import STATE_OPERATORS
from p2pfleet.models.protobuf import nested, text
from p2pfleet.sandbox.inside import onnx_writer
from p2pfleet.sandbox.inside.admission import Refusal
from p2pfleet.sandbox.inside.generation.names import (
    FEW_LOGITS,
    GROUPING,
    LOGITS_FROM,
    PADDED,
    PAST,
    SHARED,
    STATES,
    present_of,
)
from p2pfleet.sandbox.quantisation import is_quantised

FEW_LOGITS_ENTRY = metadata(FEW_LOGITS, "1")
FEW_LOGITS_BYTES = 3 * 2**29
"""A model with larger weights is prepared to return few logits."""
_OPSET_IMPORT = 8
_AFTER_HEAD = ("Cast", "Identity")
_TILED_HEAD = "p2pfleet/head_input"
"""The shared input of the output layer's tiles in a model that was converted to int8."""


class _Quantised(Exception):
    """The model rounds its activations."""


def store_decoder(
    path: Path, keep: Callable[[bytes], Cid], separate: bool = True, repair: bool = True
) -> tuple[bytes, tuple[WeightBlob, ...], tuple[str, ...]]:
    """Prepare a decoder and store its weights, as :func:`store_model` does for any model.

    A quantised model is not prepared: its jobs regenerate, and separate weights would slow them.
    Without ``separate``, a decoder of up to 2 GiB stays one file, for an older onnxruntime.
    Without ``repair``, the caller must still have the model :func:`repaired` for long texts.
    """
    edits = _in_float32, _refuse_quantised, _slice_logits, stack_query_heads, _declare_grouping
    try:
        model, weights, notes = store_model(path, keep, edits, separate)
    except _Quantised, Refusal:  # the sandbox explains a refusal
        model, weights, notes = store_model(path, keep)
    return repaired(model, path) if repair else model, weights, notes


def with_few_logits(model: bytes, weights: Sequence[WeightBlob]) -> bytes:
    """Mark a large prepared model so that volunteers skip its unused logits, to save memory."""
    large = sum(blob.length for blob in weights) > FEW_LOGITS_BYTES
    return model + FEW_LOGITS_ENTRY if large and LOGITS_FROM.encode() in model else model


def _refuse_quantised(editor: GraphEditor) -> None:
    if is_quantised(editor.model.document.data):
        raise _Quantised


def _in_float32(editor: GraphEditor) -> tuple[str, ...]:
    """Stop 4-bit products from rounding their activations, which no check could reproduce.

    Products of 8-bit weights stay as they are, since in float32 they are over ten times slower.
    """
    nodes = [node for node in editor.nodes("MatMulNBits") if node.integers("accuracy_level") == [4]]
    if not nodes or any(node.integers("bits") not in ([], [4]) for node in nodes):
        return ()
    level = attribute("accuracy_level", 1)
    for node in nodes:
        editor.replace_attributes(node, lambda name: name == "accuracy_level", level)
    note = (
        "the 4-bit weights are multiplied in float32 (accuracy_level 1 instead of 4), so that "
        f"one pass can check an answer; {option('exact', True)} keeps the model's level"
    )
    return (Note(note, PACKING),)


def _slice_logits(editor: GraphEditor) -> None:
    """Put a Slice before the output layer, with its start as an input that has a default."""
    if LOGITS_FROM in editor.initializers or not _has_optional_inputs_and_slice(editor):
        return
    head = editor.producer("logits")
    for _ in _AFTER_HEAD:
        if head is not None and head.op in _AFTER_HEAD and head.inputs:
            head = editor.producer(head.inputs[0])
    if head is None or head.op not in ("MatMul", "MatMulNBits"):
        head = editor.producer(_TILED_HEAD)
    if head is None or not head.inputs:
        return
    values = {LOGITS_FROM: 0, "p2pfleet/end": 2**63 - 1, "p2pfleet/axis": 1}
    arrays = {name: np.array([value], np.int64) for name, value in values.items()}
    node = onnx_writer.Node("Slice", (head.inputs[0], *arrays), ("p2pfleet/hidden",), {})
    first = next(head.field.each(NODE_INPUT))
    rest = (field.whole() for field in head.field.fields() if field.head != first.head)
    editor.changes[head.field.head] = [
        onnx_writer.input_field(LOGITS_FROM, arrays[LOGITS_FROM]),
        *(onnx_writer.initializer(*each) for each in arrays.items()),
        onnx_writer.node_field(node),
        *nested(GRAPH_NODE, text(NODE_INPUT, node.outputs[0]), *rest),
    ]


def _has_optional_inputs_and_slice(editor: GraphEditor) -> bool:
    opsets = [
        version
        for field in editor.model.each(_OPSET_IMPORT)
        if field.text(1) in ("", "ai.onnx")
        for version in field.integers(2)
    ]
    return takes_optional_inputs(editor) and max(opsets, default=0) >= 10


def _grouping(editor: GraphEditor) -> str:
    inputs = [field.text(NAME) for field in editor.each(GRAPH_INPUT)]
    fused = editor.nodes("GroupQueryAttention")
    if "attention_mask" not in inputs:
        return "none"
    if not editor.model.contains(b"GroupQueryAttention"):
        return PADDED if "position_ids" in inputs else "none"
    # Past and present KV share a buffer, so any other reader of the past would see new values.
    reads = [name for node in editor.nodes() for name in node.inputs if name.startswith(PAST)]
    pairs = [
        pair for node in fused for pair in zip(node.inputs[3:5], node.outputs[1:], strict=False)
    ]
    wanted = sorted((name, present_of(name)) for name in inputs if name.startswith(PAST))
    for state in (name for name in inputs if name.startswith(STATES)):
        if not _is_read_first(editor, state):
            return "none"
    return SHARED if sorted(pairs) == wanted and len(reads) == len(wanted) else "none"


def _is_read_first(editor: GraphEditor, state: str) -> bool:
    """Whether the model has done with a state by the time that it writes the new one."""
    ops = [node.op for node in editor.readers(state)]
    return len(ops) == 1 and ops[0] in ("Concat", *STATE_OPERATORS)


def _declare_grouping(editor: GraphEditor) -> None:
    if not any(entry.text(1) == GROUPING for entry in editor.model.each(MODEL_METADATA)):
        editor.appended.append(metadata(GROUPING, _grouping(editor)))
