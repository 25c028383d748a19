"""Test the admission of published models: their needs, and the remedies that refusals name."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import numpy as np
import onnx
import pytest
from onnx import TensorProto

from p2pfleet import Client, Job
from p2pfleet.core.model.job import Limits
from p2pfleet.core.model.needs import ALL_CONTRIB_OPS, CONTRIB_OPS, MANY_TENSORS
from p2pfleet.models import resolve_model
from p2pfleet.sandbox import SandboxConfig, open_sandbox
from p2pfleet.sandbox.inside.model import Model
from p2pfleet.sandbox.inside.terms import MAX_REASON_CHARS
from p2pfleet.sandbox.inside.units import ModelError
from p2pfleet.sandbox.quantisation import is_quantised
from p2pfleet.tables.inputs import arrays_from_bundle, bundle_from_arrays
from tests.hostile.building import FLOAT, STRING, model, node, proto, value

from .guarded import guarded

X, Y = ["x"], ["y"]
BFLOAT16 = TensorProto.BFLOAT16


def contrib(op: str, domain: str = "com.microsoft", **attributes: int) -> bytes:
    return model(
        [node(op, X, Y, domain=domain, **attributes)],
        inputs=[value("x", FLOAT, [2, 2])],
        imports={domain: 1},
    )


def decoder(tensors: int) -> bytes:
    """Build a model with as many inputs and outputs as a decoder's cache, and their names."""
    past = [f"past_key_values.{index}.decoder.value" for index in range(tensors)]
    present = [f"present.{index}.decoder.value" for index in range(tensors)]
    shape = ["batch", 2, "tokens", 4]
    return model(
        [node("Neg", [one], [other]) for one, other in zip(past, present, strict=True)],
        inputs=[value(name, FLOAT, shape) for name in past],
        outputs=[value(name, FLOAT, shape) for name in present],
    )


def with_ir_version(version: int) -> bytes:
    newer = proto([node("Neg", X, Y)])
    newer.ir_version = version
    return bytes(newer.SerializeToString())


def test_a_model_needs_what_not_every_volunteer_accepts() -> None:
    def needs(data: bytes) -> tuple[str, ...]:
        return Model(lambda: data, contrib_ops=True).needs

    unused = dict.fromkeys(("com.microsoft", "com.microsoft.nchwc", "org.pytorch.aten"), 1)
    assert needs(model([node("Neg", X, Y)], imports=unused)) == needs(decoder(64)) == ()
    assert needs(decoder(65)) == (MANY_TENSORS,)
    assert needs(contrib("Gelu")) == (CONTRIB_OPS,)
    assert needs(contrib("Inverse")) == (ALL_CONTRIB_OPS, CONTRIB_OPS)


@guarded()
async def test_a_child_runs_a_model_with_1024_inputs_and_outputs() -> None:
    limits = Limits(memory_bytes=2**28, cpu_ms=60_000, output_bytes=2**20)
    async with open_sandbox(SandboxConfig(idle=False, nice=0)) as sandbox:
        job = await sandbox.load(decoder(1024), limits)
        feeds = {
            spec.name: np.full((1, 2, 3, 4), index, np.float32)
            for index, spec in enumerate(job.signature.inputs)
        }
        bundle = bundle_from_arrays(feeds, job.signature)
        assert await job.count(bundle) == 1024 * 24
        outputs = arrays_from_bundle((await job.execute(bundle)).outputs, 2**20)

    assert job.signature.needs == (MANY_TENSORS,)
    assert [array.max() for array in outputs.values()] == [-index for index in range(1024)]


REFUSED = {
    "text": (model([node("Identity", X, Y)], inputs=[value("x", STRING)]), "Tokenise"),
    "random": (model([node("RandomNormalLike", X, Y, name="n" * 99)]), "an input of the model"),
    "bfloat16 input": (model([node("Neg", X, Y)], inputs=[value("x", BFLOAT16)]), "model.float()"),
    "bfloat16 inside": (
        model([node("Cast", X, ["a"], to=BFLOAT16), node("Conv", ["a", "a"], ["b"]),
               node("Cast", ["b"], Y, to=FLOAT)], inputs=[value("x", FLOAT, [1, 1, 2, 2])]),
        "model.float()",
    ),
    "IR version": (with_ir_version(99), "Set model.ir_version = "),
    "opset": (model([node("Neg", X, Y)], opset=99), "Export it again with opset "),
    "unknown operator": (model([node("Novel", X, Y)]), "standard ONNX operators"),
    "unlisted operator": (contrib("Inverse"), "contrib_ops = true"),
    "one processor's layout": (contrib("Conv", "com.microsoft.nchwc"), "ORT_ENABLE_EXTENDED"),
    "too many inputs": (decoder(1025), "at most 1024 are allowed. Export"),
}  # fmt: skip


