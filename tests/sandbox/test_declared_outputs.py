"""Test that a child's outputs always match the signature that is read from the model's file."""

from __future__ import annotations

import numpy as np
import onnx
import pytest
from onnx import TensorProto, helper

from p2pfleet.ports.sandbox import DeclaredOutput
from p2pfleet.runtime.executor.signature import Signature
from p2pfleet.sandbox.declared_outputs import declared_outputs
from p2pfleet.sandbox.inside.model import Model
from tests.sandbox.models import NUMPY_TYPES, bundle, model

FLOAT = TensorProto.FLOAT
X = [("x", FLOAT, [2])]
COPY = [helper.make_node("Identity", ["x"], ["y"])]


def executed(data):
    inputs = memoryview(bundle(x=np.float32([1, 2])))
    return bytes(Model(lambda: data).run(inputs, 2**20))


def untyped(data):
    proto = onnx.load_from_string(data)
    proto.graph.output[0].ClearField("type")
    return proto.SerializeToString()


def test_every_dtype_is_read_in_the_order_of_the_outputs():
    casts = [helper.make_node("Cast", ["x"], [name], to=to) for name, to in NUMPY_TYPES.items()]
    data = model(casts, X, [(name, to, ["n"]) for name, to in reversed(NUMPY_TYPES.items())])
    declared = declared_outputs(data)
    assert declared == tuple(DeclaredOutput(name, name, (None,)) for name in reversed(NUMPY_TYPES))
    assert Signature(declared).suspects([executed(data)]) == []


@pytest.mark.parametrize(
    ("data", "suspects"),
    [
        (model(COPY, X, [("y", FLOAT, None)]), []),
        (model(COPY, X, [("y", FLOAT, [-1])]), []),
        (model(COPY, X, [("y", FLOAT, [])]), [0]),
        (model(COPY, X, [("y", FLOAT, [3, 3])]), [0]),
        (untyped(model(COPY, X, [("y", FLOAT, None)])), [0]),
        (model(COPY, X, [("x", TensorProto.INT64, [2])]), [0]),
        (model(COPY, X, [("c", FLOAT, [1])], {"c": np.int64([1])}), [0]),
    ],
    ids=["no shape", "minus one", "scalar", "wrong shape", "no type", "input", "initializer"],
)
def test_an_honest_output_of_a_badly_declared_model_is_at_most_suspect(data, suspects):
    signature, own = Signature(declared_outputs(data)), executed(data)
    assert signature.suspects([own]) == suspects
    signature.learn(own)
    assert signature.suspects([own]) == []
