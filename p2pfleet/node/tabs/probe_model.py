"""Build the decoder that tests a GPU. It has the operators of a converted int4 model."""

from typing import Final

import numpy as np

from p2pfleet.models.editor import GRAPH_INPUT, GRAPH_OUTPUT, metadata
from p2pfleet.sandbox.inside import onnx_writer as writer
from p2pfleet.sandbox.inside.admission.protobuf import delimited, integer
from p2pfleet.sandbox.inside.generation.names import (
    BIAS,
    GROUPING,
    LOGITS_AT,
    PAST,
    POSITIONS,
    PRESENT,
    SHARED,
    TREE_TOKENS,
)
from p2pfleet.sandbox.inside.probe_values import floats, integers

VOCABULARY, CONTEXT, BLOCK = 64, 512, 32
HEAD_SIZES: Final = (128, 64)
"""One layer has each. A GPU's attention depends on the size, and most models have one of these."""
_FLOAT, _INT32 = 1, 6


class ProbeModel:
    """A decoder of ``width`` with the same pseudo-random weights on every machine.

    With ``tree``, it computes the same function and has the inputs of tree attention. With
    ``int4_head``, its output layer is a product like the others, as a native GPU requires.

    Attributes:
        data: The ONNX file.
        weights: The number of weights in its int4 products.
    """

    def __init__(self, width: int = 64, tree: bool = False, int4_head: bool = False) -> None:
        self._fields: list[bytes] = []
        self._width, self.weights = width, 0
        self._tree_inputs = (POSITIONS, BIAS) if tree else ()
        for name in ("input_ids", "attention_mask"):
            self._declare(GRAPH_INPUT, name, "int64", None, None)
        self._declare(GRAPH_OUTPUT, "logits", "float32", None, None, VOCABULARY)
        zero, one = (self._constant(np.array(value, np.int64)) for value in ([0], [1]))
        lengths = self._op("Sub", self._op("ReduceSum", "attention_mask", one, keepdims=0), one)
        total = self._op("Squeeze", self._op("Shape", "attention_mask", start=1), zero)
        self._lengths = [self._op("Cast", each, to=_INT32) for each in (lengths, total)]
        x = self._op("Gather", self._constant(floats(1, VOCABULARY, width)), "input_ids")
        for number, size in enumerate(HEAD_SIZES):
            x = self._op("Add", x, self._attention(self._norm(x), number, size))
            gate, up = (self._product(self._norm(x), width, width) for _ in range(2))
            gated = self._op("Mul", self._op("Mul", gate, self._op("Sigmoid", gate)), up)
            x = self._op("Add", x, self._product(gated, width, width))
        codes = self._constant(self._bytes(width, VOCABULARY))
        scale = self._constant(np.array(width**-0.5 / 32, np.float32))
        head = self._op("DequantizeLinear", codes, scale, self._constant(np.array(128, np.uint8)))
        head = self._op("Neg", head)  # or it would be fused into a product that rounds
        x = self._norm(x)
        if tree:  # after all weights, whose seeds count the fields
            self._declare(GRAPH_INPUT, POSITIONS, "int64", None, None)
            self._declare(GRAPH_INPUT, BIAS, "float32", 1, 1, None, None)
            self._declare(GRAPH_INPUT, LOGITS_AT, "int64", None)
            x = self._op("Gather", x, LOGITS_AT, axis=1)
        op, inputs = (
            ("Identity", (self._product(x, width, VOCABULARY),))
            if int4_head
            else ("MatMul", (x, head))
        )
        self._fields.append(writer.node_field(writer.Node(op, inputs, ("logits",), {})))
        opsets = integer(2, writer.OPSET), delimited(1, "com.microsoft") + integer(2, 1)
        graph = writer.graph_field(b"".join(self._fields) + delimited(2, "probe"))
        imports = b"".join(delimited(8, each) for each in opsets)
        self.data = integer(1, 9) + graph + imports + metadata(GROUPING, SHARED)
        if tree:
            self.data += metadata(TREE_TOKENS, str(CONTEXT))

    def _attention(self, x: str, layer: int, size: int) -> str:
        width, heads = self._width, max(2, self._width // size)
        past, present = (
            [f"{at}{layer}.{kind}" for kind in ("key", "value")] for at in (PAST, PRESENT)
        )
        for field, names in ((GRAPH_INPUT, past), (GRAPH_OUTPUT, present)):
            for name in names:
                self._declare(field, name, "float32", None, heads // 2, None, size)
        # The converter packs queries, keys and values into one product where it can.
        sizes = [2 * heads] if layer else [heads, heads // 2, heads // 2]
        given = [*(self._product(x, width, count * size) for count in sizes), "", ""][:3]
        tables = [self._constant(floats(seed, CONTEXT, size // 2)) for seed in (2, 3)]
        node = writer.Node(
            "com.microsoft.GroupQueryAttention",
            (*given, *past, *self._lengths, *tables, *self._tree_inputs),
            (f"attended{layer}", *present),
            {"num_heads": heads, "kv_num_heads": heads // 2, "do_rotary": 1, "scale": 0.25},
        )
        self._fields.append(writer.node_field(node))
        return self._product(node.outputs[0], heads * size, width)

    def _product(self, x: str, inputs: int, outputs: int) -> str:
        self.weights += inputs * outputs
        blocks = inputs // BLOCK
        scales = floats(len(self._fields), outputs, blocks) * np.float32(inputs**-0.5 / 4)
        parts = self._bytes(outputs, blocks, BLOCK // 2), scales, self._bytes(outputs, blocks // 2)
        sizes = {"K": inputs, "N": outputs, "bits": 4, "block_size": BLOCK, "accuracy_level": 1}
        return self._op("com.microsoft.MatMulNBits", x, *map(self._constant, parts), **sizes)

    def _norm(self, x: str) -> str:
        scale = self._constant(1 + floats(len(self._fields), self._width) / 4)
        return self._op("SimplifiedLayerNormalization", x, scale, axis=-1, stash_type=_FLOAT)

    def _bytes(self, *shape: int) -> writer.Array:
        return integers(len(self._fields), int(np.prod(shape)), 8).astype(np.uint8).reshape(shape)

    def _constant(self, value: writer.Array) -> str:
        self._fields.append(writer.initializer(name := f"v{len(self._fields)}", value))
        return name

    def _op(self, op: str, *inputs: str, **attributes: writer.Attribute) -> str:
        name = f"v{len(self._fields)}"
        self._fields.append(writer.node_field(writer.Node(op, inputs, (name,), attributes)))
        return name

    def _declare(self, field: int, name: str, dtype: str, *shape: int | None) -> None:
        self._fields.append(delimited(field, writer.value_info(name, dtype, shape)))
