"""Folders of checkpoints and adapters for the converter."""

from __future__ import annotations

import json

import numpy as np
from onnx import TensorProto, helper, numpy_helper

TEXT = {"tokenizer.json": {}}
PICTURES = {"preprocessor_config.json": {"size": 224}}
SOUND = {"preprocessor_config.json": {"sampling_rate": 16_000}}
MODULES = [
    {"path": "", "type": "sentence_transformers.models.Transformer"},
    {"path": "1_Pooling", "type": "sentence_transformers.sentence_transformer.modules.Pooling"},
]


def config(name="BertModel", model_type="bert", **more):
    return {"config.json": {"architectures": [name], "model_type": model_type, **more}}


WEIGHTS, ONNX = {"model.safetensors": 0}, {"onnx/model.onnx": 0}
LLAMA = config("LlamaForCausalLM", "llama") | TEXT


def model(*names, **settings):
    return config(*names, **settings) | TEXT | WEIGHTS


def quantised(method, model_type="llama"):
    return model("XForCausalLM", model_type, quantization_config={"quant_method": method})


def adapter(file="adapter_model.safetensors", **settings):
    return {file: 0, "adapter_config.json": {"peft_type": "LORA", **settings}}


def publish(mock, files):
    mock.files = {file: json.dumps(content).encode() for file, content in files.items()}


def tied(table, layers=0):
    """Look ``table`` up, apply ``layers`` as Gemm, and use the table as the output layer."""
    node, tensor = helper.make_node, helper.make_tensor_value_info
    width, random = table.shape[1], np.random.default_rng(1)
    arrays = {"table": table, "bias": random.normal(size=width).astype("f4")}
    nodes = [node("Gather", ["table", "input_ids"], ["x0"])]
    for at in range(layers):
        arrays[f"w{at}"] = random.normal(0, width**-0.5, (width, width)).astype("f4")
        nodes.append(node("Gemm", [f"x{at}", f"w{at}", "bias"], [f"x{at + 1}"], transB=1))
    nodes.append(node("Transpose", ["table"], ["head"]))
    nodes.append(node("MatMul", [f"x{layers}", "head"], ["logits"]))
    graph = helper.make_graph(
        nodes,
        "tied",
        [tensor("input_ids", TensorProto.INT64, ["n"])],
        [tensor("logits", TensorProto.FLOAT, ["n", len(table)])],
        [numpy_helper.from_array(array, name) for name, array in arrays.items()],
    )
    return helper.make_model(
        graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8
    ), arrays
