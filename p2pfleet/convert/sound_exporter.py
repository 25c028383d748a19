"""Export a model for sound to ONNX, and record what transformers computes for the probes.

This script is run like ``exporter.py``, in the converter's environment.
"""

from __future__ import annotations

import importlib.util
import json
import shutil
import sys
import wave
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
import transformers
from torch.nn import functional

if TYPE_CHECKING:
    from p2pfleet.convert import exporter, whisper_graph
else:
    sys.path.append(str(Path(__file__).parent))
    import exporter
    import whisper_graph

PROBE_TOKENS = 48
AUDIOSET = {"Speech", "Music", "Bird", "Vehicle", "Silence"}
"""Some labels of AudioSet, whose classes are independent. Its models do not say so."""


def sounds_of(probes: Mapping[str, Any], rate: int) -> list[Any]:
    """Return the samples of the probes, and declare their files to have the model's ``rate``."""
    found = []
    for path in probes["sounds"].values():
        with wave.open(path) as file:
            form, data = file.getparams(), file.readframes(file.getnframes())
        with wave.open(path, "wb") as file:
            file.setparams(form._replace(framerate=rate))
            file.writeframes(data)
        found.append(np.frombuffer(data, "<i2").astype(np.float32) / 2**15)
    return found


def speech_recogniser(source: Path, target: Path, probes: Mapping[str, Any]) -> list[Any]:
    """Convert Whisper."""
    from transformers.models.whisper.tokenization_whisper import TO_LANGUAGE_CODE

    model = exporter.load(transformers.WhisperForConditionalGeneration, source)
    extractor = transformers.WhisperFeatureExtractor.from_pretrained(source)
    config, rules = model.config, model.generation_config.to_dict()
    form = extractor.sampling_rate, extractor.n_fft, extractor.hop_length, extractor.nb_max_frames
    if form != (16_000, 400, 160, whisper_graph.FRAMES):
        raise exporter.Refusal("it does not take Whisper's windows of 30 s at 16 kHz")
    is_multilingual = rules.get("is_multilingual", config.vocab_size > 51_864)
    needed = ("no_timestamps_token_id", *(("lang_to_id", "task_to_id") if is_multilingual else ()))
    if missing := [name for name in needed if not rules.get(name)]:
        raise exporter.Refusal(
            f"its generation_config.json lacks {missing[0]}; copy that file from its base model"
        )
    rules["lang_to_id"] = rules["lang_to_id"] if is_multilingual else {}
    rules["eos_token_id"] = int(np.ravel(rules["eos_token_id"])[0])
    exporter.tokenizer_of(source, target)
    weights = {name: one.numpy() for name, one in model.state_dict().items()}
    whisper_graph.write_whisper(target / "model.onnx", weights, config.to_dict(), rules)
    settings = {
        "format": whisper_graph.FORMAT,
        "start": rules["decoder_start_token_id"],
        "previous": rules.get("prev_sot_token_id") or rules["no_timestamps_token_id"] - 2,
        "positions": config.max_target_positions,
        "end": rules["eos_token_id"],
        "first_stamp": rules["no_timestamps_token_id"] + 1,
        "languages": {name.strip("<|>"): token for name, token in rules["lang_to_id"].items()},
        "language": rules.get("language"),
        "codes": TO_LANGUAGE_CODE,
        "tasks": rules.get("task_to_id"),
        "distilled": config.decoder_layers < config.encoder_layers,
        "weights": model.num_parameters(),
        "filters": extractor.mel_filters.tolist(),
    }
    (target / "whisper.json").write_text(json.dumps(settings), "utf-8")
    package = importlib.util.find_spec("silero_vad")
    assert package is not None
    detector = Path(str(package.origin)).with_name("data") / "silero_vad_16k_sequence.onnx"
    shutil.copyfile(detector, target / "vad.onnx")

    options: dict[str, Any] = {
        "return_timestamps": True,
        "force_unique_generate_call": True,
        "num_beams": 1,
    }
    options |= {"task": "transcribe"} if is_multilingual else {}
    most, tokens, silent = min(PROBE_TOKENS, config.max_target_positions - 4), [], []
    for sound in sounds_of(probes, 16_000):
        features = extractor(sound, sampling_rate=16_000, return_tensors="pt").input_features
        given = {"encoder_outputs": model.model.encoder(features)}
        sequence = model.generate(**given, **options, max_new_tokens=most, do_sample=False)
        found = sequence[0].tolist()  # the graph has the language or the start token, and no task
        tokens.append([found[1], *found[3:]] if is_multilingual else found)
        scores = model(**given, decoder_input_ids=sequence[:, :1]).logits[0, 0].log_softmax(0)
        silent.append(float(scores[rules["no_timestamps_token_id"] - 1]))
    check = {"task": "transcribe", "probes": "sounds", "options": {"vad": False, "mel_bits": 16}}
    return [check | {"tokens": tokens, "silent": silent}]


