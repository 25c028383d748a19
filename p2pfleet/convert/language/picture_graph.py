"""Add a model's encoder of pictures to its decoder's graph (``protocol/generation.md``).

``decoder_exporter.py`` imports this module in the converter's environment. The encoder is a branch
that runs only for a tile, and its inputs have defaults, so the model answers texts as before. Its
weights stay in float32: it is bound by arithmetic, so rounding them would not make it faster.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import onnx
from onnx import TensorProto, helper, numpy_helper

if TYPE_CHECKING:
    from p2pfleet.convert import exporter, quantiser
    from p2pfleet.convert.whisper_graph.builder import Array, Builder
else:
    import exporter
    import quantiser
    from whisper_graph.builder import Array, Builder

PIXELS, SEEN = "p2pfleet.pixels", "p2pfleet.seen"
ROWS, IS_PICTURE = "p2pfleet.rows", "p2pfleet.is_picture"
_CONTRIB = "com.microsoft"
_GELUS = {"gelu": "none", "gelu_pytorch_tanh": "tanh", "gelu_new": "tanh"}


class _Encoder:
    """Writes the layers of transformers' model ``whole``. Values are ``[1, patches, width]``."""

    def __init__(self, g: Builder, whole: Any, stored: Callable[[Any], Any]) -> None:
        self._g, self._model, self._stored = g, whole.model, stored
        self._config = whole.config.vision_config
        self._width = self._config.hidden_size
        if (name := self._config.hidden_act) not in _GELUS:
            raise exporter.Refusal(f"its encoder of pictures has the activation {name!r:.40}")

    def idefics3(self, values: str) -> Any:
        g, vision, connector = self._g, self._model.vision_model, self._model.connector
        first = vision.embeddings.patch_embedding
        grid = self._patches(values, self._array(first.weight), first)
        x = g.Add(self._sequence(grid), self._array(vision.embeddings.position_embedding.weight))
        for layer in vision.encoder.layers:
            normed, parts = self._norm(x, layer.layer_norm1), layer.self_attn
            given = (
                self._linear(normed, one) for one in (parts.q_proj, parts.k_proj, parts.v_proj)
            )
            x = g.Add(x, self._linear(self._attention(*given), parts.out_proj))
            x = self._feed_forward(x, layer.layer_norm2, layer.mlp.fc1, layer.mlp.fc2)
        x = self._merged(self._norm(x, vision.post_layernorm), grid, connector.scale_factor)
        return self._linear(x, connector.modality_projection.proj)

    def qwen3_5(self, values: str) -> Any:
        """Patches stay in the order of lines: attention does not depend on their order."""
        g, vision = self._g, self._model.visual
        first, side = vision.patch_embed.proj, vision.num_grid_per_side
        grid = self._patches(values, self._array(first.weight).sum(2), first)  # equal frames
        table = self._array(vision.pos_embed.weight).T.reshape(1, -1, side, side)
        how = {"mode": "linear", "coordinate_transformation_mode": "align_corners"}
        x = self._sequence(g.Add(grid, g.Resize(table, "", "", g.Shape(grid), **how)))
        rotary = self._rotary(grid, self._array(vision.rotary_emb.inv_freq))
        for block in vision.blocks:
            joined = self._linear(self._norm(x, block.norm1), block.attn.qkv)
            *turned, value = g.Split(joined, axis=-1, num_outputs=3, outputs=3)
            turned = [g.RotaryEmbedding(one, *rotary, domain=_CONTRIB) for one in turned]
            x = g.Add(x, self._linear(self._attention(*turned, value), block.attn.proj))
            x = self._feed_forward(x, block.norm2, block.mlp.linear_fc1, block.mlp.linear_fc2)
        x = self._merged(self._norm(x, vision.merger.norm), grid, vision.spatial_merge_size)
        inner = g.Gelu(self._linear(x, vision.merger.linear_fc1))
        return self._linear(inner, vision.merger.linear_fc2)

    def _rotary(self, grid: str, frequencies: Array) -> list[str]:
        """Return each patch's number, and the cosines and sines of its line and its column."""
        g, shape = self._g, self._g.Shape(grid)
        columns = g.Gather(shape, 3)
        numbers = g.Range(0, g.Mul(g.Gather(shape, 2), columns), 1)
        places = g.Cast(g.stack(g.Div(numbers, columns), g.Mod(numbers, columns)), to=1)
        angles = g.Flatten(g.Mul(g.column(places), frequencies))
        return [g.Unsqueeze(numbers, [0]), g.Cos(angles), g.Sin(angles)]

    def _array(self, weight: Any) -> Array:
        return self._stored(weight).detach().float().numpy()  # type: ignore[no-any-return]

    def _patches(self, values: str, weight: Array, layer: Any) -> Any:
        return self._g.Conv(values, weight, self._array(layer.bias), strides=weight.shape[2:])

    def _sequence(self, grid: str) -> Any:
        return self._g.Transpose(self._g.Reshape(grid, [1, self._width, -1]), perm=[0, 2, 1])

    def _merged(self, x: str, grid: str, side: int) -> Any:
        """Join each square of patches into one row."""
        g, width = self._g, side * self._width
        squares = g.Div(g.Gather(g.Shape(grid), [3]), [side])
        lines = g.Reshape(x, g.Concat([-1, side], squares, [width], axis=0))
        return g.Reshape(g.Transpose(lines, perm=[0, 2, 1, 3]), [-1, side * width])

    def _linear(self, x: str, layer: Any) -> Any:
        product = self._g.MatMul(x, self._array(layer.weight).T)
        return product if layer.bias is None else self._g.Add(product, self._array(layer.bias))

    def _norm(self, x: str, layer: Any) -> Any:
        scale, bias = self._array(layer.weight), self._array(layer.bias)
        return self._g.LayerNormalization(x, scale, bias, epsilon=layer.eps)

    def _attention(self, *given: str) -> Any:
        """The fused operator's memory is linear in the patches; a page has thousands."""
        heads = getattr(self._config, "num_heads", None) or self._config.num_attention_heads
        return self._g.MultiHeadAttention(*given, num_heads=heads, domain=_CONTRIB)

    def _feed_forward(self, x: str, norm: Any, up: Any, down: Any) -> Any:
        inner = self._linear(self._norm(x, norm), up)
        inner = self._g.Gelu(inner, approximate=_GELUS[self._config.hidden_act])
        return self._g.Add(x, self._linear(inner, down))


