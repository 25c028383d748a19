"""What is trained, on what, and how well it reads in the end."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfleet import Adam
from p2pfleet.jobs.submit.local_model import LocalModel

Array = NDArray[Any]
Arrays = dict[str, Array]

HERE = Path(__file__).resolve().parent
DIGITS = HERE.parent / "digits"
TRAINED_ON = 1500
SEED = 1
MOVES = ((0, 0), (0, 1), (0, -1), (1, 0), (-1, 0))
"""Each image is learned where it is, and moved by a pixel in four directions."""

PLAN: dict[str, Any] = {"optimizer": Adam(0.04), "units": 20, "units_a_round": 4}
"""A round is 1,500 images, a fifth of all, in units of 375."""


def digits() -> tuple[Arrays, Arrays]:
    """Images (uint8 [n, 1, 8, 8]) and labels (int64 [n]): 7,500 to learn, and the 297 that the
    training never sees."""
    images = np.load(DIGITS / "digits.npz")["image"]
    labels = np.load(DIGITS / "labels.npy")
    padded = np.pad(images[:TRAINED_ON], ((0, 0), (0, 0), (1, 1), (1, 1)))
    moved = [padded[:, :, 1 + down : 9 + down, 1 + right : 9 + right] for down, right in MOVES]
    learned = {
        "image": np.concatenate(moved),
        "label": np.tile(labels[:TRAINED_ON], len(MOVES)),
    }
    return learned, {"image": images[TRAINED_ON:], "label": labels[TRAINED_ON:]}


def first_parameters() -> Arrays:
    """Biases of zero; weights drawn evenly, as wide as keeps the scale of what passes through
    (K. He and others, 2015). The same with every version of numpy."""
    signature = LocalModel((HERE / "reader.onnx").read_bytes()).signature
    shapes = {spec.name: spec.shape for spec in signature.inputs if spec.name != "image"}
    source = np.random.Philox(key=np.array([SEED, 0], np.uint64))
    found = {}
    for name, shape in shapes.items():
        size = [axis or 0 for axis in shape]
        if len(size) == 1:
            found[name] = np.zeros(size, np.float32)
            continue
        inputs = size[0] if len(size) == 2 else int(np.prod(size[1:]))
        even = (source.random_raw(int(np.prod(size))) >> np.uint64(11)) * 2.0**-52 - 1
        found[name] = (even * np.sqrt(6 / inputs)).reshape(size).astype(np.float32)
    return found


def share_read(parameters: Mapping[str, Array], held_out: Arrays) -> float:
    """The share of these images that are read as labelled."""
    reader = LocalModel((HERE / "reader.onnx").read_bytes())
    read = reader.run({"image": held_out["image"], **parameters})["read"]
    return float(np.mean(read == held_out["label"]))