def filter_bank(extractor: Any) -> Callable[[Any], Any]:
    """Return the steps of ASTFeatureExtractor, which are Kaldi's, as a convolution."""
    frame = np.eye(400) - 1 / 400  # without its mean
    frame -= 0.97 * np.r_[frame[:1], frame[:-1]]  # pre-emphasis
    waves = np.fft.rfft(np.hanning(400)[:, None] * frame, 512, axis=0)
    kernel = torch.tensor(np.r_[waves.real, waves.imag][:, None], dtype=torch.float32)
    filters = torch.tensor(np.tile(extractor.mel_filters, (2, 1)), dtype=torch.float32)
    mean, scale = (extractor.mean, 2 * extractor.std) if extractor.do_normalize else (0, 1)

    def features(samples: Any) -> Any:
        power = functional.conv1d(samples[:, None], kernel, stride=160).square().transpose(1, 2)
        mels = (power @ filters).clamp(min=torch.finfo().eps).log()
        padded = functional.pad(mels, (0, 0, 0, extractor.max_length))
        return (padded[:, torch.arange(extractor.max_length)] - mean) / scale

    return features


def sound_model(source: Path, target: Path, probes: Mapping[str, Any], head: bool) -> list[Any]:
    """Convert an audio classifier, or without ``head`` the encoder below it."""
    auto = transformers.AutoModelForAudioClassification if head else transformers.AutoModel
    model = exporter.load(auto, source, unused=("masked_spec_embed",))
    extractor = transformers.AutoFeatureExtractor.from_pretrained(source, trust_remote_code=False)
    rate, kind = extractor.sampling_rate, type(extractor).__name__
    steps: Callable[[Any], Any] = torch.nn.Identity()
    longest = 0
    stated = {**extractor.to_dict(), "feature_extractor_type": kind}
    if kind == "ASTFeatureExtractor":
        steps, longest = filter_bank(extractor), 160 * extractor.max_length + 240
        stated = {"sampling_rate": rate, "longest_window": longest}
    elif kind != "Wav2Vec2FeatureExtractor":
        raise exporter.Refusal(f"its {kind} is not supported; those of Wav2Vec2 and AST are")
    exporter.write(target / "preprocessor_config.json", stated)

    def call(inputs: Any) -> Any:
        found = model(inputs)
        if head:
            return found.logits
        pooled = getattr(found, "pooler_output", None)
        return found.last_hidden_state.mean(1) if pooled is None else pooled

    sounds = [one[: longest or 10 * rate] for one in sounds_of(probes, rate)]
    inputs = (
        extractor(one, sampling_rate=rate, return_tensors="pt").input_values for one in sounds
    )
    values, output = torch.cat([*map(call, inputs)]), "logits" if head else "embedding"
    if not probes.get("record_only"):
        example = {"samples": torch.tensor(sounds[0])[None]}
        exporter.export(
            model, lambda samples: [call(steps(samples))], example, lambda _: (1,), [output], target
        )
    if not head:
        return [{"task": "embed", "probes": "sounds", "values": values.tolist()}]
    config = json.loads((source / "config.json").read_bytes())
    names = [model.config.id2label[number] for number in range(model.config.num_labels)]
    independent = len(names) == 1 or set(names) >= AUDIOSET
    problem = (
        config.get("problem_type") or f"{'multi' if independent else 'single'}_label_classification"
    )
    exporter.write(target / "config.json", config | {"problem_type": problem})
    scores = (values.sigmoid() if problem.startswith("multi") else values.softmax(1)).tolist()
    found = [list(zip(names, row, strict=True)) for row in scores]
    return [{"task": "classify", "probes": "sounds", "labels": found}]


def main(kind: str, source: Path, target: Path, probes: Path) -> None:
    """Convert the model in ``source``, which is of the given ``kind``."""
    given = json.loads(probes.read_bytes())
    if kind == "speech recogniser":
        checks = speech_recogniser(source, target, given)
    else:
        checks = sound_model(source, target, given, head=kind == "sound classifier")
    exporter.write(probes.with_name("checks.json"), checks)


if __name__ == "__main__":
    exporter.run(main)
