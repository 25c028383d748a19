"""A job with marked inputs and outputs, and a search for them on disk."""

from __future__ import annotations

import re
from contextlib import suppress

import numpy as np
import onnx
from onnx import TensorProto, helper, numpy_helper

UNITS = 12
QUOTED = 9_182_736_455
"""An input value that ONNX Runtime's error message quotes."""
INPUT, OUTPUT = rb"interview \d{4}", rb"joufswjfx!.{4}"


def found(pattern, *nodes):
    """Search every file of the nodes, and their logs; return the matches by file."""
    contents = {f"log of {node.data_dir.name}": node.log().encode() for node in nodes}
    for node in nodes:
        for file in node.data_dir.rglob("*"):
            with suppress(OSError):
                contents[str(file)] = file.read_bytes()
    return {name: set(hit) for name, data in contents.items() if (hit := re.findall(pattern, data))}


def count(pattern, node):
    return len(set().union(*found(pattern, node).values()))


def job_files(folder, width):
    """A model that adds 1 to each byte, and inputs of which the last makes it fail."""
    x, y = (helper.make_tensor_value_info(name, TensorProto.UINT8, [width]) for name in "xy")
    at = helper.make_tensor_value_info("at", TensorProto.INT64, [1])
    steps = [helper.make_node("Gather", ["t", "at"], ["d"]), helper.make_node("Add", "xd", "y")]
    table = numpy_helper.from_array(np.ones(2, np.uint8), "t")
    graph = helper.make_graph(steps, "next", [x, at], [y], [table])
    model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8)
    onnx.save(model, folder / "m.onnx")
    files = [folder / f"{number:02}.npz" for number in range(UNITS + 1)]
    for number, file in enumerate(files):
        row = np.frombuffer(f"interview {number:04}".ljust(width).encode(), np.uint8)
        np.savez(file, x=row, at=np.array([QUOTED * (number == UNITS)]))
    return folder / "m.onnx", files
