"""Weights in int8 and int4, on decoders in ONNX format. ``test_families`` has safetensors."""

from __future__ import annotations

import json
import re
import shutil
import sys
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import onnx
import onnxruntime as ort
import pytest
from click.testing import CliRunner
from onnx import TensorProto, helper, numpy_helper

from p2pfleet import Client, JobWarning, P2pfleetError
from p2pfleet.cli.main import cli
from p2pfleet.convert import (
    Converter,
    checked_export,
    conversion,
    environment,
    find_model,
    proof,
    quantiser,
)
from p2pfleet.convert.loss import PASSAGE, measure_loss
from p2pfleet.convert.precision import converted_bytes
from p2pfleet.sandbox.inside.admission.onnx_graph import MAX_NODES
from p2pfleet.sandbox.inside.generation.names import LOGITS_FROM
from p2pfleet.sandbox.inside.generation.sampling import sketch
from p2pfleet.sandbox.inside.model import session_options
from p2pfleet.sandbox.inside.work import count
from p2pfleet.sandbox.quantisation import is_quantised
from p2pfleet.tasks.generate import Generate
from tests.e2e.local import p2pfleet
from tests.generation.tiny import LAYOUTS, Plain, decoder, prepared
from tests.generation.tiny_model import chat, tokenizer, write_model
from tests.support.models.checkpoints import tied
from tests.tasks.tiny import text_model, write

ROUNDED = ("int8", "int4")


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("P2PFLEET_DATA_DIR", str(tmp_path / "data"))
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def model(tmp_path):
    return write_model(tmp_path / "tiny")


def rounded(model, precision, converter=None):
    return find_model(model, Generate(), converter or Converter(), precision).onnx


def with_rounded_floats(data, precision):
    """Return the tiny decoder in float32, with the values that ``precision`` can hold."""
    model, values = onnx.load_from_string(data), quantiser.Rounding(precision).values
    tensors = {one.name: one for one in model.graph.initializer}
    last = [node for node in model.graph.node if node.op_type == "MatMul"][-1]
    for node in model.graph.node:
        is_table = node.input[1:] == ["input_ids"] and node.op_type == "Gather"
        if is_table or (node.op_type == "MatMul" and node.input[1] in tensors):
            tensor = tensors[node.input[not is_table]]
            old = numpy_helper.to_array(tensor)
            head = quantiser.Rounding("int8").values if node == last else values
            new = values(old) if is_table else head(old.T).T
            tensor.CopyFrom(numpy_helper.from_array(new, tensor.name))
    return model.SerializeToString()


@pytest.mark.parametrize(("precision", "most"), [("int8", 0.009), ("int4", 0.08)])
def test_rounding_errs_little_and_treats_each_row_by_itself(precision, most):
    rows = np.random.default_rng(0).normal(size=(100, 96)).astype("f4")
    rows[0], rows[1], rows[2] = 0, abs(rows[1]), rows[2] * 1e-6
    values = quantiser.Rounding(precision).values(rows)
    assert np.linalg.norm(values - rows) < most * np.linalg.norm(rows)
    assert (np.linalg.norm(values - rows, axis=1) <= 2 * most * np.linalg.norm(rows, axis=1)).all()
    np.testing.assert_array_equal(quantiser.Rounding(precision).values(rows[7:50]), values[7:50])


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("precision", ROUNDED)
def test_a_decoder_computes_in_float32_on_the_rounded_weights(model, layout, precision):
    (model / "model.onnx").write_bytes(original := decoder(layout))
    path, tokens = rounded(model, precision), tokenizer().encode(PASSAGE).ids[:256]
    logits, _ = Plain(path).step(tokens)
    expected, _ = Plain(with_rounded_floats(original, precision)).step(tokens)
    np.testing.assert_allclose(logits, expected, atol=2e-4)

    loss = json.loads(path.with_name("conversion.json").read_bytes())["loss"]
    assert loss == pytest.approx(measure_loss(Plain(original).step(tokens)[0], expected), 0.02)
    assert 0 < loss["kl_divergence"] < (0.01 if precision == "int8" else 1)
    published = prepared(onnx.load(path).SerializeToString())
    assert not is_quantised(published)
    assert LOGITS_FROM.encode() in published


def test_the_loss_is_the_share_of_equal_tokens_and_the_divergence_from_the_original():
    loss = measure_loss(np.log([[0.9, 0.1], [0.7, 0.3]]) + 5, np.log([[0.4, 0.6], [0.7, 0.3]]))
    assert loss == pytest.approx(
        {"tokens": 2, "same_next_token": 0.5, "kl_divergence": 0.27533}, 1e-4
    )


