"""``fake_cuda.py FOLDER``: run a model on PyTorch's fake ``cuda`` tensors, and count transfers.

A fake tensor has a device and no values. So an operator with operands on two devices fails, and so
does any reading of a value outside ``Device.download``, which would wait for a real GPU. A build
without CUDA cannot index such tensors, so there they are on the device ``meta``.
"""

import json
import os
import sys
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import torch
from torch._subclasses.fake_tensor import FakeTensorMode

from p2pfleet.sandbox.inside.device.hardware import Device
from p2pfleet.sandbox.inside.device.loading import load
from p2pfleet.sandbox.inside.generation.caches import new_cache
from p2pfleet.sandbox.inside.generation.loop import Reader
from p2pfleet.sandbox.inside.generation.names import PIXELS, SEEN
from p2pfleet.sandbox.inside.generation.queries import Branch, Draw, ask
from p2pfleet.sandbox.inside.generation.sampling import Sampling
from p2pfleet.sandbox.inside.generation.tree_cache import Request
from p2pfleet.sandbox.inside.terms import ChildLimits

os.environ["CUDA_VISIBLE_DEVICES"] = ""  # a real card would start with the fake properties below
KIND = "cuda" if torch.version.cuda else "meta"
counts = Counter()


class Counting(FakeTensorMode):
    depth = 0

    def dispatch(self, *arguments, **named):
        counts["operations"] += not self.depth
        self.depth += 1
        try:
            return super().dispatch(*arguments, **named)
        finally:
            self.depth -= 1


mode = Counting(allow_non_fake_inputs=True)


class FakeDevice(Device):
    def upload(self, array):
        counts["uploads"] += 1
        dtype = torch.from_numpy(np.empty(0, array.dtype)).dtype
        return self.empty(array.shape, dtype)

    def download(self, tensor):
        assert tensor.device.type == KIND
        counts["downloads"] += 1
        return np.zeros(tuple(tensor.shape), np.float32)

    def zeros(self, shape):
        return self.empty(shape, torch.float32)

    def empty(self, shape, dtype):
        with mode:
            return torch.empty(tuple(shape), dtype=dtype, device=KIND)


def counted(call):
    call()  # the first call also uploads constants
    counts.clear()
    call()
    return dict(counts)


torch.cuda.mem_get_info = lambda device: (10 * 2**30, 12 * 2**30)
torch.cuda.get_device_properties = lambda device: SimpleNamespace(is_integrated=shares_memory)
folder, device = Path(sys.argv[1]), FakeDevice("cuda:0")
found = {"device": KIND}
for shares_memory in (True, False):
    found[f"free_gib_{shares_memory}"] = device.free_bytes(2**30) / 2**30
graph, weights = (memoryview(bytearray((folder / n).read_bytes())) for n in ("graph", "weights"))
decoder = load(
    graph, ChildLimits(*json.loads((folder / "terms.json").read_bytes())), weights, device
)
engine = decoder._engine
reader, cache = Reader(engine), new_cache(engine, 10_000, 3)
found["prompt"] = counted(lambda: list(reader.feed(range(1, 100), 1)))
for _ in range(3):
    cache.add(reader.past, reader.length, 300)
cache.remove(0)
found["step"] = counted(lambda: cache.step([1, 2]))
mask = next(iter(decoder._masks), None)
for name, query in (
    {
        "greedy": Draw(Sampling(0, 1, 0, 0), 0, None, 0),
        "sampled": Draw(Sampling(1, 0.9, 0, 0), 0, mask, 0),
        "choices": Branch(mask, [1, 2], True),
    }.items()
    if decoder._masks
    else ()
):
    rows = [cache.step([1, 2])[0, 0] for _ in range(2)]
    found[name] = counted(lambda rows=rows, query=query: ask(rows.pop(), query))
if engine.layout.tree_tokens:
    texts, tree = iter(range(9)), decoder.group._packer.cache
    found["tree"] = counted(
        lambda: tree.call([Request([next(texts)] * 20, [(), (4,)]) for _ in "ab"], 99, 9, 200)
    )
if engine.layout.sees:
    feeds = engine.layout.first_feeds(1) | {PIXELS: np.zeros((64, 64, 3), np.uint8)}
    found["picture"] = counted(lambda: engine.run([SEEN], feeds))
try:
    device.zeros([2]) + torch.zeros(2)
except Exception:
    found["refuses_mixed_devices"] = True
print(json.dumps(found))
