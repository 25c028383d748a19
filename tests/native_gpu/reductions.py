"""``reductions.py DEVICE``: answer random queries on the device and on the host, and compare."""

import sys

import numpy as np

from p2pfleet.sandbox.inside.device import logits as on_device
from p2pfleet.sandbox.inside.device.hardware import Device
from p2pfleet.sandbox.inside.generation.masks import Mask
from p2pfleet.sandbox.inside.generation.queries import Branch, Draw, announce, ask
from p2pfleet.sandbox.inside.generation.sampling import Sampling
from p2pfleet.sandbox.inside.units import ModelError

VOCABULARY, ROWS = 5_003, 600
on_device.LOGITS_MAX = 50 * VOCABULARY
random, device, downloads = np.random.default_rng(3), Device(sys.argv[1]), []
mask = Mask(random.integers(0, 9, VOCABULARY - 20), random.integers(-1, 1, (4, 9)))
values = (random.normal(0, 1, (ROWS, VOCABULARY)) * random.uniform(1, 6, (ROWS, 1))).astype("f4")
values[::7, 11] = values[::7].max(1)  # of equal logits, greedy decoding takes the first


def query(row):
    if row % 5 == 4:
        return Branch(mask, sorted(random.choice(VOCABULARY, row % 4, replace=False)), True)
    temperature, top_p = [(0, 1), (1, 1), (0.7, 0.9), (2, 0.3)][row % 5]
    sampling = Sampling(temperature, top_p, 2**63 - row - 1, 300 - row)
    return Draw(sampling, row, mask if row % 3 else None, row % 4)


def rows_of(array):
    return list(on_device.on_device(device, device.upload(array)))


def download(tensor, real=device.download):
    downloads.append(tensor.nbytes)
    return real(tensor)


device.download = download
rows, queries = rows_of(values), [query(row) for row in range(ROWS)]
for row, one in zip(rows, queries, strict=True):
    announce(row, lambda same: same, one)
for row, one, logits in zip(rows, queries, values, strict=True):
    for ours, theirs in zip(ask(row, one), one.run(logits), strict=True):
        np.testing.assert_allclose(ours, theirs, 0, 1e-5)
assert len(downloads) == 1
assert downloads[0] < 50 * ROWS

values[0, 5], closed = np.nan, Mask(mask.classes, np.full((1, 9), -1))
for row, one, words in (
    (0, queries[0], "not finite"),
    (0, queries[4], "not finite"),
    (1, queries[1]._replace(mask=closed, state=0), "allows none"),
    (1, Branch(mask, [VOCABULARY + 3], False), "does not know"),
):
    try:
        ask(rows_of(values)[row], one)
    except ModelError as error:
        print(words in error.reason)
