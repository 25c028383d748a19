"""Repair a decoder whose answers to long texts would differ from those of transformers.

See ``protocol/generation.md``, *Long texts*. The other ways of scaling rotary embeddings need
nothing: linear, YaRN and Llama 3 do not depend on the text's length, and dynamic NTK only beyond
the context.
"""

import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfleet.core.model.needs import LONG_ROPE
from p2pfleet.models import ModelSource, read_parts, resolve_model
from p2pfleet.models.editor import (
    GRAPH_INPUT,
    MODEL_METADATA,
    NAME,
    GraphEditor,
    Node,
    attribute,
    declared_shape,
    metadata,
    new_node,
    takes_optional_inputs,
)
from p2pfleet.models.protobuf import BadMessage, Piece
from p2pfleet.sandbox.inside import onnx_writer
from p2pfleet.sandbox.inside.generation.names import LONG, SHORT_TOKENS

Config = Mapping[str, Any]

CONFIG_FILES = ("config.json", "genai_config.json")
"""The files beside a model on which its repair depends."""
_ALL_LAYERS_SLIDE = ("mistral", "mixtral", "phi3", "phimoe", "starcoder2")
_UNKNOWN = (ArithmeticError, AttributeError, LookupError, TypeError, ValueError, BadMessage)
"""What a malformed graph or configuration raises here. The sandbox or the task explains it."""


def repaired(model: bytes, path: Path) -> bytes:
    """Repair ``model``, which was read from ``path``, using the configuration in its folder."""
    config = _config(resolve_model(path))
    for repair in (_keep_all_logits, _switch_factors, _slide_windows):
        with suppress(*_UNKNOWN):
            repair(editor := GraphEditor(model), config)
            if editor.changed:
                model = b"".join(editor.pieces())  # type: ignore[arg-type]  # none is in a file
    return model


def needs_of(length: int | None, longest_text: int) -> tuple[str, ...]:
    """Return a job's needs, given its ``short_tokens`` and its longest prompt plus answer."""
    # The last token is never read.
    return (LONG_ROPE,) if length is not None and longest_text - 1 > length else ()


def short_tokens(model: bytes) -> int | None:
    """Return the longest text for which a repaired model uses its short rotary factors."""
    try:
        entries = GraphEditor(model).model.each(MODEL_METADATA)
        return next((int(one.text(2)) for one in entries if one.text(1) == SHORT_TOKENS), None)
    except _UNKNOWN:
        return None


def usable_context(model: ModelSource, context: int, notes: list[str]) -> int:
    """Return ``context``, or with a note the lower length beyond which answers would be wrong."""
    length = _switch_length(_config(model))
    if length is None or length >= context:
        return context
    graph, _, _ = read_parts(model.onnx, decoder=[lambda _: None], separate=True)
    if short_tokens(repaired(graph, model.onnx)) is not None:
        return context
    notes.append(
        f"the context is {length:,} tokens instead of {context:,}: longer texts need other rotary "
        "factors (longrope), which this model's ONNX graph cannot be made to use"
    )
    return length


def _config(model: ModelSource) -> Config:
    """Return config.json, or else what the builder's own file says in the same terms."""
    try:
        if path := model.file("config.json"):
            config = json.loads(path.read_bytes())
            return dict(config.get("text_config") or config)
        if path := model.file("genai_config.json"):
            built = json.loads(path.read_bytes())["model"]
            window = built["decoder"]["sliding_window"]["window_size"]
            return {"model_type": built["type"], "sliding_window": window}
    except (OSError, RecursionError, *_UNKNOWN):
        pass
    return {}


def _rope(config: Config) -> Config:
    """Return the configuration, with the parameters of its rotary embedding at the top."""
    rope = config.get("rope_scaling") or config.get("rope_parameters")
    return {**rope, **config} if isinstance(rope, dict) else config


def _switch_length(config: Config) -> int | None:
    rope = _rope(config)
    length = rope.get("original_max_position_embeddings")
    return length if "long_factor" in rope and isinstance(length, int) and length > 0 else None


