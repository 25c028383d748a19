"""A GPU's child, against onnxruntime."""

from __future__ import annotations

import json
from functools import partial

import numpy as np
import onnx
import pytest
import trio

from p2pfleet.convert import quantiser
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.wire.generation import prompt_bundle, with_draft
from p2pfleet.ports.sandbox import ExecutionFault
from p2pfleet.sandbox.gpu_children import GpuChildren
from tests.generation import seeing
from tests.generation.tiny import decoder
from tests.generation.tiny_model import END
from tests.native_gpu.environment import faulty_python, in_pytorch
from tests.native_gpu.models import (
    CONFIG,
    HALF_TOLERANCE,
    Published,
    distance,
    free_text,
    largest_error,
    masks,
    on_gpu,
    write_built,
)

KINDS = {
    "a window and a cap": ("float32", {"window": {"local_window_size": 48, "softcap": 3.0}}),
    "long texts": ("int8", {"longrope": (64, (1.0, 3.0))}),
    "states": ("int4", {"states": "builder"}),
}


@pytest.mark.parametrize("kind", KINDS)
def test_free_text_a_schema_and_choices_are_within_half_of_the_tolerances(tmp_path, kind):
    precision, how = KINDS[kind]
    assert trio.run(largest_error, write_built(tmp_path, precision, **how)) < HALF_TOLERANCE


def test_the_encoder_of_pictures_runs_on_the_device(tmp_path):
    published = Published.of(write_built(tmp_path, sees=True, vocabulary=320))
    units = [seeing.unit([seeing.pixels(1), seeing.pixels(n, 1 + n % 2 * 2)]) for n in range(3)]
    assert distance(published, units, trio.run(on_gpu, published, units)) < HALF_TOLERANCE


def test_an_unknown_token_costs_only_its_own_prompt(tmp_path):
    published, good = Published.of(write_built(tmp_path)), free_text()
    drafted = with_draft(good[0], np.int32([10**6, 1]).tobytes(), 2000)
    first, second, *rest = trio.run(on_gpu, published, [prompt_bundle([10**6]), drafted, *good])
    assert (first, second) == (None, None), "the processor decides what becomes of them"
    assert distance(published, good, rest) < HALF_TOLERANCE


@pytest.mark.parametrize("fault", ["tf32", "element"])
def test_a_checksum_fails_in_the_call_of_the_fault(tmp_path, fault):
    published = Published.of(write_built(tmp_path, "int4"))
    with pytest.raises(ExecutionFault, match="a checksum is off"):
        trio.run(on_gpu, published, free_text(), faulty_python(tmp_path, fault, after=3))
    assert len((tmp_path / "calls").read_text().splitlines()) == 4


def test_a_card_that_runs_no_kernel_is_left_out_and_hides_no_other(tmp_path):
    def find(wanted):
        return trio.run(GpuChildren(faulty_python(tmp_path, "cards"), wanted, CONFIG).find)

    assert find("cuda")[1:] == ((("cuda:1", "card 1"),), "")
    assert "cannot use cuda:0: CUDA error: no kernel image" in find("cuda:0").problem


def edited(change, folder):
    model = onnx.load(write_built(folder) / "model.onnx")
    change(next(node for node in model.graph.node if node.op_type == "Tanh"))
    return model


@pytest.mark.parametrize(
    ("model", "words"),
    [
        (lambda folder: onnx.load_from_string(decoder("optimum")), "not from the converter's"),
        (partial(edited, lambda node: setattr(node, "op_type", "Erf")), "the operator Erf"),
        (partial(edited, lambda node: setattr(node, "domain", "evil")), "evil"),
        (
            lambda folder: onnx.load(
                write_built(folder, window={"smooth_softmax": 1}) / "model.onnx"
            ),
            "another form of GroupQueryAttention",
        ),
    ],
)
def test_any_other_graph_is_refused_with_the_reason(tmp_path, model, words):
    quantiser.write_model(model(tmp_path), {}, quantiser.Rounding("float32"), tmp_path)
    with pytest.raises(ExecutionFault, match=words) as fault:
        trio.run(on_gpu, Published.of(tmp_path), free_text())
    assert fault.value.kind == "model"


def test_no_call_mixes_devices_and_each_waits_once(tmp_path):
    folder = write_built(tmp_path, "int4", sees=True, states="builder", vocabulary=320)
    published = Published.of(folder, Decoding(9, (END,)), masks())
    found = json.loads(in_pytorch("fake_cuda.py", published.save(tmp_path)))
    assert found["refuses_mixed_devices"]
    assert (found["free_gib_False"], found["free_gib_True"]) == (10, 1)
    for call in ("prompt", "step", "tree", "picture"):
        assert found[call]["downloads"] == 1
        assert 0 < found[call]["uploads"] < 25 < found[call]["operations"]
    assert [found[query]["downloads"] for query in ("greedy", "sampled", "choices")] == [1] * 3
