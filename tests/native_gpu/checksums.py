"""``checksums.py FOLDER DEVICE``: answer FOLDER's units, and print the largest checksum error."""

import json
import sys
from pathlib import Path

from p2pfleet.sandbox.inside.device.hardware import Device
from p2pfleet.sandbox.inside.device.loading import load
from p2pfleet.sandbox.inside.terms import ChildLimits

folder = Path(sys.argv[1])
graph, weights = (memoryview(bytearray((folder / n).read_bytes())) for n in ("graph", "weights"))
terms = ChildLimits(*json.loads((folder / "terms.json").read_bytes()))
decoder, units = load(graph, terms, weights, Device(sys.argv[2])), sorted(folder.glob("*.unit"))
for number, unit in enumerate(units):
    decoder.join(number, memoryview(unit.read_bytes()))
while decoder.group.busy:
    decoder.group.advance()
for number, answer in decoder.group.finished.items():
    units[number].with_suffix(".out").write_bytes(bytes(decoder.result(answer.outputs(), 2**20)))
print(decoder._engine.largest_error)
