"""A small classifier of sound, and noise for it."""

from __future__ import annotations

import numpy as np
import onnxruntime

RATE, SIZE = 1_000, 3_000
NAMES = ["robin", "wren", "=owl", "crow, hooded", "Grünfink"]


def noise(count, seed=0):
    return np.random.default_rng(seed).integers(-3000, 3000, count).astype(np.int16)


def plain(model, samples, hop, output="predictions"):
    """Return onnxruntime's output for each window, the last of which is padded."""
    session = onnxruntime.InferenceSession(model)
    starts = range(0, max(1, len(samples) - SIZE + hop), hop)
    padded = np.pad(samples / np.float32(32768), (0, SIZE))
    shape = [size if isinstance(size, int) else 1 for size in session.get_inputs()[0].shape]
    feeds = ({"audio": np.resize(padded[at : at + SIZE], shape)} for at in starts)
    return np.array([session.run([output], feed)[0][0] for feed in feeds])
