"""``answers.py FOLDER DEVICE [OPTION=VALUE...]``: answer FOLDER's units, and say what that took.

Options:
    free: The bytes that the device reports as free.
    graphs: Replay steps. On the processor, a recorded list of operators stands for a CUDA graph.
    halves: ``fast``, ``slow`` or ``rough`` tensor cores, which the processor imitates.
"""

import json
import sys
from collections import Counter
from pathlib import Path

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map

from p2pfleet.sandbox.inside.device import loading
from p2pfleet.sandbox.inside.device.engine import DeviceEngine
from p2pfleet.sandbox.inside.device.hardware import Device
from p2pfleet.sandbox.inside.terms import ChildLimits

folder, options = Path(sys.argv[1]), dict(one.split("=") for one in sys.argv[3:])
counts = Counter()


class Graph(TorchDispatchMode):
    """Like a CUDA graph, it repeats operators on the same tensors, and capturing changes none."""

    def __init__(self):
        super().__init__()
        self.calls, self.before = [], []

    def __torch_dispatch__(self, function, types, arguments=(), keywords=None):
        if function._schema.is_mutable:
            written = (keywords or {}).get("out", arguments[0])
            self.before.append((written, written.clone()))
        result = function(*arguments, **keywords or {})
        self.calls.append((function, arguments, keywords or {}, result))
        return result

    def replay(self):
        counts["replays"] += 1
        for function, arguments, keywords, result in self.calls:
            again = function(*arguments, **keywords)
            tree_map(lambda old, new: old.is_set_to(new) or old.copy_(new), result, again)

    def pool(self):
        return None


class Counted(Device):
    capturing = False

    def __init__(self, name):
        super().__init__(name)
        self.imitates = name == "cpu"
        self.has_graphs = "graphs" in options
        self.has_tensor_cores = "halves" in options

    def free_bytes(self, job_bytes):
        return int(options.get("free", job_bytes))

    def upload(self, array):
        assert not self.capturing
        return super().upload(array)

    def download(self, tensor):
        counts["downloaded"] += tensor.nbytes
        return super().download(tensor)

    def capture(self, launch, pool):
        if not self.imitates:
            return super().capture(launch, pool)
        self.capturing = True
        with Graph() as graph:
            results = launch()
        self.capturing = False
        for tensor, value in reversed(graph.before):
            tensor.copy_(value)
        return graph, results

    def half_product(self, x, weights):
        counts["half_products"] += 1
        if options["halves"] == "rough":  # below the limit of checksums, which are relative
            return x.float() @ weights.float().T * (1 + 3e-5)
        return x.float() @ weights.float().T if self.imitates else super().half_product(x, weights)


class Operations(TorchDispatchMode):
    def __torch_dispatch__(self, function, types, arguments=(), keywords=None):
        result = function(*arguments, **keywords or {})
        if not function.is_view and "view" not in function.name():
            tensors = [one for one in tree_leaves((arguments, result)) if torch.is_tensor(one)]
            counts.update(operations=1, bytes=sum(one.nbytes for one in tensors))
        return result


def trial(engine, real=loading._trial):
    """The option decides which form is faster."""
    before, (logits, _) = counts["half_products"], real(engine)
    in_halves = counts["half_products"] > before
    return logits, 10 if not in_halves else 20 if options["halves"] == "slow" else 5


def step(engine, stacks, feeds, real=DeviceEngine._step):
    counts["rows"] = max(counts["rows"], len(feeds["input_ids"]))
    if feeds["input_ids"].shape != (1, 1) or counts["operations"] or "graphs" in options:
        return real(engine, stacks, feeds)
    real(engine, [one.clone() for one in stacks], feeds)  # uploads the constants
    with Operations():
        return real(engine, stacks, feeds)


def place(products, room, halves, real=loading.place):
    counts["weights_bytes"] = used = real(products, room, halves)
    return used


loading._trial, loading.place, DeviceEngine._step = trial, place, step
graph, weights = (memoryview(bytearray((folder / n).read_bytes())) for n in ("graph", "weights"))
terms = ChildLimits(*json.loads((folder / "terms.json").read_bytes()))
decoder = loading.load(graph, terms, weights, Counted(sys.argv[2]))
units, engine = sorted(folder.glob("*.unit")), decoder._engine
counts = Counter(weights_bytes=counts["weights_bytes"])
for number, unit in enumerate(units):
    decoder.join(number, memoryview(unit.read_bytes()))
while decoder.group.busy:
    decoder.group.advance()
for number, answer in decoder.group.finished.items():
    counts["tokens"] += len(answer.tokens)
    units[number].with_suffix(".out").write_bytes(bytes(decoder.result(answer.outputs(), 2**20)))
print(json.dumps({**counts, "checksum": engine.largest_error, "products": len(engine.products)}))
