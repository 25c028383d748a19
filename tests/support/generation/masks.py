"""Prompts that are answered under token masks."""

from __future__ import annotations

import base64
import zlib

import numpy as np
from msgspec.structs import replace

from p2pfleet.core.model.decoding import Decoding
from p2pfleet.tables.inputs import arrays_from_bundle
from tests.generation.masked import ENDS

GREEDY = Decoding(40, ENDS)
SAMPLED = replace(GREEDY, temperature_ppm=10**6, top_p_ppm=950_000, seed=3)
PROMPTS = np.random.default_rng(5).integers(0, 256, (8, 6)).tolist()


def arrays(output):
    return arrays_from_bundle(output, len(output))


def packed(data):
    return base64.b64encode(zlib.compress(data, 1)).decode()
