"""Generate the model, and a small observation split into units.

    python make.py            write seti.onnx and sample/ beside this file
    python make.py --check    compare the generated files with those on disk

Needs numpy and onnx.

The model sums the 16 spectra along every line that drifts by up to 375 channels in either
direction. It uses Taylor's tree: sums of 2 spectra, then of 4, 8 and 16, with partial sums shared
between lines. A drift is ``15 * block + line``: a block shifts spectrum ``r`` by ``block * r``
channels, and the tree adds 0 to 15 more. Each loop iteration handles one block, which keeps the
graph small. The loop keeps each channel's best sum and its block; the line is recovered at the end,
only for the channels that are hits.

Every addition has two float32 operands and a fixed order. All processors round it the same way, so
a job can compare outputs byte for byte.
"""

from __future__ import annotations

import io
import sys
from pathlib import Path
from typing import Any

import numpy as np
import onnx

sys.path.append(str(Path(__file__).resolve().parents[1]))

from cutting import APART, BLOCKS, MARGIN, REACH, cut
from making import write_or_check
from numpy.typing import NDArray
from observation import ROWS, Tone, synthesise
from onnx import TensorProto, helper, numpy_helper

HERE = Path(__file__).resolve().parent
OPSET, IR_VERSION = 17, 8
LEVELS = 4
LOWEST = np.float32(-3e38)
TO_END = 2**62

SAMPLE_CHANNELS, SAMPLE_UNIT, SAMPLE_SNR = 12_288, 4096, 25.0
SAMPLE_TONES = (
    Tone(1500, 40, 60.0),
    Tone(4000, 300, 80.0),  # goes on in the next unit
    Tone(6000, 0, 30.0),  # no drift, like a source on Earth: not a hit
    Tone(7700, -7, 35.0),
    Tone(9000, -351, 50.0),
    Tone(11800, 120, 40.0),
)


class Nodes:
    """Nodes of a graph, each named by its number; constants are shared with the graph within."""

    def __init__(self, prefix: str, constants: dict[Any, tuple[str, NDArray[Any]]]) -> None:
        self.made: list[onnx.NodeProto] = []
        self._prefix, self.constants = prefix, constants

    def constant(self, value: Any, kind: Any = np.int64) -> str:
        """The name of a constant tensor."""
        array = np.asarray(value, kind)
        key = (array.dtype.str, array.shape, array.tobytes())
        return self.constants.setdefault(key, (f"c{len(self.constants)}", array))[0]

    def add(self, operator: str, *inputs: str, name: str = "", **attributes: Any) -> str:
        """Add a node; the name of its output."""
        output = name or f"{self._prefix}{len(self.made)}"
        self.made.append(helper.make_node(operator, list(inputs), [output], **attributes))
        return output

    def window(self, tensor: str, row: int, start: int, end: int | str) -> str:
        """``tensor[:, row, start:end]`` as [n, 1, width]: the early or late halves of pairs."""
        ends = end if isinstance(end, str) else self.constant([row + 1, end])
        return self.add("Slice", tensor, self.constant([row, start]), ends, self.constant([1, 2]))


