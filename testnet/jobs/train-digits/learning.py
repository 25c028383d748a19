"""The training data, the initial parameters, the training plan and the evaluation."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfleet import Adam

Array = NDArray[Any]
Arrays = dict[str, Array]

HERE = Path(__file__).resolve().parent
DIGITS = HERE.parent / "digits"
TRAINED_ON = 1500
SEED = 1
MOVES = ((0, 0), (0, 1), (0, -1), (1, 0), (-1, 0))
"""Augmentation: each image is used as it is and shifted by one pixel in four directions."""

PLAN: dict[str, Any] = {"optimizer": Adam(0.04), "units": 20, "units_a_round": 4}
"""A round is 1,500 images, a fifth of all, in units of 375."""


def digits() -> tuple[Arrays, Arrays]:
    """Return 7,500 training and 297 held-out images (uint8 [n, 1, 8, 8]) with int64 labels."""
    images = np.load(DIGITS / "digits.npz")["image"]
    labels = np.load(DIGITS / "labels.npy")
    padded = np.pad(images[:TRAINED_ON], ((0, 0), (0, 0), (1, 1), (1, 1)))
    moved = [padded[:, :, 1 + down : 9 + down, 1 + right : 9 + right] for down, right in MOVES]
    learned = {
        "image": np.concatenate(moved),
        "label": np.tile(labels[:TRAINED_ON], len(MOVES)),
    }
    return learned, {"image": images[TRAINED_ON:], "label": labels[TRAINED_ON:]}


def _reader() -> Any:
    import onnxruntime  # after p2pfleet, which turns its telemetry off

    return onnxruntime.InferenceSession(HERE / "reader.onnx", providers=["CPUExecutionProvider"])


def first_parameters() -> Arrays:
    """Return zero biases and He-uniform weights, identical for every version of numpy."""
    shapes = {spec.name: spec.shape for spec in _reader().get_inputs() if spec.name != "image"}
    source = np.random.Philox(key=np.array([SEED, 0], np.uint64))
    found = {}
    for name, size in shapes.items():
        if len(size) == 1:
            found[name] = np.zeros(size, np.float32)
            continue
        inputs = size[0] if len(size) == 2 else int(np.prod(size[1:]))
        even = (source.random_raw(int(np.prod(size))) >> np.uint64(11)) * 2.0**-52 - 1
        found[name] = (even * np.sqrt(6 / inputs)).reshape(size).astype(np.float32)
    return found


def share_read(parameters: Mapping[str, Array], held_out: Arrays) -> float:
    """Return the accuracy on ``held_out``."""
    (read,) = _reader().run(["read"], {"image": held_out["image"], **parameters})
    return float(np.mean(read == held_out["label"]))