def embeddings_of(graph: Any) -> str:
    """Return the value that holds the tokens' embeddings, in a graph that is not yet rounded."""
    for node in graph.node:
        if node.op_type == "Gather" and node.input[1] == "input_ids":
            return str(node.output[0])
    raise exporter.Refusal("its graph has no place for the rows of a picture")


def add_encoder(
    folder: Path, embeddings: str, whole: Any, stored: Callable[[Any], Any], processor: Any
) -> None:
    """Extend the model in ``folder``, whose tokens have these ``embeddings``.

    Args:
        whole: The model in transformers.
        stored: Returns the tensor that one of its weights stands for.
        processor: Its image processor.
    """
    model = onnx.load(folder / "model.onnx", load_external_data=False)
    graph = model.graph
    with (folder / quantiser.DATA_FILE).open("ab") as data:
        g = Builder(data)
        encoder = _Encoder(g, whole, stored)
        values = g.Mul(g.Cast(PIXELS, to=TensorProto.FLOAT), processor.rescale_factor)
        mean, spread = (np.resize(one, 3) for one in (processor.image_mean, processor.image_std))
        values = g.Div(g.Sub(values, mean * 1.0), spread * 1.0)  # a grey tile gets three channels
        values = g.Unsqueeze(g.Transpose(values, perm=[2, 0, 1]), [0])
        is_qwen = whole.config.model_type == "qwen3_5"
        seeing = _branch(g, (encoder.qwen3_5 if is_qwen else encoder.idefics3)(values))
        idle = _branch(g, g.Identity(np.zeros((1, 1), np.float32)))
        has_tile = g.Greater(g.Size(PIXELS), 1)
    branches = {"then_branch": seeing, "else_branch": idle}
    nodes = [*graph.node, *g.nodes, helper.make_node("If", [has_tile], [SEEN], **branches)]
    at = next(at for at, node in enumerate(nodes) if embeddings in node.output)
    nodes[at].output[0] = text = "p2pfleet/text"
    nodes.insert(at + 1, helper.make_node("Where", [IS_PICTURE, ROWS, text], [embeddings]))
    graph.ClearField("node")
    graph.node.extend(nodes)
    graph.initializer.extend(g.constants)
    for name, default, shape in (
        (PIXELS, np.zeros((1, 1, 1), np.uint8), [None] * 3),
        (ROWS, np.zeros((1, 1, 1), np.float32), [None] * 3),
        (IS_PICTURE, np.zeros((1, 1, 1), bool), [None, None, 1]),
    ):
        graph.initializer.append(tensor := numpy_helper.from_array(default, name))
        graph.input.append(helper.make_tensor_value_info(name, tensor.data_type, shape))
    graph.output.append(helper.make_tensor_value_info(SEEN, TensorProto.FLOAT, [None, None]))
    if all(one.domain != _CONTRIB for one in model.opset_import):
        model.opset_import.append(helper.make_opsetid(_CONTRIB, 1))
    (folder / "model.onnx").write_bytes(model.SerializeToString())


def _branch(g: Builder, result: str) -> Any:
    """Move the nodes so far into a graph."""
    nodes, g.nodes = g.nodes, []
    output = helper.make_tensor_value_info(result, TensorProto.FLOAT, [None, None])
    return helper.make_graph(nodes, result, [], [output])