def tree_path(line: int, rows: int = ROWS) -> list[int]:
    """How far the tree has shifted each spectrum of the line that ends ``line`` channels on."""
    if rows == 1:
        return [0]
    half = tree_path(line // 2, rows // 2)
    return half + [(line + 1) // 2 + shift for shift in half]


def block_body(outer: Nodes, padded: str, channels: str) -> onnx.GraphProto:
    """One turn of the loop: the best of the 16 lines of one block, held against the best so far.

    ``padded``: the spectra one after the other, and a rest; ``channels`` [1]: how many each has.
    """
    nodes = Nodes("b", outer.constants)
    constant, add = nodes.constant, nodes.add
    first_width = outer.add("Sub", channels, constant([2 * REACH - ROWS + 2]))
    ends = [
        outer.add("Concat", constant([row + 1]), end, axis=0)
        for row, end in (
            (0, first_width),
            (1, first_width),
            (1, outer.add("Add", first_width, constant([1]))),
        )
    ]
    block = add("Sub", "turn", constant(BLOCKS))
    # Rows that are read as if they were `block` channels longer begin `block` further on each time.
    row = add("Add", channels, block)
    until = add("Add", add("Mul", row, constant([ROWS])), constant([REACH]))
    shifted = add("Slice", padded, constant([REACH]), until)
    pairs = add("Reshape", shifted, constant([ROWS // 2, 2, -1]))
    early = nodes.window(pairs, 0, 0, ends[0])
    lines = [
        add("Add", early, nodes.window(pairs, 1, 0, ends[1])),
        add("Add", early, nodes.window(pairs, 1, 1, ends[2])),
    ]
    for level in range(2, LEVELS + 1):
        width = len(lines)
        longer = []
        for line, sums in enumerate(lines):
            pairs = add("Reshape", sums, constant([ROWS >> level, 2, -1]))
            early = nodes.window(pairs, 0, 0, -width)
            for shift in (line, line + 1):
                end = shift - width or TO_END
                longer.append(add("Add", early, nodes.window(pairs, 1, shift, end)))
        lines = longer
    # No drift at all is the first line of block 0 and the last of the one before: not searched.
    zero, lowest = constant(0, np.float32), constant(LOWEST, np.float32)
    for line, still in ((0, 0), (ROWS - 1, -1)):
        out = add("Where", add("Equal", block, constant(still)), lowest, zero)
        lines[line] = add("Add", lines[line], out)
    best = add("Reshape", add("Max", *lines), constant([-1]))
    add("Where", add("Greater", best, "sum"), block, "block", name="next_block")
    add("Max", best, "sum", name="next_sum")
    add("Identity", "on", name="still_on")
    value = helper.make_tensor_value_info
    sums_and_blocks = ((TensorProto.FLOAT, "sum"), (TensorProto.INT64, "block"))
    return helper.make_graph(
        nodes.made,
        "one_block",
        [
            value("turn", TensorProto.INT64, []),
            value("on", TensorProto.BOOL, []),
            *(value(name, kind, ["width"]) for kind, name in sums_and_blocks),
        ],
        [
            value("still_on", TensorProto.BOOL, []),
            *(value(f"next_{name}", kind, ["width"]) for kind, name in sums_and_blocks),
        ],
    )


def add_hits(nodes: Nodes, padded: str, channels: str) -> None:
    """From the best sum and block of every channel to the hits: above the threshold, and nothing
    better near them."""
    constant, add = nodes.constant, nodes.add
    ratio = add("Div", add("Sub", "sums", "median"), "deviation")
    best, length = ratio, 1
    while length < 2 * APART:  # the best of 2, 4, 8, ... channels from each on
        step = min(length, 2 * APART - length)
        early = add("Slice", best, constant([0]), constant([-step]))
        late = add("Slice", best, constant([step]), constant([TO_END]))
        best, length = add("Max", early, late), length + step
    middle = add("Slice", ratio, constant([APART]), constant([1 - APART]))
    above = add("Greater", middle, "threshold")
    hit = add("And", above, add("GreaterOrEqual", middle, best))
    # The last one is a channel of the margin: the window has an even number of them.
    hit = add("Slice", hit, constant([0]), constant([-1]))
    place = add("Add", add("Reshape", add("NonZero", hit), constant([-1])), constant(APART))
    add("Add", place, constant(REACH), name="channel")
    add("Gather", ratio, place, name="snr")

    # All 16 lines of each hit's block, added up in the order in which the tree did.
    block = add("Unsqueeze", add("Gather", "blocks", place), constant([1, 2]))
    rows = np.arange(ROWS)
    paths = constant([[tree_path(line) for line in rows]])
    drifted = add("Add", paths, add("Mul", block, constant(rows)))
    begins = add("Add", add("Mul", channels, constant(rows)), constant(REACH))
    places = add("Add", add("Add", drifted, begins), add("Unsqueeze", place, constant([1, 2])))
    sums = add("Gather", padded, places)
    for level in range(1, LEVELS + 1):
        pairs = add("Reshape", sums, constant([-1, ROWS, ROWS >> level, 2]))
        halves = [add("Gather", pairs, constant(half), axis=3) for half in (0, 1)]
        sums = add("Add", *halves)
    sums = add("Reshape", sums, constant([-1, ROWS]))
    begin = add("Mul", add("Reshape", block, constant([-1, 1])), constant(ROWS - 1))
    drifts = add("Add", begin, constant(rows))
    still = add("Equal", drifts, constant(0))
    moving = add("Where", still, constant(LOWEST, np.float32), sums)
    line = add("ArgMax", moving, axis=1, keepdims=1)
    add("Reshape", add("Add", begin, line), constant([-1]), name="drift")


def model() -> bytes:
    """The model: ``power`` float32 [16, channels] and three numbers in, hits out."""
    constants: dict[Any, tuple[str, NDArray[Any]]] = {}
    nodes = Nodes("n", constants)
    constant, add = nodes.constant, nodes.add
    flat = add("Reshape", "power", constant([-1]))
    rest = constant(np.zeros(ROWS * BLOCKS + REACH), np.float32)
    padded = add("Concat", flat, rest, axis=0)
    channels = add("Slice", add("Shape", "power"), constant([1]), constant([2]))
    body = block_body(nodes, padded, channels)
    width = add("Sub", channels, constant([2 * REACH]))
    begin = [add("Expand", constant(LOWEST, np.float32), width), add("Expand", constant(0), width)]
    loop = [constant(2 * BLOCKS), "", *begin]
    nodes.made.append(helper.make_node("Loop", loop, ["sums", "blocks"], body=body))
    add_hits(nodes, padded, channels)

    value = helper.make_tensor_value_info
    numbers = ("median", "deviation", "threshold")
    graph = helper.make_graph(
        nodes.made,
        "seti",
        [
            value("power", TensorProto.FLOAT, [ROWS, "channels"]),
            *(value(name, TensorProto.FLOAT, []) for name in numbers),
        ],
        [
            value("channel", TensorProto.INT64, ["hits"]),
            value("drift", TensorProto.INT64, ["hits"]),
            value("snr", TensorProto.FLOAT, ["hits"]),
        ],
        [numpy_helper.from_array(array, name) for name, array in constants.values()],
        doc_string="Finds narrow signals that drift, in a spectrogram of 16 spectra.",
    )
    made = helper.make_model(
        graph,
        producer_name="testnet/jobs/seti/make.py",
        opset_imports=[helper.make_opsetid("", OPSET)],
        ir_version=IR_VERSION,
    )
    onnx.checker.check_model(made, full_check=True)
    data: bytes = made.SerializeToString(deterministic=True)
    return data


def make() -> dict[str, bytes]:
    """All files of this folder that are made, by name."""
    files = {"seti.onnx": model()}
    observation = synthesise(SAMPLE_CHANNELS, SAMPLE_TONES, seed=1)
    for number, unit in enumerate(cut(observation, SAMPLE_SNR, SAMPLE_UNIT)):
        assert unit.first == number * SAMPLE_UNIT - MARGIN
        packed = io.BytesIO()
        np.savez_compressed(packed, **unit.arrays)
        files[f"sample/{number}.npz"] = packed.getvalue()
    return files


if __name__ == "__main__":
    raise SystemExit(write_or_check(HERE, make()))
