"""Run a researcher's baseline without p2pfleet: ``python -m tests.bench.plain_job KIND ...``.

    embed TEXTS OUTPUT            plain onnxruntime, at its best call size
    fastembed TEXTS OUTPUT        with its defaults, in the environment of ``make peers``
    classify PHOTOS OUTPUT MODEL  plain onnxruntime, a photo at a time

There is one process with one thread for each usable core, which is faster than threads inside
onnxruntime. The output is a .npy file. Nothing of p2pfleet is imported.
"""

from __future__ import annotations

import multiprocessing
import os
import sys
from importlib import import_module
from pathlib import Path

import numpy as np

from tests.bench.embedders import EMBEDDERS

MEAN, SPREAD = np.float32([0.485, 0.456, 0.406]), np.float32([0.229, 0.224, 0.225])
LIBRARIES = {"embed": "plain onnxruntime", "fastembed": "fastembed with its defaults"}


def classify(photos: list[Path], model: str) -> np.ndarray:
    """Return the best class of each photo."""
    runtime, image = import_module("onnxruntime"), import_module("PIL.Image")
    options = runtime.SessionOptions()
    options.intra_op_num_threads = 1
    session, best = runtime.InferenceSession(f"{model}/model.onnx", options), []
    for path in photos:
        with image.open(path) as photo:
            width = 256 * photo.width // photo.height
            left = (width - 224) // 2
            cut = photo.resize((width, 256), 2).crop((left, 16, left + 224, 240))
        pixels = ((np.asarray(cut, np.float32) / 255 - MEAN) / SPREAD).transpose(2, 0, 1)
        best.append(session.run(None, {"pixel_values": pixels[None]})[0].argmax())
    return np.array(best)


def compute(kind: str, rows: list, *model: str) -> np.ndarray:
    return classify(rows, *model) if model else EMBEDDERS[LIBRARIES[kind]]()(rows)


def main(kind: str, source: str, output: str, *model: str) -> None:
    rows = sorted(Path(source).iterdir()) if model else Path(source).read_text("utf-8").splitlines()
    cores = len(os.sched_getaffinity(0))
    with multiprocessing.get_context("fork").Pool(cores) as pool:
        parts = pool.starmap(compute, [(kind, rows[at::cores], *model) for at in range(cores)])
    found = np.empty((len(rows), *parts[0].shape[1:]), parts[0].dtype)
    for at, part in enumerate(parts):
        found[at::cores] = part
    np.save(output, found)


if __name__ == "__main__":
    os.environ |= {"ORT_DISABLE_TELEMETRY": "1", "TOKENIZERS_PARALLELISM": "false"}
    main(*sys.argv[1:])