@pytest.mark.parametrize("precision", ROUNDED)
def test_a_tied_model_with_an_odd_number_of_blocks_has_the_estimated_size(tmp_path, precision):
    model, arrays = tied(np.random.default_rng(0).normal(size=(5000, 288)).astype("f4"), layers=1)
    values = (rounding := quantiser.Rounding(precision)).values
    quantiser.write_model(model, {}, rounding, tmp_path)
    session = ort.InferenceSession(tmp_path / "model.onnx", session_options())
    ids = np.array([0, 1, 2, 4999])
    head = quantiser.Rounding("int8").values(arrays["table"])
    expected = (head[ids] @ values(arrays["w0"]).T + arrays["bias"]) @ head.T
    np.testing.assert_allclose(session.run(None, {"input_ids": ids})[0], expected, atol=1e-3)
    config = {"vocab_size": 5000, "hidden_size": 288, "torch_dtype": "bfloat16"}
    estimate = converted_bytes(config, 2 * sum(one.size for one in arrays.values()), precision)
    assert (tmp_path / quantiser.DATA_FILE).stat().st_size == pytest.approx(estimate, 0.02)


@pytest.mark.parametrize("precision", ROUNDED)
@pytest.mark.parametrize("head", ["shared", "copy", "other", 9, 12])
def test_every_token_finds_its_embedding_which_is_stored_once_if_tied(
    tmp_path, monkeypatch, precision, head
):
    monkeypatch.setattr(quantiser, "TILE_WEIGHTS", 48 * 64)
    random = np.random.default_rng(0)
    model, _ = tied(table := random.normal(size=(500, 64)).astype("f4"))
    model.graph.output.append(helper.make_tensor_value_info("x0", TensorProto.FLOAT, ["n", 64]))
    if isinstance(head, int):
        model.opset_import[0].version = head
    elif head != "shared":
        copy = table.T.copy()
        copy[-1, -1] += head == "other"
        del model.graph.node[1]
        model.graph.initializer.append(numpy_helper.from_array(copy, "head"))
    quantiser.write_model(model, {}, quantiser.Rounding(precision), tmp_path)
    once = head in ("shared", "copy")
    assert ((tmp_path / quantiser.DATA_FILE).stat().st_size < 1.1 * table.size) == once
    expected = quantiser.Rounding("int8" if once else precision).values(table)
    session = ort.InferenceSession(tmp_path / "model.onnx", session_options())
    for ids in ([7, 7, 7], [499, 0, 499], [48, 47, 96], [499], random.permutation(500)):
        found = session.run(["x0"], {"input_ids": np.int64(ids)})[0]
        np.testing.assert_array_equal(found, expected[ids])


def test_a_tied_model_earns_the_credit_of_its_original(tmp_path):
    model, _ = tied(np.ones((4000, 640), "f4"), layers=3)
    expected = count(model.SerializeToString(), shapes := {"input_ids": (100,)})
    quantiser.write_model(model, {}, quantiser.Rounding("int4"), tmp_path)
    written = onnx.load(tmp_path / "model.onnx").SerializeToString()
    assert count(written, shapes) == pytest.approx(expected, 0.02)


def test_calibration_spares_the_weights_of_large_inputs_however_rows_are_stacked():
    random, rounding = np.random.default_rng(0), quantiser.Rounding("int4")
    rows, others = random.normal(size=(2, 100, 96)).astype("f4")
    seen, unseen = random.normal(size=(2, 200, 96)) * np.where(np.arange(96) % 32, 1, 30)
    rounding.calibrate(rows, seen)
    rounding.calibrate(others, seen * 0)
    values, plain = rounding.values(rows), quantiser.Rounding("int4").values
    errors = [np.linalg.norm((one - rows) @ unseen.T) for one in (values, plain(rows))]
    assert errors[0] < 0.5 * errors[1]
    stacked = rounding.values(np.concatenate([others[:5], rows[7:]]))
    np.testing.assert_array_equal(stacked[5:], values[7:])
    np.testing.assert_allclose(stacked[:5], plain(others[:5]), 1e-5)


def test_the_loss_is_not_measured_on_the_calibration_text():
    text = Path(quantiser.__file__).with_name("calibration.txt").read_text("utf-8")
    assert not any(PASSAGE[at : at + 25] in text for at in range(len(PASSAGE) - 25))


