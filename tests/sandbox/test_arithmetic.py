"""A quantised model computes what its file says, and others compute as in the releases."""

from __future__ import annotations

from itertools import product

import numpy as np
import onnx
import onnxruntime as ort
import pytest
from onnx.reference import ReferenceEvaluator

from p2pfleet import Client, Job
from p2pfleet.convert import quantiser
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.ids import cid_of, sha256
from p2pfleet.core.wire.weights_range import trailer
from p2pfleet.models import reading, resolve_model, store_model
from p2pfleet.models.as_written import as_written, needs_changes
from p2pfleet.models.local_model import LocalModel
from p2pfleet.sandbox.inside import model as loading
from p2pfleet.sandbox.inside.admission import admit
from p2pfleet.sandbox.inside.model import Model, entries_of, open_session, session_options
from p2pfleet.tasks.row_keys import RULES, ModelKey
from tests.support.models.checkpoints import tied

from . import quantised_models as models
from .quantised_models import X, forms, integer_forms, unoptimised

RELEASED = {"session.x64quantprecision": "1"}


def check(model: bytes, wanted, name: str = "", **options) -> None:
    found = LocalModel(model, **options).run({"x": X})["y"]
    assert np.abs(found - wanted).max() <= 1e-5 * np.abs(wanted).max(), name


@pytest.mark.parametrize("scales", ["tensor", "rows", "columns", "blocks"])
@pytest.mark.parametrize("dtype", models.RANGES)
def test_every_form_computes_what_its_operators_define(dtype, scales):
    for zero in (True, False):
        for name, model in forms(dtype, scales, zero).items():
            check(model, unoptimised(model), f"{name}, zero point: {zero}")


@pytest.mark.parametrize("full", [False, True])
def test_int8_without_a_zero_point_agrees_with_onnx_itself(full):
    model = forms("int8", "columns", False)["MatMul"]
    check(model, ReferenceEvaluator(model).run(None, {"x": X})[0], full_optimization=full)


def test_float_weights_between_rounded_activations_stay_floats():
    check(models.float_weights(), unoptimised(models.float_weights()))


@pytest.mark.parametrize("name", integer_forms())
def test_operators_on_int8_weights_load_and_do_not_overflow(name):
    check(integer_forms()[name], unoptimised(integer_forms("uint8")[name]))
    if name != "dynamic":  # it makes uint8 itself
        signed = integer_forms(activations="signed")[name]
        check(signed, unoptimised(signed))


def test_an_overflow_that_cannot_be_prevented_is_refused():
    graph = onnx.load_from_string(integer_forms()["QLinearMatMul"]).graph
    graph.node[-1].output[0] = "inner"
    with pytest.raises(P2pfleetError, match="QLinearMatMul"):
        as_written(models.model(models.branch(graph.node, graph.initializer), []))


def test_the_model_of_a_released_publisher_is_computed_as_in_that_release():
    for name in ("MatMul", "partly rounded", "rounded", "rounded to int8", "rounded Conv"):
        model = forms("int8", "tensor")[name]
        now, then = Model(model.__bytes__), open_session(model, entries=RELEASED)
        assert now.needs == ()
        np.testing.assert_array_equal(now.session.run(None, {"x": X}), then.run(None, {"x": X}))


def test_only_affected_models_get_a_need_and_other_keys(tmp_path):
    every, path = forms() | integer_forms(), tmp_path / "model.onnx"
    needs = {"MatMul": ("float_products",), "partly rounded": ("unfused",), "QLinearMatMul": ()}
    for name in (*needs, "Conv", "transB", "rounded", "rounded twice", "MatMulInteger"):
        path.write_bytes(model := every[name])
        changed, released = as_written(model), sha256(b"%d " % RULES + sha256(model)).hex()
        assert (changed != model) == (ModelKey(path).digest != released) == (name in needs), name
        assert Model(changed.__bytes__).needs == needs.get(name, ())
        assert as_written(changed) == changed


@pytest.mark.parametrize("precision", ["int8", "int4"])
def test_converted_models_are_not_affected(tmp_path, precision):
    model, _ = tied(np.ones((400, 64), "f4"), layers=2)
    quantiser.write_model(model, {}, quantiser.Rounding(precision), tmp_path)
    assert b"DequantizeLinear" in (tmp_path / "model.onnx").read_bytes()
    assert not needs_changes(tmp_path / "model.onnx")