def _keep_all_logits(editor: GraphEditor, _: Config) -> None:
    """Replace an input of transformers.js by its value for all logits, which a check needs."""
    for field in editor.each(GRAPH_INPUT):
        if (name := field.text(NAME)) == "num_logits_to_keep" and name not in editor.initializers:
            zero = np.zeros([1] if declared_shape(field) else [], np.int64)
            editor.changes[field.head] = [onnx_writer.initializer(name, zero)]


def _switch_factors(editor: GraphEditor, config: Config) -> None:
    """Let the input ``LONG`` select longrope's long factors, and declare from which length."""
    if LONG in editor.initializers or not takes_optional_inputs(editor):
        return
    found = _builder_switch(editor) or _traced_switch(editor, config)
    if found is None:
        return
    length, node, replacement = found
    default = np.array(False)
    declared = onnx_writer.input_field(LONG, default), onnx_writer.initializer(LONG, default)
    editor.changes[node.field.head] = [*declared, *replacement]
    editor.appended.append(metadata(SHORT_TOKENS, str(length)))


def _builder_switch(editor: GraphEditor) -> tuple[int, Node, list[Piece]] | None:
    """The builder chooses by the tokens read so far, which is wrong for the first chunks."""
    for choice in editor.nodes("If"):
        test = editor.producer(choice.inputs[0])
        if "cos_cache" not in choice.outputs or test is None or test.op != "Greater":
            continue
        if (length := editor.array(test.inputs[1])) is not None:
            beyond = "p2pfleet/beyond"
            nodes = new_node("Greater", test.inputs, [beyond])
            return int(length.item()), test, nodes + new_node("Or", [beyond, LONG], test.outputs)
    return None


def _traced_switch(editor: GraphEditor, config: Config) -> tuple[int, Node, list[Piece]] | None:
    """Optimum traces a short text, and so keeps only the short frequencies, as a constant.

    Only Phi-3's class reads a text again when it turns long, as the decoding loop does.
    """
    length, rope = _switch_length(config), _rope(config)
    if length is None or config.get("model_type") != "phi3":
        return None
    factors: NDArray[np.float32] = np.array([rope["short_factor"], rope["long_factor"]], np.float32)
    exponents = np.arange(factors.shape[1], dtype=np.float32) / np.float32(factors.shape[1])
    short, long = 1 / (factors * np.float32(rope["rope_theta"]) ** exponents)[:, None, :, None]
    found = [
        node
        for node in editor.nodes("Expand")
        if (values := editor.array(node.inputs[0])) is not None
        and values.shape == short.shape
        and np.allclose(values, short, 1e-5, 0)
    ]
    if len(found) != 1:
        return None
    (node,), other, chosen = found, "p2pfleet/long_frequencies", "p2pfleet/frequencies"
    return length, node, [
        onnx_writer.initializer(other, long),
        *new_node("Where", [LONG, other, node.inputs[0]], [chosen]),
        *new_node("Expand", [chosen, node.inputs[1]], node.outputs),
    ]  # fmt: skip


def _slide_windows(editor: GraphEditor, config: Config) -> None:
    """Give the builder's attention the window that it leaves out, and a cache of the whole text.

    It keeps only the window in a buffer of fixed size, which the decoding loop does not provide.
    """
    nodes = editor.nodes("GroupQueryAttention")
    for node in nodes:
        if node.integers("sliding_window_cache") == [1]:
            editor.replace_attributes(node, lambda name: name == "sliding_window_cache", [])
    if editor.changed:
        return
    window = config.get("sliding_window")
    if (
        not nodes
        or config.get("model_type") not in _ALL_LAYERS_SLIDE
        or "layer_types" in config
        or not isinstance(window, int)
        or not 0 < window < config.get("max_position_embeddings", 2**31)
        or any(size > 0 for node in nodes for size in node.integers("local_window_size"))
    ):
        return
    size = attribute("local_window_size", window)
    for node in nodes:
        editor.replace_attributes(node, lambda name: name == "local_window_size", size)