def test_onnxruntime_holds_one_int8_tile_in_float32_at_a_time(tmp_path):
    model, _ = tied(np.ones((700, 1024), "f4"), layers=3)
    quantiser.write_model(model, {}, quantiser.Rounding("int8"), tmp_path)
    options = session_options()
    options.enable_profiling, options.profile_file_prefix = True, str(tmp_path / "profile")
    session = ort.InferenceSession(tmp_path / "model.onnx", options)
    session.run(None, {"input_ids": np.array([1])})
    events = json.loads(Path(session.end_profiling()).read_bytes())
    ran = [one["args"] for one in events if one["cat"] == "Node"]
    casts = [at for at, one in enumerate(ran) if one["op_name"] == "DequantizeLinear"]
    # The first three expand embeddings. A fused product would round its activations.
    assert [ran[at + 1]["op_name"] for at in casts[3:]] == ["MatMul"] * (3 + 3 * 6)
    assert max(int(ran[at]["output_size"]) for at in casts) <= 2**20


def test_tiles_grow_so_that_a_large_model_stays_within_the_limit_of_nodes(tmp_path, monkeypatch):
    """The model and the limit are scaled down by 100."""
    monkeypatch.setattr(quantiser, "TILE_WEIGHTS", 1)
    monkeypatch.setattr(quantiser, "MODEL_TILES", quantiser.MODEL_TILES // 100)
    model, _ = tied(np.ones((700, 1024), "f4"), layers=8)
    quantiser.write_model(model, {}, quantiser.Rounding("int8"), tmp_path)
    assert MAX_NODES / 200 < len(model.graph.node) < MAX_NODES / 100


@pytest.mark.parametrize("precision", ROUNDED)
@pytest.mark.parametrize("is_tied", [True, False])
def test_the_graph_avoids_what_webgpu_cannot_run(tmp_path, monkeypatch, precision, is_tied):
    monkeypatch.setattr(quantiser, "TILE_WEIGHTS", 48 * 96)
    if not is_tied:
        monkeypatch.setattr(quantiser, "is_tied", lambda *_: False)
    model, _ = tied(np.ones((200, 96), "f4"), layers=1)
    quantiser.write_model(model, {}, quantiser.Rounding(precision), tmp_path)
    nodes, tensors = model.graph.node, {one.name: one for one in model.graph.initializer}
    large = {name for name, one in tensors.items() if np.prod(one.dims) > 1000}
    assert {tensors[name].data_type for name in large} == {TensorProto.UINT8}
    readers = {node.op_type for node in nodes if large & {*node.input}}
    assert readers <= {"DequantizeLinear", "Gather", "GatherBlockQuantized", "MatMulNBits"}
    for node in nodes:
        if node.op_type == "GatherBlockQuantized":
            assert [tensors[name].dims[1] for name in node.input[2:]] == [4, 2]
        if node.op_type == "DequantizeLinear":
            assert node.input[1] not in tensors, "a constant scale lets activations be rounded"
        model.graph.output.add(name=node.output[-1])
    (tmp_path / "model.onnx").write_bytes(model.SerializeToString())
    session = ort.InferenceSession(tmp_path / "model.onnx", session_options())
    assert all(value.size for value in session.run(None, {"input_ids": [7]}))


def test_each_precision_is_cached_by_itself_and_its_loss_is_reported_at_every_use(model):
    steps, notes, fields = [], [], {}
    converter = Converter(status=steps.append, note=notes.append, record=fields.__setitem__)
    first = rounded(model, "int4", converter)
    steps.clear()
    assert rounded(model, "int4", converter) == first
    assert not [step for step in steps if "writing" in step]
    assert [rounded(first.parent, one, converter) for one in (None, "int4")] == [first, first]
    assert len([note for note in notes if "are int4" in note and "KL" in note]) == 4
    assert (fields["precision"], fields["loss"]["tokens"]) == ("int4", 256)
    assert rounded(model, "float32") == model / "model.onnx"
    assert rounded(model, "int8") != first
    (model / "model.onnx").write_bytes(decoder(seed=1))
    assert rounded(model, "int4") != first


def cached(model, precision, divergence, without=""):
    """Convert ``model``, and change the record of that."""
    path = rounded(model, precision).with_name(conversion.RECORD)
    record = json.loads(path.read_bytes())
    record["loss"]["kl_divergence"] = divergence
    record.pop(without, None)
    path.write_text(json.dumps(record))
    return path.parent


@pytest.mark.parametrize(
    ("precision", "divergence", "advice"),
    [("int4", 0.06, ["int8"]), ("int8", 0.06, ["float32"]), ("int4", 0.04, [])],
)
def test_a_large_loss_is_a_warning_that_names_a_precision(model, precision, divergence, advice):
    cached(model, precision, divergence)
    done = CliRunner().invoke(cli, ["convert", str(model), "out", "--precision", precision])
    assert done.exit_code == 0
    assert re.findall(r"warning: .*--precision\s(\w+)", done.stderr, re.S) == advice


@pytest.mark.e2e
def test_python_warns_of_a_large_loss(model):
    cached(model, "int4", 0.2)
    with Client.local(2) as client, pytest.warns(JobWarning, match="precision=.int8"):
        client.generate(model, ["Hello"], precision="int4", max_tokens=1)


def test_weights_that_were_rounded_by_an_earlier_method_are_not_taken_from_the_cache(model):
    folder = cached(model, "int4", 0.01)
    assert conversion._is_whole(folder)
    shutil.rmtree(folder)
    assert not conversion._is_whole(cached(model, "int4", 0.01, without="rounding"))


def test_what_cannot_be_rounded_is_refused(model, tmp_path):
    encoder = text_model(tmp_path / "encoder")
    for source, precision, words in (
        (model, "int2", "cannot be 'int2'"),
        (encoder, "int8", "not a language model"),
        (rounded(model, "int4").parent, "int8", "already quantised"),
        (rounded(model, "int8").parent, "int4", "already quantised"),
        (rounded(model, "int8").parent, "float32", "already quantised"),
    ):
        with pytest.raises(P2pfleetError, match=words):
            rounded(source, precision)
    write(encoder, {"model.safetensors": 0, "config.json": {"model_type": "bert"}})
    done = CliRunner().invoke(cli, ["convert", str(encoder), "out", "--precision", "int4"])
    assert (done.exit_code, "is for language models" in done.stderr) == (2, True)


STAND_IN = """
import json, shutil, sys
from pathlib import Path
here, (kind, source, target, probes) = Path(__file__).parent, map(Path, sys.argv[1:])
settings = json.loads(probes.read_bytes())
built, has_weights = settings["builder"], (source / "model.safetensors").exists()
with (here / "runs").open("a") as runs:
    print("trial" if settings["trial"] else "real", built, has_weights, file=runs)
if not settings["trial"] and (here / "unbuildable").exists():
    probes.with_name("traced").touch()
shutil.copy(here / ("builder.onnx" if built else "torch.onnx"), target / "model.onnx")
check = json.loads((here / "check.json").read_bytes())
probes.with_name("checks.json").write_text(json.dumps([check]))
"""


@pytest.fixture
def original(model, tmp_path, monkeypatch):
    """The model with safetensors weights. A script stands in for the exporter."""
    (model / "model.onnx").rename(tmp_path / "torch.onnx")
    prompt, forced = chat("user Hello"), [5, 6, 7]
    logits = Plain(tmp_path / "torch.onnx").step(prompt + forced)[0][-4:]
    sketches = [sketch(row, row.argmax()).tolist() for row in logits]
    answer = {"prompt": prompt, "forced": forced, "best": logits.argmax(1).tolist()}
    check = {"task": "generate", "probes": "prompts", "end_tokens": []}
    write(tmp_path, {"check.json": check | {"answers": [answer | {"sketch": sketches}]}})
    (tmp_path / "exporter.py").write_text(STAND_IN)
    monkeypatch.setattr(checked_export, "DECODER_EXPORTER", tmp_path / "exporter.py")
    monkeypatch.setattr(Converter, "python", lambda *_: Path(sys.executable))
    monkeypatch.setattr(environment, "POLL_S", 0.01)
    monkeypatch.setattr(proof, "PROMPTS", {"a greeting": "Hello"})
    config = {"architectures": ["LlamaForCausalLM"], "model_type": "llama"}
    return write(model, {"model.safetensors": 0, "config.json": config})


def test_a_slightly_wrong_graph_of_the_builder_is_replaced_or_refused(original, tmp_path):
    right = (tmp_path / "torch.onnx").read_bytes()
    (tmp_path / "builder.onnx").write_bytes(wrong := with_rounded_floats(right, "int8"))
    assert rounded(original, None).read_bytes() == right
    runs = (tmp_path / "runs").read_text().splitlines()
    assert runs == ["trial True False", "trial False False", "real False True"], "converted once"
    shutil.rmtree(tmp_path / "cache")
    (tmp_path / "torch.onnx").write_bytes(wrong)
    with pytest.raises(P2pfleetError, match="for a greeting, the logits differ"):
        rounded(original, None)


def test_the_small_copy_is_checked_with_the_exporter_that_the_model_got(original, tmp_path):
    shutil.copy(tmp_path / "torch.onnx", tmp_path / "builder.onnx")
    (tmp_path / "unbuildable").touch()
    rounded(original, None)
    assert (tmp_path / "runs").read_text().splitlines()[-1] == "trial False True"


def test_an_export_whose_weights_stay_in_float32_is_refused(original, tmp_path):
    shutil.copy(tmp_path / "torch.onnx", tmp_path / "builder.onnx")
    with pytest.raises(P2pfleetError, match="100% of its weights stay in float32"):
        rounded(original, "int4")


@pytest.mark.parametrize("precision", ROUNDED)
@pytest.mark.parametrize("form", ["experts", "constant", "positions"])
def test_an_onnx_file_whose_weights_would_stay_in_float32_is_refused(model, precision, form):
    changed = onnx.load(model / "model.onnx")
    graph, node = changed.graph, helper.make_node
    head = [one for one in graph.node if one.op_type == "MatMul"][-1]
    (tensor,) = (one for one in graph.initializer if one.name == head.input[1])
    values = numpy_helper.to_array(tensor)
    if form == "constant":
        graph.node.insert(0, node("Constant", [], ["chosen"], value=tensor))
    else:
        arrays = {"stack": np.stack([values] * 4), "expert": np.array(1)}
        graph.initializer.extend(numpy_helper.from_array(one, name) for name, one in arrays.items())
        graph.node.insert(0, node("Gather", [*arrays], ["chosen"]))
    if form != "positions":  # which no product reads
        head.input[1] = "chosen"
    onnx.save(changed, model / "model.onnx")
    if form == "positions":
        assert rounded(model, precision).exists()
        return
    with pytest.raises(P2pfleetError, match=r"stay in float32, such as '(stack|chosen)'"):
        rounded(model, precision)


def test_a_full_disk_is_noticed_before_converting(original, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=1))
    with pytest.raises(P2pfleetError, match="GB are free"):
        rounded(original, None)


