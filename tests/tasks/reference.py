"""Export published models and record what their own libraries compute, in the current folder.

``test_published.py`` runs this in an environment with torch, transformers, sentence-transformers
and scikit-image. Pictures that are already in the folder ``pictures`` are included.
"""

from __future__ import annotations

import json
import re
import shutil
from importlib import import_module
from pathlib import Path
from pydoc_data.topics import topics

import numpy as np
import torch
from PIL import Image

transformers = import_module("transformers")

RESNET = "microsoft/resnet-50"
SST2 = "distilbert/distilbert-base-uncased-finetuned-sst-2-english"
MINILM = "sentence-transformers/all-MiniLM-L6-v2"
CLASSIFIED_SENTENCES = 200


def export() -> None:
    """Use ``torch.onnx.export`` with its defaults: a side file, and fixed shapes."""
    if not Path("resnet50-torch/model.onnx").exists():
        model = transformers.AutoModelForImageClassification.from_pretrained(RESNET).eval()
        model.config.save_pretrained("resnet50-torch")
        steps = import_module("huggingface_hub").hf_hub_download(RESNET, "preprocessor_config.json")
        shutil.copy(steps, "resnet50-torch")
        torch.onnx.export(model, (torch.randn(1, 3, 224, 224),), "resnet50-torch/model.onnx")
    if not Path("sst2-torch/model.onnx").exists():
        model = transformers.AutoModelForSequenceClassification.from_pretrained(SST2).eval()
        tokenizer = transformers.AutoTokenizer.from_pretrained(SST2)
        tokenizer.save_pretrained("sst2-torch")
        model.config.save_pretrained("sst2-torch")
        given = tokenizer(["a", "b c"], padding="max_length", max_length=64, return_tensors="pt")
        example = given["input_ids"], given["attention_mask"]
        torch.onnx.export(model, example, "sst2-torch/model.onnx")


def sentences() -> list[str]:
    """Return 2,000 distinct sentences of the Python language reference."""
    text = " ".join(" ".join(topics[name] for name in sorted(topics)).split())
    found = dict.fromkeys(one for one in re.split(r"(?<=[.?!]) ", text) if 15 < len(one) < 400)
    assert len(found) >= 2000
    return list(found)[:2000]


def pictures() -> dict[str, Image.Image]:
    """Collect the sample photos of scikit-image and scikit-learn, with white behind alpha."""
    folder = Path("pictures")
    folder.mkdir(exist_ok=True)
    for package, inner in (("skimage", "data"), ("sklearn", "datasets/images")):
        for path in Path(import_module(package).__path__[0], inner).iterdir():
            if path.suffix in (".png", ".jpg"):
                shutil.copy(path, folder)
    found = {}
    for path in sorted(folder.iterdir()):
        image = Image.open(path).convert("RGBA")
        white = Image.new("RGBA", image.size, "white")
        found[path.name] = Image.alpha_composite(white, image).convert("RGB")
    return found


def main() -> None:
    export()
    texts, images = sentences(), pictures()
    encoder = import_module("sentence_transformers").SentenceTransformer(MINILM)
    np.save("embeddings.npy", encoder.encode(texts))
    sentiment = transformers.pipeline("text-classification", SST2)
    short = [text for text in texts if len(sentiment.tokenizer(text)["input_ids"]) <= 64]
    short = short[:CLASSIFIED_SENTENCES]
    resnet = transformers.pipeline("image-classification", RESNET)
    answers = {
        "sentences": texts,
        "sentiments": dict(zip(short, sentiment(short), strict=True)),
        "pictures": {name: resnet(image, top_k=3) for name, image in images.items()},
    }
    Path("answers.json").write_text(json.dumps(answers))


if __name__ == "__main__":
    main()
