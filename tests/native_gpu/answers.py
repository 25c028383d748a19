"""``answers.py FOLDER DEVICE [free=BYTES]``: answer FOLDER's units, and say what that took."""

import json
import sys
from collections import Counter
from pathlib import Path

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from p2pfleet.sandbox.inside.device import loading
from p2pfleet.sandbox.inside.device.engine import DeviceEngine
from p2pfleet.sandbox.inside.device.hardware import Device
from p2pfleet.sandbox.inside.terms import ChildLimits

folder, options = Path(sys.argv[1]), dict(one.split("=") for one in sys.argv[3:])
counts = Counter()


class Counted(Device):
    def free_bytes(self, job_bytes):
        return int(options.get("free", job_bytes))

    def download(self, tensor):
        counts["downloaded"] += tensor.nbytes
        return super().download(tensor)


class Operations(TorchDispatchMode):
    def __torch_dispatch__(self, function, types, arguments=(), keywords=None):
        result = function(*arguments, **keywords or {})
        if not function.is_view and "view" not in function.name():
            tensors = [one for one in tree_leaves((arguments, result)) if torch.is_tensor(one)]
            counts.update(operations=1, bytes=sum(one.nbytes for one in tensors))
        return result


def step(engine, stacks, feeds, real=DeviceEngine._step):
    counts["rows"] = max(counts["rows"], len(feeds["input_ids"]))
    if feeds["input_ids"].shape != (1, 1) or counts["operations"]:
        return real(engine, stacks, feeds)
    real(engine, [one.clone() for one in stacks], feeds)  # uploads the constants
    with Operations():
        return real(engine, stacks, feeds)


def place(products, room, real=loading.place):
    counts["weights_bytes"] = used = real(products, room)
    return used


loading.place, DeviceEngine._step = place, step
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