@pytest.mark.e2e
@pytest.mark.parametrize("precision", ROUNDED)
def test_generate_answers_with_drafts_and_reports_the_loss(model, precision):
    Path("in.txt").write_text("Hello\n")
    cached(model, precision, 0.2 if precision == "int4" else 0.004)
    options = ("--precision", precision, "--max-tokens", "8", "--local", "--json", "--verbose")
    done = p2pfleet("generate", "tiny", "in.txt", *options)
    assert done.returncode == 0, done.stderr
    assert f"the weights are {precision}" in done.stderr
    assert f"precision: {precision}" in done.stderr
    assert "generates the answer again" not in done.stderr
    assert json.loads(done.stdout)["precision"] == precision
    advised = any("--precision" in one for one in json.loads(done.stdout)["warnings"])
    assert advised == ("warning: Rounding" in done.stderr) == (precision == "int4")
    same = Plain(with_rounded_floats((model / "model.onnx").read_bytes(), precision))
    answer = tokenizer().decode(same.greedy(chat("user Hello"), 8))
    assert json.loads(Path("in-answers.jsonl").read_bytes())["answer"] == answer


@pytest.mark.parametrize(("precision", "most"), [("int4", 3200), ("int8", 1536)])
def test_products_are_cut_into_widths_that_suit_the_caches(precision, most):
    for width in range(32, 30_000, 32):
        sizes = [one.stop - one.start for one in quantiser.spans(width, precision)]
        assert sum(sizes) == width
        assert all(size % 512 and size <= most for size in sizes)


@pytest.mark.parametrize("precision", ROUNDED)
@pytest.mark.parametrize("width", [512, 672])
def test_a_cut_product_has_the_same_values_and_credit(tmp_path, monkeypatch, precision, width):
    monkeypatch.setitem(quantiser._SPAN_MAX, precision, 256)
    model, arrays = tied(np.random.default_rng(0).normal(size=(900, width)).astype("f4"), layers=1)
    work = count(model.SerializeToString(), shapes := {"input_ids": (900,)})
    quantiser.write_model(model, {}, rounding := quantiser.Rounding(precision), tmp_path)
    # WebGPU has no Sum. The last Add is that of the bias.
    assert sum(node.op_type == "Add" for node in model.graph.node) == {512: 2, 672: 3}[width]
    written = onnx.load(tmp_path / "model.onnx").SerializeToString()
    (found,) = ort.InferenceSession(written, session_options()).run(None, {"input_ids": [3, 1]})
    head = quantiser.Rounding("int8").values(arrays["table"])
    expected = (head[[3, 1]] @ rounding.values(arrays["w0"]).T + arrays["bias"]) @ head.T
    np.testing.assert_allclose(found, expected, atol=1e-3)
    assert count(written, shapes) == pytest.approx(work, 0.02)
