"""Mutate the tensors of a prompt with pictures: ``python -m tests.fuzz.pictures SECONDS``.

The child's code runs in this process. Each mutant must be answered or refused, alone and in a
group, and must not change the answer of the prompt beside it.
"""

from __future__ import annotations

import itertools
import random
import resource
import sys
import time
import zlib
from collections import Counter

import numpy as np

from p2pfleet.core.wire.tensors import Tensor, encode_bundle
from p2pfleet.sandbox.inside.units import ModelError
from p2pfleet.tables.inputs import arrays_from_bundle
from tests.generation.seeing import pixels, seeing, unit
from tests.generation.tiny import LAYOUTS, prepared, tokens_of
from tests.support.generation.groups import Grouped
from tests.support.generation.loop import Loop

EXTREMES = (0, 1, 2, 3, 4, 8, 16, -1, 2048, 2049, 2**15, 2**16, 2**31 - 1, -(2**31))
GOOD = unit([pixels(0)], 3)
BOMB = np.frombuffer(zlib.compress(bytes(2**26)), np.uint8)


def mutant(rng):
    source = unit([pixels(n, rng.choice((1, 3))) for n in range(rng.randint(1, 3))], 3)
    arrays = {k: v.copy() for k, v in arrays_from_bundle(source, len(source)).items()}
    for _ in range(rng.randint(1, 3)):
        tiles, name = arrays["tiles"], rng.choice(("tiles", "tiles", "pixels", "prompt"))
        match rng.randrange(6):
            case 0 | 1 if arrays[name].size:
                value = np.array(rng.choice(EXTREMES)).astype(arrays[name].dtype)
                arrays[name].flat[rng.randrange(arrays[name].size)] = value
            case 2:
                arrays[name] = np.concatenate([arrays[name]] * 2)[: rng.randrange(2000)]
            case 3:
                arrays["tiles"] = tiles[::-1, : rng.choice((7, 7, 7, 5))].copy()
            case 4 if tiles.shape[1:] == (7,) and len(tiles):  # valid pixels of any shape
                shape = rng.choice(EXTREMES[:7]), rng.choice(EXTREMES[:9]) % 4096, rng.randrange(4)
                data = np.frombuffer(zlib.compress(bytes(int(np.prod(shape)))), np.uint8)
                arrays["pixels"] = (BOMB if rng.random() < 0.1 else data).copy()
                arrays["tiles"] = np.int32([[*tiles[0, :3], *shape, len(arrays["pixels"])]])
    tensors = (Tensor(k, v.dtype.name, v.shape, v.tobytes()) for k, v in arrays.items())
    return encode_bundle(tuple(tensors))


def run(seeds):
    models, outcomes = [prepared(seeing(layout)) for layout in LAYOUTS], Counter()
    children = [(Loop(one), Grouped(one)) for one in models]
    right = tokens_of(children[0][0](GOOD))
    for seed in seeds:
        inputs, (loop, grouped) = mutant(random.Random(seed)), children[seed % 2]
        try:
            alone, outcome = tokens_of(loop(inputs)), "answered"
        except ModelError as error:
            alone, outcome = None, error.kind
        found, good = (one and tokens_of(one) for one in grouped([inputs, GOOD]))
        assert (found is None, good) == (alone is None, right), f"seed {seed}"
        outcomes[outcome] += 1
    return outcomes


if __name__ == "__main__":
    end = time.monotonic() + float(sys.argv[1])
    print(dict(run(itertools.takewhile(lambda _: time.monotonic() < end, itertools.count()))))
    print(f"peak memory: {resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // 1024} MiB")
