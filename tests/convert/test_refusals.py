"""A refusal is true, names a model that works, and comes before any weights are fetched."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from p2pfleet import P2pfleetError
from p2pfleet.convert import Converter, find_model
from p2pfleet.convert.architectures import KINDS, check_not_quantised
from p2pfleet.models.layout import Unsupported
from p2pfleet.tasks.task import task_class
from tests.support.models.checkpoints import (
    LLAMA,
    MODULES,
    ONNX,
    PICTURES,
    SOUND,
    TEXT,
    WEIGHTS,
    adapter,
    config,
    model,
    publish,
    quantised,
)
from tests.support.models.hub import hub  # noqa: F401


def module(name):
    last = {"path": f"2_{name}", "type": f"sentence_transformers.models.{name}"}
    return model() | {"modules.json": [*MODULES, last]}


def extractor(name):
    return {"preprocessor_config.json": {"sampling_rate": 16_000, "feature_extractor_type": name}}


PARAKEET = model("ParakeetForCTC", "parakeet_ctc") | extractor("ParakeetFeatureExtractor")
ASR = model("Qwen3ASRForConditionalGeneration", "qwen3_asr", text_config={}) | SOUND
WHISPER = config("WhisperForConditionalGeneration", "whisper") | TEXT | SOUND
ONLY_WHISPER = "is a speech recogniser.* transcribe supports only Whisper"


@pytest.mark.parametrize(
    ("task", "files", "words", "false"),
    [
        ("generate", {"m-Q4_K_M.gguf": 0}, "GGUF.* base model", "pickle"),
        ("transcribe", {"ggml-base.bin": 0}, "whisper.cpp", "pickle"),
        ("transcribe", {"model.bin": 0}, "another library", "pickle"),
        ("transcribe", {"parakeet.nemo": 0}, "NeMo", "no ONNX"),
        ("generate", {"consolidated.safetensors": 0, "training_args.bin": 0}, "name", "pickle"),
        ("generate", LLAMA | {"pytorch_model.bin": 0}, "pickle", "GGUF"),
        ("generate", quantised("mxfp4", "gpt_oss"), "mxfp4.* quantised too", "Name "),
        ("generate", quantised("fp8"), r"quantised \(fp8", "original"),
        ("generate", quantised("awq"), r"quantised \(awq", "original"),
        ("generate", quantised("bitsandbytes"), r"quantised \(bitsandbytes", "original"),
        ("generate", model("XForCausalLM", "llama", quantization={"bits": 4}), "MLX", "original"),
        ("transcribe", model("Wav2Vec2ForCTC", "wav2vec2") | SOUND, ONLY_WHISPER, "not a speech"),
        ("transcribe", PARAKEET, ONLY_WHISPER, "embed"),
        ("embed", PARAKEET, ONLY_WHISPER, "not a speech"),
        ("transcribe", ASR, ONLY_WHISPER, "language model"),
        ("transcribe", WHISPER | ONNX, "from its safetensors", "not a speech"),
        ("transcribe", WHISPER | WEIGHTS, "generation_config.json lacks", "not a speech"),
        ("embed", model("MimiModel", "mimi") | extractor("Encodec"), "Encodec", "recogniser"),
        ("generate", model("PegasusForConditionalGeneration", "pegasus", is_encoder_decoder=True),
         "encoder-decoder.*T5, BART", "not a language"),
        ("embed", model("T5ForConditionalGeneration", "t5", is_encoder_decoder=True),
         "an encoder-decoder model.*generate", "a encoder"),
        ("generate", model("VisionEncoderDecoderModel", "vision-encoder-decoder") | PICTURES,
         "writes text for a picture", "embed"),
        ("classify", model("DetrForObjectDetection", "detr") | PICTURES, "detector.*resnet", "sst"),
        *((task, model("BertForTokenClassification") | files, "entities", "no task")
          for task in ("classify", "embed", "rerank", "generate", "transcribe")
          for files in ({}, ONNX)),
        ("entities", model(), "not a token classifier.*embed", "no task"),
        ("entities", model("BertForSequenceClassification") | ONNX, "not a token cl", "no task"),
        ("entities", model("LayoutLMv3ForTokenClassification", "layoutlmv3") | PICTURES,
         "only input is text", "no task"),
        ("generate", model() | ONNX, "a text encoder, not a language model", "convert"),
        ("embed", model("Siglip2Model", "siglip2") | PICTURES, "NaFlex.*siglip2-base", "MiniLM"),
        ("generate", model("CLIPModel", "clip", text_config={}) | PICTURES, "embed", "no task"),
        ("embed", module("LSTM"), "LSTM", "own code"),
        ("embed", module("Dense") | {"2_Dense/pytorch_model.bin": 0}, "pickle", "own code"),
        ("embed", WEIGHTS | TEXT, "no config.json", "adapter"),
        ("embed", model() | {"sentence_bert_config.json": {"new": 1}}, "sets new", "own code"),
        ("classify", config("LevitForImageClassification", "levit") | PICTURES | WEIGHTS,
         "preprocessing", "sst"),
        ("generate", adapter(), "names no base", "pickle"),
        ("generate", adapter(peft_type="PREFIX_TUNING"), "PREFIX_TUNING.* only LoRA", "pickle"),
        ("generate", LLAMA | WEIGHTS | ONNX | adapter("adapter_model.bin"), "pickle", "only LoRA"),
        ("generate", LLAMA | WEIGHTS | adapter("adapters.safetensors"), "format of peft", "pickle"),
        ("generate", LLAMA | WEIGHTS | {"adapter_model.safetensors": 0}, "no adapter_c", "pickle"),
        ("generate", adapter(alora_invocation_tokens=[1]), "alora_invocation_tokens", "pickle"),
        ("generate", adapter(megatron_config={"a": 1}), "megatron_config", "pickle"),
        ("generate", adapter(init_lora_weights="loftq"), "loftq", "pickle"),
        ("classify", model() | adapter(task_type="TOKEN_CLS"), "with entities", "embed"),
    ],
)  # fmt: skip
def test_a_refusal_is_true_and_fetches_no_weights(
    hub,  # noqa: F811
    tmp_path,
    monkeypatch,
    task,
    files,
    words,
    false,
):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "ours"))
    monkeypatch.setattr(Converter, "python", lambda *_: Path(sys.executable))
    publish(hub, files)

    with pytest.raises(P2pfleetError, match=words) as refusal:
        find_model("hf:org/name", task_class(task)(), Converter())

    assert false not in str(refusal.value)
    assert any(KINDS[one].example in refusal.value.advice for one in task_class(task).models)
    assert [file for file in hub.downloaded if not file.endswith(".json")] == []


def test_a_gguf_file_is_refused_by_its_name(hub, tmp_path):  # noqa: F811
    (tmp_path / "m.gguf").write_bytes(b"GGUF")
    for spec in (tmp_path / "m.gguf", "hf:org/name/m.gguf"):
        with pytest.raises(P2pfleetError, match="is in GGUF"):
            find_model(spec, None, Converter())
    assert not hub.downloaded


def test_ministrals_16_bit_version_is_named():
    spec = "hf:mistralai/Ministral-3-3B-Instruct-2512"
    with pytest.raises(Unsupported) as refusal:
        check_not_quantised(quantised("fp8", "mistral3")["config.json"], spec)
    assert f"{spec}-BF16" in refusal.value.advice
