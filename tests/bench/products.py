"""Time a bare product with int8 weights: as the converter writes it, and in integers.

    python -m tests.bench.products

The integer form rounds each token to bytes, rounds the remainder again, and multiplies both as rows
of one product. p2pfleet does not use it (``protocol/generation.md``). Both forms compute the two
large products of a layer of SmolLM3-3B, in turn and on one thread. The rates are medians, by
processor time.
"""

import os
import time
from pathlib import Path
from tempfile import TemporaryDirectory

os.environ["ORT_DISABLE_TELEMETRY"] = "1"

import numpy as np
import onnx

from p2pfleet.convert.quantiser import Rounding, write_model
from p2pfleet.sandbox.inside.model import open_session, products_overflow

WIDTH, INNER, ROUNDS = 2048, 11008, 7
TWO_BYTES = """
    a# = Abs({x})
    m# = ReduceMax<axes = [1]>(a#)
    s# = Div(m#, most)
    v# = Div({x}, s#)
    w# = Round(v#)
    r# = Sub(v#, w#)
    h# = QuantizeLinear(w#, one, zero)
    l# = QuantizeLinear(r#, step, zero)
    q# = Concat<axis = 0>(h#, l#)
    p# = com.microsoft.MatMulIntegerToFloat(q#, codes#, one, scales#, zero, zeros#)
    high#, low# = Split<axis = 0>(p#)
    f# = Mul(low#, step)
    t# = Add(high#, f#)
    {y} = Mul(t#, s#)
"""


def model(product, arrays):
    nodes = product.replace("#", "0").format(x="input_ids", y="inner")
    nodes += product.replace("#", "1").format(x="inner", y="y")
    found = onnx.parser.parse_model(
        '<ir_version: 9, opset_import: ["": 17, "com.microsoft": 1]>'
        f"layer (float[n, {WIDTH}] input_ids) => (float[n, {WIDTH}] y) {{ {nodes} }}"
    )
    for name, values in arrays.items():
        found.graph.initializer.append(onnx.numpy_helper.from_array(np.asarray(values), name))
    return found


def sessions(matrices):
    rounding, floats = Rounding("int8"), {}
    arrays = dict(zip(("most", "one", "step"), np.float32([127, 1, 1 / 254]), strict=True))
    for n, rows in enumerate(matrices):
        codes, arrays[f"scales{n}"] = rounding.parts(rows)
        arrays[f"codes{n}"] = (codes ^ 128).view(np.int8).T
        arrays[f"zeros{n}"], floats[f"w{n}"] = np.zeros(len(rows), np.int8), rows.T
    with TemporaryDirectory() as folder:
        write_model(model("{y} = MatMul({x}, w#) ", floats), {}, rounding, Path(folder))
        tiled = onnx.load(Path(folder, "model.onnx"))
    forms = tiled, model(TWO_BYTES, arrays | {"zero": np.uint8(128)})
    return [open_session(one.SerializeToString()) for one in forms]


def main():
    random = np.random.default_rng(0)
    both = sessions([random.standard_normal(s, "f4") for s in ((INNER, WIDTH), (WIDTH, INNER))])
    print("uint8 times int8 overflows here:", products_overflow())
    for rows in (1, 8, 32, 128, 512):
        feeds, seconds = {"input_ids": random.standard_normal((rows, WIDTH), "f4")}, []
        (right,), (found,) = (one.run(None, feeds) for one in both)
        assert np.abs(found - right).max() < 1e-3 * np.abs(right).max()
        for session in both * ROUNDS:
            began = time.thread_time()
            session.run(None, feeds)
            seconds.append(time.thread_time() - began)
        tiles, two = 4e-9 * rows * WIDTH * INNER / np.median(np.reshape(seconds, (-1, 2)), 0)
        print(
            f"{rows} rows: tiles {tiles:.1f} GFLOPS, two bytes {two:.1f}, ratio {two / tiles:.2f}"
        )


if __name__ == "__main__":
    main()
