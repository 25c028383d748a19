"""Test the graph rewrites that a publisher applies for speed."""

from __future__ import annotations

import numpy as np
import onnx
import onnxruntime as ort
import pytest
from onnx import TensorProto, helper, numpy_helper

from p2pfleet.models import read_model, reading
from p2pfleet.models.generation.decoder import store_decoder
from tests.generation.tiny import Plain, decoder, prepared
from tests.weights.conftest import Store

TABLE = np.random.default_rng(0).standard_normal((16, 20_000), np.float32)


def saved(tmp_path, nodes, shape=("b", "t"), outputs=("y",), table=TABLE):
    graph = helper.make_graph(
        nodes,
        "g",
        [helper.make_tensor_value_info("ids", TensorProto.INT64, shape)],
        [helper.make_tensor_value_info(name, TensorProto.FLOAT, None) for name in outputs],
        [numpy_helper.from_array(table, "w")],
    )
    model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8)
    onnx.save(model, tmp_path / "model.onnx")
    return tmp_path / "model.onnx"


def lookup(perm=(1, 0), **gather):
    return [
        helper.make_node("Transpose", ["w"], ["t"], perm=perm),
        helper.make_node("Gather", ["t", "ids"], ["y"], **gather),
    ]


def operators(model):
    return [node.op_type for node in onnx.load_from_string(model).graph.node]


@pytest.mark.parametrize("ids", [[[3, 19_999], [0, -2]], [7, 8], 5])
def test_tied_embeddings_are_gathered_before_they_are_transposed(tmp_path, ids):
    model, notes = read_model(saved(tmp_path, lookup(), [None] * np.ndim(ids)))
    assert (operators(model), len(notes)) == (["Gather", "Transpose"], 0)
    (found,) = ort.InferenceSession(model).run(None, {"ids": np.array(ids)})
    np.testing.assert_array_equal(found, TABLE.T[np.array(ids)])


@pytest.mark.parametrize("other", [[], [helper.make_node("Neg", ["t"], ["z"])]])
def test_a_transposed_table_stays_for_its_other_users(tmp_path, other):
    model, _ = read_model(saved(tmp_path, lookup() + other, outputs=("y", "z" if other else "t")))
    assert operators(model)[:3] == ["Transpose", "Gather", "Transpose"]


@pytest.mark.parametrize(
    ("nodes", "how"),
    [
        (lookup(axis=1), {}),
        (lookup(perm=(0, 1)), {}),
        (lookup(), {"shape": None}),
        (lookup(), {"table": TABLE[:, :100]}),
    ],
)
def test_other_lookups_keep_their_bytes(tmp_path, nodes, how):
    path = saved(tmp_path, nodes, **how)
    assert read_model(path) == (path.read_bytes(), ())


def grouping(model):
    (entry,) = onnx.load_from_string(prepared(model.SerializeToString())).metadata_props
    return entry.value


def test_only_attention_that_is_known_to_take_uneven_rows_is_grouped():
    fused, standard = (onnx.load_from_string(decoder(name)) for name in ("genai", "optimum"))
    assert (grouping(fused), grouping(standard)) == ("shared", "padded")
    fused.graph.node.append(helper.make_node("Shape", ["past_key_values.0.key"], ["length"]))
    del standard.graph.input[2]
    assert (grouping(fused), grouping(standard)) == ("none", "none")


def test_preparing_twice_changes_nothing_and_a_quantised_decoder_is_left_alone():
    assert prepared(prepared(decoder())) == prepared(decoder()) != decoder()
    assert prepared(decoder(dynamic=True)) == decoder(dynamic=True)


@pytest.mark.parametrize(("bits", "levels"), [((4, 4), [1, 1]), ((4, 8), [4, 4])])
def test_only_4_bit_products_are_made_checkable(tmp_path, bits, levels):
    nodes = [
        helper.make_node("MatMulNBits", ["ids", "w"], [f"y{n}"], bits=one, accuracy_level=4)
        for n, one in enumerate(bits)
    ]
    path = saved(tmp_path, nodes)
    model, _, notes = store_decoder(path, None)
    found = [one for node in onnx.load_from_string(model).graph.node for one in node.attribute]
    assert [one.i for one in found if one.name == "accuracy_level"] == levels
    assert ["--exact" in note for note in notes] == [True] * (levels == [1, 1])
    assert read_model(path) == (path.read_bytes(), ())


def test_the_weights_of_a_larger_decoder_leave_its_file(tmp_path, monkeypatch):
    monkeypatch.setattr(reading, "MAX_FOLDED_DECODER_BYTES", 100_000)
    (tmp_path / "whole.onnx").write_bytes(decoder())
    store = Store()
    model, blobs, _ = store_decoder(tmp_path / "whole.onnx", store.keep)
    assert len(model) < 20_000
    (tmp_path / "graph.onnx").write_bytes(model)
    (tmp_path / "weights").write_bytes(b"".join(store[blob.cid] for blob in blobs))
    assert Plain(tmp_path / "graph.onnx").greedy([1, 2], 9) == Plain(decoder()).greedy([1, 2], 9)