@pytest.mark.parametrize("name", REFUSED)
def test_a_refusal_is_whole_and_has_a_remedy(name: str) -> None:
    data, remedy = REFUSED[name]
    with pytest.raises(ModelError) as caught:
        Model(lambda: data)

    assert remedy in caught.value.reason
    assert len(caught.value.reason) <= MAX_REASON_CHARS


def test_an_owners_refusal_of_contrib_operators_names_the_setting() -> None:
    with pytest.raises(ModelError, match="contrib_ops = false"):
        Model(lambda: contrib("Gelu"), contrib_ops=False)


def test_four_bit_weights_count_as_quantised_only_if_activations_are_rounded_too() -> None:
    assert not is_quantised(contrib("MatMulNBits"))
    assert is_quantised(contrib("MatMulNBits", accuracy_level=4))


def _optimised(source: Path, target: Path) -> None:
    import onnxruntime as ort

    options = ort.SessionOptions()
    options.graph_optimization_level = ort.GraphOptimizationLevel.ORT_ENABLE_EXTENDED
    options.optimized_model_filepath = str(target)
    options.add_session_config_entry(
        "session.optimized_model_external_initializers_file_name", f"{target.name}.data"
    )
    ort.InferenceSession(str(source), options, providers=["CPUExecutionProvider"])


def _four_bit(source: Path, target: Path) -> None:
    """Replace each product with a constant by MatMulNBits, packed by onnxruntime's quantiser."""
    from onnxruntime.capi._pybind_state import quantize_matmul_4bits

    whole = onnx.load(source)
    constants = {tensor.name: tensor for tensor in whole.graph.initializer}
    for product in whole.graph.node:
        if product.op_type != "MatMul" or product.input[1] not in constants:
            continue
        tensor = constants[product.input[1]]
        weights = onnx.numpy_helper.to_array(tensor)
        rows, columns = weights.shape
        packed = np.zeros((columns, rows // 32, 16), np.uint8)
        scales = np.zeros((columns, rows // 32), np.float32)
        zeros = np.zeros((columns, rows // 64), np.uint8)
        quantize_matmul_4bits(packed, weights, scales, zeros, 32, columns, rows, True)
        tensor.CopyFrom(onnx.numpy_helper.from_array(packed, tensor.name))
        whole.graph.initializer.append(onnx.numpy_helper.from_array(scales, f"{tensor.name}_s"))
        inputs = [*product.input, f"{tensor.name}_s"]
        product.CopyFrom(
            node("MatMulNBits", inputs, product.output, domain="com.microsoft",
                 K=rows, N=columns, bits=4, block_size=32)
        )  # fmt: skip
    whole.opset_import.add(domain="com.microsoft", version=1)
    onnx.save(whole, target)


@pytest.mark.long
@pytest.mark.parametrize("operator", ["BiasGelu", "MatMulNBits"])
def test_an_optimised_and_a_four_bit_minilm_complete_on_default_volunteers(
    tmp_path: Path, operator: str
) -> None:
    import onnxruntime as ort

    source, path = resolve_model("hf:Xenova/all-MiniLM-L6-v2"), tmp_path / "model.onnx"
    (_four_bit if operator == "MatMulNBits" else _optimised)(source.onnx, path)
    nodes = onnx.load(path, load_external_data=False).graph.node
    used = Counter(one.op_type for one in nodes if one.domain == "com.microsoft")
    ids = np.random.default_rng(0).integers(1000, 30_000, (4, 24))
    mask = (np.arange(24) < np.array([[24], [17], [9], [3]])).astype(np.int64)
    feeds = {"input_ids": ids * mask, "attention_mask": mask, "token_type_ids": 0 * mask}
    (expected,) = ort.InferenceSession(str(path)).run(None, feeds)

    with Client.local(nodes=2) as client:
        (result,) = client.publish(Job(path, [feeds])).results()

    (found,) = result.outputs.values()
    print(dict(used), "largest difference:", np.abs(found - expected).max())
    assert used[operator] >= 6
    assert np.allclose(found, expected, atol=1e-4)
