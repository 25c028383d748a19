"""Build an ONNX decoder with a key-value cache from the weights of a Llama model."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from onnx import TensorProto, helper, numpy_helper


def read_weights(file: Path) -> dict[str, NDArray[np.float32]]:
    """Read a safetensors file of bfloat16, a type that NumPy lacks: the top half of a float32."""
    data = file.read_bytes()
    start = 8 + int.from_bytes(data[:8], "little")
    weights = {}
    for name, about in json.loads(data[8:start]).items():
        if name != "__metadata__":
            first, end = about["data_offsets"]
            halves = np.frombuffer(data, "<u2", (end - first) // 2, start + first)
            weights[name] = (halves.astype("<u4") << 16).view(np.float32).reshape(about["shape"])
    return weights


def decoder(weights: Mapping[str, NDArray[np.float32]], config: Mapping[str, Any]) -> bytes:
    """Return the model in the layout of onnxruntime-genai's builder. Embeddings must be tied."""
    heads, kv_heads = config["num_attention_heads"], config["num_key_value_heads"]
    size = config["hidden_size"] // heads
    tensor = helper.make_tensor_value_info
    inputs = [
        tensor("input_ids", TensorProto.INT64, [1, "new"]),
        tensor("attention_mask", TensorProto.INT64, [1, "total"]),
    ]
    outputs = [tensor("logits", TensorProto.FLOAT, [1, "new", config["vocab_size"]])]
    nodes: list[Any] = []
    constants: list[Any] = []

    def constant(value: Any, dtype: type = np.float32) -> str:
        constants.append(numpy_helper.from_array(np.asarray(value, dtype), f"c{len(constants)}"))
        return str(constants[-1].name)

    def op(kind: str, *given: str, named: list[str] | None = None, **attributes: Any) -> str:
        named = named or [f"v{len(nodes)}"]
        nodes.append(helper.make_node(kind, given, named, **attributes))
        return named[0]

    def linear(x: str, name: str) -> str:
        return op("MatMul", x, constant(weights[f"model.{name}.weight"].T))

    def norm(x: str, name: str) -> str:
        scale = constant(weights[f"model.{name}.weight"])
        return op("SimplifiedLayerNormalization", x, scale, epsilon=config["rms_norm_eps"])

    speeds = float(config["rope_theta"]) ** -(np.arange(0, size, 2) / size)
    angles = np.outer(np.arange(config["max_position_embeddings"]), speeds)
    rotation = constant(np.cos(angles)), constant(np.sin(angles))
    total = op("ReduceSum", "attention_mask", constant([1], np.int64), keepdims=0)
    total = op("Cast", total, to=TensorProto.INT32)
    lengths = op("Sub", total, constant(1, np.int32)), op("Squeeze", total)
    embeddings = constant(weights["model.embed_tokens.weight"])
    x = op("Gather", embeddings, "input_ids")
    for number in range(config["num_hidden_layers"]):
        layer = f"layers.{number}"
        past = [f"past_key_values.{number}.{kind}" for kind in ("key", "value")]
        present = [f"present.{number}.{kind}" for kind in ("key", "value")]
        inputs += [tensor(n, TensorProto.FLOAT, [1, kv_heads, "past", size]) for n in past]
        outputs += [tensor(n, TensorProto.FLOAT, [1, kv_heads, "total", size]) for n in present]
        normed = norm(x, f"{layer}.input_layernorm")
        projected = (linear(normed, f"{layer}.self_attn.{one}_proj") for one in "qkv")
        attended = op(
            "GroupQueryAttention", *projected, *past, *lengths, *rotation,
            named=[f"attended.{number}", *present],
            domain="com.microsoft", num_heads=heads, kv_num_heads=kv_heads, do_rotary=1,
        )  # fmt: skip
        x = op("Add", x, linear(attended, f"{layer}.self_attn.o_proj"))
        normed = norm(x, f"{layer}.post_attention_layernorm")
        gate, up = (linear(normed, f"{layer}.mlp.{one}_proj") for one in ("gate", "up"))
        gated = op("Mul", op("Mul", gate, op("Sigmoid", gate)), up)
        x = op("Add", x, linear(gated, f"{layer}.mlp.down_proj"))
    op("MatMul", norm(x, "norm"), op("Transpose", embeddings), named=["logits"])
    opsets = [helper.make_opsetid("", 17), helper.make_opsetid("com.microsoft", 1)]
    graph = helper.make_graph(nodes, "llama", inputs, outputs, constants)
    return bytes(helper.make_model(graph, opset_imports=opsets, ir_version=8).SerializeToString())
