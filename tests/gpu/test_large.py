"""Published and large models on a browser node with the defaults of a 16 GB machine.

pytest -s -m long tests/gpu/test_large.py
"""

from __future__ import annotations

import numpy as np
import onnx
import pytest
from onnx import helper, numpy_helper

from p2pfleet.core.model.decoding import Decoding
from p2pfleet.tables.inputs import arrays_from_bundle
from tests.e2e.local import document, finished, p2pfleet
from tests.e2e.small_network import small_network
from tests.generation import tiny
from tests.generation.networks import answers, outputs, publish
from tests.gpu.support import in_background, rows_of, volunteer
from tests.sound import recordings
from tests.support.generation.gpu import DEFAULTS, one_checks_the_other, within_its_memory
from tests.weights.models import chain, chained, external

pytestmark = [pytest.mark.long, pytest.mark.e2e]


@pytest.fixture
def net(tmp_path):
    with small_network(tmp_path / "net") as network:
        yield network


def converted(name, folder, *options):
    done = p2pfleet("convert", f"hf:{name}", folder, "--yes", *options, timeout_s=3600)
    assert done.returncode == 0, done.stderr
    return folder


def test_whisper_small_gives_the_native_tokens(net, tmp_path):
    model = converted("openai/whisper-small", tmp_path / "model")
    command = "transcribe", model, recordings.read_sentences()[0], "--language", "en"
    with within_its_memory(volunteer(net, **DEFAULTS)):
        terms = "--quorum", 1, "--own-cores", 0, "--audit", 1, "--lease-s", 600
        job, done = in_background(net, tmp_path, *command, *terms)
        basis = finished(net.owner.client, job, 3600)["basis"]
    assert (basis["executed"], basis["wrong"], basis["near"]) == (1, 0, 0)
    assert list(net.records().values()) == [(1, 0)]
    assert done.result().returncode == 0
    document(*command, "--local", "--anew", "--output", tmp_path / "local.csv")
    found, local = (
        [(row["start"], row["end"], row["text"]) for row in rows_of(tmp_path / name)]
        for name in ("out.csv", "local.csv")
    )
    print(found)
    assert found == local != []


def test_smollm2_labels_rows_on_the_gpu(net, tmp_path):
    name = "HuggingFaceTB/SmolLM2-135M-Instruct"
    model = converted(name, tmp_path / "model", "--precision", "int4")
    nodes = (
        volunteer(net, gpu=True, unit_cpu_s=3600, **DEFAULTS),
        volunteer(net, "linux", unit_cpu_s=3600),
    )
    texts = ["The kettle leaks.", "Fine tea!", "It works."]
    terms = "--cpu-s", 3600, "--lease-s", 3600  # for the software adapter
    print(one_checks_the_other(net, "choices", *nodes, 7200, model=model, texts=texts, terms=terms))


def test_a_model_of_2_3_gb_runs_on_the_processor(net, tmp_path):
    model, x = chain(tmp_path, 35, 4096), np.arange(4096, dtype=np.float32)[None]
    assert (tmp_path / "side.bin").stat().st_size > 2.3e9
    np.save(tmp_path / "x.npy", x)
    with within_its_memory(volunteer(net, **DEFAULTS)):
        job = net.submit(model, [tmp_path / "x.npy"], lease_s=600)
        finished(net.owner.client, job, 900)
    assert (arrays_from_bundle(outputs(net, job, 1)[0], 2**20)["x35"] == chained(x, 35)).all()


def with_large_tables(folder, count=18, rows=10**6):
    """Add embedding tables of 128 MB to the tiny decoder. Products that large would take hours."""
    model, size = onnx.load_from_string(tiny.decoder("genai")), rows * tiny.WIDTH * 4
    graph, (first, *rest) = model.graph, model.graph.node
    embedded, first.output[0] = first.output[0], "sum0"
    graph.initializer.append(numpy_helper.from_array(np.int64(rows // tiny.VOCABULARY), "stride"))
    nodes = [first, helper.make_node("Mul", ["input_ids", "stride"], ["spread"])]
    with (folder / "side.bin").open("wb") as file:
        for n in range(count):
            file.write((np.random.default_rng(n).random(size // 4, np.float32) - 0.5).data)
            place = ("location", "side.bin"), ("offset", n * size), ("length", size)
            graph.initializer.append(external(f"table{n}", [rows, tiny.WIDTH], *place))
            nodes.append(helper.make_node("Gather", [f"table{n}", "spread"], [f"rows{n}"]))
            nodes.append(helper.make_node("Add", [f"sum{n}", f"rows{n}"], [f"sum{n + 1}"]))
    nodes[-1].output[0] = embedded
    graph.ClearField("node")
    graph.node.extend([*nodes, *rest])
    (folder / "model.onnx").write_bytes(model.SerializeToString())
    return folder / "model.onnx"


def test_a_decoder_of_2_3_gb_generates_on_the_gpu(net, tmp_path):
    model, prompt = with_large_tables(tmp_path), list(range(5, 320, 8))
    assert (tmp_path / "side.bin").stat().st_size > 2.3e9
    with within_its_memory(volunteer(net, gpu=True, **DEFAULTS)):
        job = publish(net, model, [prompt], Decoding(6), quorum=1, cpu_s=100, lease_s=600)
        finished(net.owner.client, job, 900)
    assert list(net.records().values()) == [(1, 0)]
    assert answers(net, job, 1) == [tiny.Plain(model).greedy(prompt, 6)]
