"""Ask transformers about 16-bit WAV files at 16 kHz. This runs in the converter's environment.

``python library.py FUNCTION MODEL FILE...`` prints the answer as JSON.
"""

import json
import sys
import wave
from importlib import import_module
from itertools import product
from pathlib import Path

import numpy as np
import torch

sys.modules["torchvision"] = None  # see exporter.py
transformers = import_module("transformers")


def tokens(name, sounds):
    """Return the language and the greedy tokens for each of ``CASES``."""
    model = transformers.WhisperForConditionalGeneration.from_pretrained(name, dtype=torch.float32)
    extractor, found = transformers.WhisperFeatureExtractor.from_pretrained(name), []
    tokenizer = transformers.WhisperTokenizer.from_pretrained(name)
    for (language, task, vocabulary), sound in product(CASES, sounds):
        features = extractor(sound, sampling_rate=16_000, return_tensors="pt").input_features
        options = {"language": language, "task": task, "num_beams": 1, "return_timestamps": True}
        if vocabulary:
            options["prompt_ids"] = tokenizer.get_prompt_ids(vocabulary, return_tensors="pt")
        own = model.generate(features, **options, force_unique_generate_call=True)[0].tolist()
        start = own.index(model.config.decoder_start_token_id)
        found.append([own[start + 1], *own[start + 3 :]])
    return found


def classify(folder, sounds):
    """Save a classifier of the family that ``folder`` names, with random weights, and ask it."""
    torch.manual_seed(0)
    family, labels = Path(folder).name, {"id2label": dict(enumerate(["Dog", "Rain", "Wind"]))}
    sizes = {
        "hidden_size": 32,
        "num_hidden_layers": 2,
        "num_attention_heads": 2,
        "intermediate_size": 64,
    }
    if family.startswith("AST"):
        if family == "AST-AudioSet":
            labels["id2label"] = dict(enumerate(["Speech", "Music", "Bird", "Vehicle", "Silence"]))
        config, extractor = transformers.ASTConfig, transformers.ASTFeatureExtractor()
    else:
        config, extractor = (
            getattr(transformers, f"{family}Config"),
            transformers.Wav2Vec2FeatureExtractor(),
        )
        sizes |= {"conv_dim": (16,) * 7, "num_conv_pos_embedding_groups": 2}
    auto = transformers.AutoModelForAudioClassification
    model = auto.from_config(config(**sizes, **labels, initializer_range=0.2)).eval()
    model.save_pretrained(folder)
    extractor.save_pretrained(folder)
    pipeline = transformers.pipeline("audio-classification", folder)
    apply = "sigmoid" if family == "AST-AudioSet" else "softmax"
    return [pipeline(sound, top_k=None, function_to_apply=apply) for sound in sounds]


def embed(name, sounds):
    model, extractor = transformers.AutoModel, transformers.AutoFeatureExtractor
    model, extractor = model.from_pretrained(name), extractor.from_pretrained(name)
    inputs = (extractor(one, sampling_rate=16_000, return_tensors="pt") for one in sounds)
    return [model(**one).last_hidden_state.mean(1)[0].tolist() for one in inputs]


def read(path):
    with wave.open(path) as file:
        return np.frombuffer(file.readframes(file.getnframes()), "<i2") / np.float32(32768)


CASES = (
    (None, "transcribe", ""), ("en", "transcribe", ""), (None, "translate", ""),
    (None, "transcribe", "Dashwood, Norland, Digium, Zoë Ng"),
)  # fmt: skip

if __name__ == "__main__":
    with torch.no_grad():
        print(json.dumps(globals()[sys.argv[1]](sys.argv[2], list(map(read, sys.argv[3:])))))
