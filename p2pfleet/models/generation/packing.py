"""Give a decoder its masks and, if it suits, tree attention (``protocol/generation.md``)."""

from contextlib import suppress

from p2pfleet.models.editor import (
    GRAPH_INPUT,
    GRAPH_NODE,
    MODEL_METADATA,
    NAME,
    NODE_INPUT,
    TENSOR_DIMS,
    GraphEditor,
    attribute,
    metadata,
    new_node,
)
from p2pfleet.models.generation.state_paths import can_follow_paths, follow_paths
from p2pfleet.models.protobuf import BadMessage, Field, Piece, integer, nested, text
from p2pfleet.sandbox.inside.generation.mask_format import MASKS_KEY, VERSION_2
from p2pfleet.sandbox.inside.generation.names import (
    BIAS,
    GROUPING,
    LOGITS_AT,
    LOGITS_FROM,
    PAST,
    POSITIONS,
    SHARED,
    TREE_TOKENS,
)

TREE_TOKENS_MAX = 16_384
_FLOAT, _INT64 = 1, 7
_COSINES, _POSITIONS = 7, 9
"""Inputs of GroupQueryAttention. The bias follows the positions."""


def with_masks(model: bytes, masks: str) -> bytes:
    """Return ``model`` with the metadata entry ``masks``.

    Only volunteers that know masks of version 2 know tree attention, so only those bring it.
    """
    with suppress(BadMessage):  # the sandbox explains it
        editor = GraphEditor(model)
        if masks.startswith(VERSION_2) and _is_suitable(editor):
            _add_tree_attention(editor)
            follow_paths(editor)
            model = b"".join(editor.pieces())  # type: ignore[arg-type]  # none is in a file
    return model + metadata(MASKS_KEY, masks)


def is_float32(value: Field) -> bool:
    """Whether an input or an output is declared with that type."""
    return all(list(one.integers(1)) == [_FLOAT] for kind in value.each(2) for one in kind.each(1))


def _is_suitable(editor: GraphEditor) -> bool:
    entries = {one.text(1): one.text(2) for one in editor.model.each(MODEL_METADATA)}
    caches = (one for one in editor.each(GRAPH_INPUT) if one.text(NAME).startswith(PAST))
    nodes = editor.nodes("GroupQueryAttention")
    return (
        entries.get(GROUPING) == SHARED
        and [one.op for one in editor.readers(LOGITS_FROM)] == ["Slice"]
        and all(map(is_float32, caches))
        and not any(name for node in nodes for name in node.inputs[_POSITIONS : _POSITIONS + 2])
        and can_follow_paths(editor)
    )


def _add_tree_attention(editor: GraphEditor) -> None:
    # The operator takes the whole cache for one text, which must fit its window and its tables.
    limits = [TREE_TOKENS_MAX]
    for node in editor.nodes("GroupQueryAttention"):
        inputs = [*node.inputs, *[""] * (_POSITIONS - len(node.inputs))]
        inputs[_POSITIONS : _POSITIONS + 2] = POSITIONS, BIAS
        rest = (one.whole() for one in node.field.fields() if one.number != NODE_INPUT)
        names = (text(NODE_INPUT, name) for name in inputs)
        editor.changes[node.field.head] = nested(GRAPH_NODE, *names, *rest)
        limits += (size for size in node.integers("local_window_size") if size > 0)
        if (table := editor.initializers.get(inputs[_COSINES])) is not None:
            limits += list(table.integers(TENSOR_DIMS))[:1]
    (cut,), chosen = editor.readers(LOGITS_FROM), "p2pfleet/chosen"
    editor.changes[cut.field.head] = [
        *_input(POSITIONS, _INT64, 2),
        *_input(BIAS, _FLOAT, 4),
        *_input(LOGITS_AT, _INT64, 1),
        *new_node("Gather", [cut.inputs[0], LOGITS_AT], [chosen], *attribute("axis", 1)),
        *new_node("Slice", [chosen, *cut.inputs[1:]], cut.outputs),
    ]
    editor.appended.append(metadata(TREE_TOKENS, str(min(limits))))


def _input(name: str, kind: int, rank: int) -> list[Piece]:
    """Declare an input whose axes are all free."""
    tensor = integer(1, kind) + text(2, text(1, b"") * rank)
    return nested(GRAPH_INPUT, text(NAME, name), text(2, text(1, tensor)))
