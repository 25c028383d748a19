"""Synthetic recordings."""

from __future__ import annotations

import shutil

import numpy as np
import pytest

from p2pfleet.tasks.sound.reader import read_sound
from tests.sound.tiny import RATE

needs_ffmpeg = pytest.mark.skipif(not shutil.which("ffmpeg"), reason="ffmpeg is not installed")
SECONDS = 6


def chord(rate, seconds=SECONDS):
    times = np.arange(seconds * rate) / rate
    return np.sin(2 * np.pi * times * (300 + 20 * times)) / 4 + np.sin(2 * np.pi * 1234 * times) / 8


def read(item, *more):
    return np.concatenate(list(read_sound(item, RATE, *more)))
