"""Tiny models for sound with random weights, and made-up recordings."""

from __future__ import annotations

import tempfile
from pathlib import Path

import numpy as np
import soundfile
from onnx import TensorProto, helper, numpy_helper, save
from tokenizers import Tokenizer, models

from p2pfleet.convert.loading import UNLIMITED, LoadedModel
from p2pfleet.convert.whisper_graph import write_whisper
from p2pfleet.tables.inputs import arrays_from_bundle
from p2pfleet.tables.inputs.bundle_file import read_bundles
from p2pfleet.tables.inputs.row_index import read_row_index
from p2pfleet.tables.outputs.joined import joined_table, write_joined
from p2pfleet.tables.outputs.result_rows import JobInputs
from p2pfleet.tasks.task import prepare_task, task_results
from tests.tasks.tiny import write

RATE, MELS, WIDTH, WORDS = 16_000, 8, 16, 40
END, START, ENGLISH, FRENCH, TRANSLATE, TRANSCRIBE, NO_SPEECH, NO_STAMPS, STAMP = range(40, 49)
SETTINGS = {
    "end": END, "first_stamp": STAMP, "languages": {"en": ENGLISH, "fr": FRENCH}, "language": None,
    "codes": {"french": "fr"}, "tasks": {"translate": TRANSLATE, "transcribe": TRANSCRIBE},
    "distilled": False, "weights": 10**5, "format": 2, "start": START, "previous": TRANSLATE,
    "positions": 16,
    "filters": (np.arange(201)[:, None] // 6 == np.arange(MELS)).astype(float).tolist(),
}  # fmt: skip
TOKENIZER = Tokenizer(models.WordLevel({f"w{at}": at for at in range(WORDS)}, "w0"))
node = helper.make_node


def info(name, shape):
    return helper.make_tensor_value_info(name, TensorProto.FLOAT, shape)


def save_graph(path, nodes, inputs, outputs, opset=17, **constants):
    tensors = [numpy_helper.from_array(np.asarray(one), name) for name, one in constants.items()]
    graph = helper.make_graph(nodes, "tiny", inputs, outputs, tensors)
    path.parent.mkdir(parents=True, exist_ok=True)
    save(
        helper.make_model(graph, opset_imports=[helper.make_opsetid("", opset)], ir_version=8), path
    )
    return path


def whisper(folder: Path, twins: float | None = None, english: bool = False) -> Path:
    """Write a converted Whisper, whose detector takes any loud frame for speech.

    With ``twins``, each word has a twin whose logit differs by about so much.
    """
    random, weights = np.random.default_rng(1), {}

    def add(name, *shape, bias=True):
        weights[f"model.{name}.weight"] = random.normal(0, 1.5 / np.prod(shape[1:]) ** 0.5, shape)
        if bias:
            weights[f"model.{name}.bias"] = random.normal(0, 0.1, shape[0])

    add("encoder.conv1", WIDTH, MELS, 3), add("encoder.conv2", WIDTH, WIDTH, 3)
    add("encoder.embed_positions", 1500, WIDTH), add("decoder.embed_positions", 16, WIDTH)
    add("decoder.embed_tokens", STAMP + 1501, WIDTH)
    for side, kinds in (("encoder", ["self_attn"]), ("decoder", ["self_attn", "encoder_attn"])):
        layer = f"{side}.layers.0"
        add(f"{side}.layer_norm", WIDTH), add(f"{layer}.final_layer_norm", WIDTH)
        add(f"{layer}.fc1", WIDTH, WIDTH), add(f"{layer}.fc2", WIDTH, WIDTH)
        for kind in kinds:
            add(f"{layer}.{kind}_layer_norm", WIDTH)
            for part in ("q", "k", "v", "out"):
                add(f"{layer}.{kind}.{part}_proj", WIDTH, WIDTH, bias=part != "k")
    head = weights["proj_out.weight"] = random.normal(0, 0.1, (STAMP + 1501, WIDTH))
    head[:WORDS] *= 12
    # The last position outweighs all else and points at the end token, so that every pass ends.
    last = weights["model.decoder.embed_positions.weight"][14] = np.resize([1e3, -1e3], WIDTH)
    head[END] = last / 1e3 * np.sign(weights["model.decoder.layer_norm.weight"])
    if twins is not None:
        head[1:WORDS:2] = head[:WORDS:2] + random.normal(0, twins, (WORDS // 2, WIDTH))
    config = {"d_model": WIDTH, "max_target_positions": 16, "num_mel_bins": MELS}
    for side in ("encoder", "decoder"):
        config |= {f"{side}_layers": 1, f"{side}_attention_heads": 2}
    settings = SETTINGS | ({"languages": {}, "tasks": None} if english else {})
    rules = {
        "eos_token_id": END, "decoder_start_token_id": START, "no_timestamps_token_id": NO_STAMPS,
        "lang_to_id": settings["languages"], "suppress_tokens": range(START, NO_STAMPS),
        "max_initial_timestamp_index": 50,
    }  # fmt: skip
    nodes = [
        node("ReduceMax", ["input"], ["peak"], axes=[1], keepdims=0),
        node("Greater", ["peak", "quiet"], ["loud"]), node("Cast", ["loud"], ["speech"], to=1),
        node("Identity", ["h"], ["hn"]), node("Identity", ["c"], ["cn"]),
    ]  # fmt: skip
    h, c, hn, cn = (info(name, [1, 1, 128]) for name in ("h", "c", "hn", "cn"))
    inputs, outputs = [info("input", ["n", 576]), h, c], [info("speech", ["n"]), hn, cn]
    save_graph(folder / "vad.onnx", nodes, inputs, outputs, quiet=np.float32(0.01))
    write_whisper(folder / "model.onnx", weights, config, rules)
    TOKENIZER.save(str(folder / "tokenizer.json"))
    return write(folder, {"whisper.json": settings})


def bursts(seconds: float, seed: int = 0) -> np.ndarray:
    """Return noise in bursts of one to four seconds, with pauses of up to one."""
    random, parts = np.random.default_rng(seed), []
    while sum(map(len, parts)) < seconds * RATE:
        count, loudness = random.integers(RATE, 4 * RATE), random.uniform(0.03, 0.2)
        parts += random.normal(0, loudness, count), np.zeros(random.integers(RATE // 4, RATE))
    return np.concatenate(parts)[: round(seconds * RATE)].astype(np.float32)


def wav(path: Path, samples, rate: int = RATE, subtype: str = "PCM_16") -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    soundfile.write(path, samples, rate, subtype)
    return path


def birds(path: Path, shape=("batch", 3000), opset: int = 17) -> Path:
    """Write a model like BirdNET: 3,000 samples give an embedding, and logits of five classes."""
    random = np.random.default_rng(2)
    nodes = [
        node("Reshape", ["audio", "rows"], ["flat"]), node("MatMul", ["flat", "a"], ["sums"]),
        node("Tanh", ["sums"], ["embeddings"]),
        node("MatMul", ["embeddings", "b"], ["predictions"]),
    ]  # fmt: skip
    outputs = [info("embeddings", ["batch", 6]), info("predictions", ["batch", 5])]
    a, b = (random.normal(0, 0.5, size).astype(np.float32) for size in ((3000, 6), (6, 5)))
    return save_graph(
        path, nodes, [info("audio", shape)], outputs, opset, rows=[-1, 3000], a=a, b=b
    )


def computed(task, model, source, to: Path | None = None, skip=()):
    """Compute a task's job in this process, without the units ``skip``; return or save its rows."""
    with tempfile.TemporaryDirectory() as name:
        files = prepare_task(task, model, source, Path(name))
        loaded = LoadedModel(files.model)
        units = (arrays_from_bundle(one, UNLIMITED) for _, one in read_bundles(files.inputs))
        outputs = [(at, loaded.run(one)) for at, one in enumerate(units) if at not in skip]
        job = JobInputs(
            files.units,
            row_index=files.rows,
            task=task_results(next(read_row_index(files.rows)).task),
        )
        if to is not None:
            return write_joined(to, to.suffix[1:], outputs, False, job)
        return joined_table(Path(name), outputs, job).to_pylist()