def test_a_marked_model_keeps_the_range_of_its_weights():
    model, last = forms()["MatMul"], trailer(bytes(32), 1, 2)
    assert as_written(model + last) == as_written(model) + last


@pytest.mark.parametrize("length", [0, 1, 200])
def test_a_malformed_model_is_left_to_the_sandbox(tmp_path, length):
    (path := tmp_path / "model.onnx").write_bytes(cut := forms()["MatMul"][:length])
    assert as_written(cut) == cut
    assert not needs_changes(path)


@pytest.mark.parametrize("dtype", ["int4", "int8"])
def test_weights_are_not_expanded_at_load(tmp_path, dtype):
    options, model = session_options(), as_written(forms(dtype, "blocks")["MatMul"])
    options.optimized_model_filepath = str(tmp_path / "loaded.onnx")
    open_session(model, options)
    assert (tmp_path / "loaded.onnx").stat().st_size < 1.5 * len(model)


def test_the_probe_agrees_with_an_unconverted_product():
    signed, unsigned = (integer_forms(one)["MatMulInteger"] for one in ("int8", "uint8"))
    (found,) = ort.InferenceSession(signed).run(None, {"x": X})
    assert loading.products_overflow() == (found != unoptimised(unsigned)).any()


def test_int8_stays_int8_where_it_cannot_overflow_and_results_stay_the_same(monkeypatch):
    every = forms() | integer_forms() | {"no zero": forms("int8", "tensor", False)["rounded Gemm"]}
    fixed = "rounded to int8", "MatMul", "no zero", "shared zero"
    free = "MatMulInteger", "dynamic", "QLinearConv", "rounded", "rounded twice"
    for overflows, name in product((True, False), free + fixed):
        monkeypatch.setattr(loading, "products_overflow", overflows.__bool__)
        entries = entries_of(admit(every[name], contrib_ops=None))
        assert entries == ({} if name in free and not overflows else RELEASED), name


@pytest.mark.parametrize("name", ["MatMul", "partly rounded", "shared weights"])
def test_separate_weights_are_computed_alike(tmp_path, monkeypatch, name):
    monkeypatch.setattr(reading, "MAX_FOLDED_BYTES", 0)
    model, path = (forms() | integer_forms())[name], tmp_path / "model.onnx"
    onnx.save(onnx.load_from_string(model), path, save_as_external_data=True)
    blobs = []
    graph, _, _ = store_model(path, lambda blob: blobs.append(blob) or cid_of(blob))
    (weights,) = blobs
    loaded = Model(as_written(graph).__bytes__, weights=memoryview(weights))
    check(model, loaded.session.run(None, {"x": X})[0])


@pytest.mark.long
def test_a_weight_only_minilm_agrees_with_float32_on_volunteers(tmp_path):
    from onnxruntime.capi._pybind_state import quantize_qdq_matmul_4bits

    source = onnx.load(resolve_model("hf:Xenova/all-MiniLM-L6-v2").onnx)
    whole = onnx.version_converter.convert_version(source, 21)
    matrices = {one.input[1] for one in whole.graph.node if one.op_type == "MatMul"}
    for tensor in [one for one in whole.graph.initializer if one.name in matrices]:
        name, (rows, columns), floats = tensor.name, tensor.dims, onnx.numpy_helper.to_array(tensor)
        codes, zeros = np.zeros(floats.size // 2, np.uint8), np.zeros(floats.size // 64, np.uint8)
        scales = np.zeros((rows // 32, columns), np.float32)
        quantize_qdq_matmul_4bits(codes, floats, scales, zeros, 32, columns, rows, True)
        tensor.name, tensor.data_type, tensor.raw_data = f"{name}_q", tensor.INT4, codes.tobytes()
        whole.graph.initializer.extend(models.tensors(**{f"{name}_s": scales}))
        parts = [tensor.name, f"{name}_s"]
        whole.graph.node.insert(
            0, models.node("DequantizeLinear", parts, [name], axis=0, block_size=32)
        )
    onnx.save(whole, path := tmp_path / "model.onnx")
    ids = np.random.default_rng(0).integers(1000, 30_000, (4, 24))
    feeds = {"input_ids": ids, "attention_mask": np.ones_like(ids), "token_type_ids": 0 * ids}

    with Client.local(nodes=2) as client:
        (result,) = client.publish(Job(path, [feeds])).results()

    (found,) = result.outputs.values()
    assert needs_changes(path)
    np.testing.assert_allclose(found, unoptimised(path.read_bytes(), **feeds), atol=1e-4)
