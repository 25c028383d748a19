"""Models with side files, and a publisher for which any such model is too large for one file."""

from __future__ import annotations

import sys

import numpy as np
import onnx
import pytest
from onnx import TensorProto, helper, numpy_helper

from tests.e2e import small_network as small
from tests.e2e.local import COMMAND

WIDTH = 2048
MATRIX = WIDTH * WIDTH // 2
"""The width of :func:`int4_stack`, and the bytes of each of its matrices."""
LOWERED = """
from p2pfleet.models import reading, weights
reading.MAX_FOLDED_BYTES, weights.MAX_WEIGHT_BLOB_BYTES = 0, 2**16
from p2pfleet.cli.main import main
main()
"""


def external(name, dims, *entries):
    tensor = TensorProto(name=name, data_type=1, dims=dims, data_location=1)
    for key, value in entries:
        tensor.external_data.add(key=key, value=str(value))
    return tensor


def model_of(nodes, inputs, outputs, initializers, **more):
    def values(shapes):
        return [helper.make_tensor_value_info(name, 1, shape) for name, shape in shapes.items()]

    graph = helper.make_graph(nodes, "g", values(inputs), values(outputs), initializers, **more)
    return helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=9)


def with_side_file(model, path):
    """Save a model, or its bytes, with every tensor in a side file."""
    model = onnx.load_from_string(model) if isinstance(model, bytes) else model
    onnx.save(model, path, save_as_external_data=True, location="side.bin", size_threshold=0)
    return path


def chain(folder, layers, width):
    """Write ``layers`` different matrices, one at a time; :func:`chained` is what they compute."""
    size, tensors = 4 * width * width, []
    with (folder / "side.bin").open("wb") as file:
        for layer in range(layers):
            matrix = np.zeros((width, width), np.float32)
            matrix[np.arange(width), (np.arange(width) + layer + 1) % width] = 1
            file.write(matrix.data)
            place = ("location", "side.bin"), ("offset", layer * size), ("length", size)
            tensors.append(external(f"w{layer}", [width, width], *place))
    nodes = [helper.make_node("MatMul", [f"x{n}", f"w{n}"], [f"x{n + 1}"]) for n in range(layers)]
    model = model_of(nodes, {"x0": [1, width]}, {f"x{layers}": [1, width]}, tensors)
    (folder / "model.onnx").write_bytes(model.SerializeToString())
    return folder / "model.onnx"


def int4_stack(path, layers):
    random, tensors, nodes = np.random.default_rng(0), [], []
    for n in range(layers):
        matrix = np.frombuffer(random.bytes(MATRIX), np.uint8).reshape(WIDTH, -1, 16)
        scales = np.full(matrix.shape[:2], 0.004, np.float32)
        tensors += map(numpy_helper.from_array, (matrix, scales), (f"w{n}", f"s{n}"), strict=False)
        inputs, sizes = [f"x{n}", f"w{n}", f"s{n}"], {"K": WIDTH, "N": WIDTH, "block_size": 32}
        nodes.append(
            helper.make_node("MatMulNBits", inputs, [f"y{n}"], domain="com.microsoft", **sizes)
        )
        nodes.append(helper.make_node("Sin", [f"y{n}"], [f"x{n + 1}"]))
    model = model_of(nodes, {"x0": [1, WIDTH]}, {f"x{layers}": [1, WIDTH]}, tensors)
    model.opset_import.add(domain="com.microsoft", version=1)
    return with_side_file(model, path)


def chained(x, layers):
    return np.roll(x, layers * (layers + 1) // 2, axis=1)


def lowered_publisher(net):
    """Replace the owner of a small network by a publisher with a threshold of 0 and small blobs."""
    ordinary = small._node

    def node(*arguments, **more):
        process = ordinary(*arguments, **more)
        process._arguments = [sys.executable, "-c", LOWERED, *process._arguments[len(COMMAND) :]]
        return process

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(small, "_node", node)
        first, net.owner = net.owner, net.publisher()
    first.stop()
