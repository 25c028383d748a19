"""Measure how far numeric classes differ on a published model, in float32 and quantised.

    python -m tests.masked_cpus.minilm

prints the figures of "Quantised models" in ``protocol/comparison.md``. The model comes from the
model hub; the sentences are the first paragraphs of docstrings in Python's standard library.
"""

from __future__ import annotations

import functools
import itertools
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.linalg import norm

from p2pfleet.core.model.comparison import Tolerance
from p2pfleet.runtime.executor.comparison import verdict
from tests.masked_cpus.levels import LEVELS
from tests.masked_cpus.package import build
from tests.sandbox.models import bundle

CHECKOUT = Path(__file__).parents[2]
sys.path += [str(CHECKOUT / "testnet" / "jobs"), str(CHECKOUT / "testnet" / "jobs" / "embed")]

MODEL = "Xenova/all-MiniLM-L6-v2"
FLOAT32, QUANTISED = "onnx/model.onnx", "onnx/model_quantized.onnx"

Array = np.ndarray[Any, Any]


@functools.cache
def hub_file(name: str) -> Path:
    """Download a file of the model, or take it from the hub client's cache."""
    from packages import fetch_from_hub

    return fetch_from_hub(MODEL, name)


def sentences() -> list[str]:
    """Return about 440 distinct English sentences."""
    from embed import described_functions

    return list(dict.fromkeys(described_functions().values()))


def tokenised(texts: Sequence[str]) -> dict[str, Array]:
    """Build the model's inputs for ``texts``, padded to the longest one."""
    from embed import load_tokenizer

    tokenizer = load_tokenizer(hub_file("tokenizer.json"))
    tokenizer.enable_padding()
    found = tokenizer.encode_batch(list(texts))
    return {
        "input_ids": np.array([one.ids for one in found], np.int64),
        "attention_mask": np.array([one.attention_mask for one in found], np.int64),
        "token_type_ids": np.array([one.type_ids for one in found], np.int64),
    }


_RUN = """
import sys
import numpy as np
import p2pfleet
from p2pfleet.sandbox.inside.model import open_session
from p2pfleet.sandbox.inside.numeric import numeric_class
model, target, *units = sys.argv[1:]
session = open_session(open(model, "rb").read())
np.savez(target, *(session.run(None, dict(np.load(unit)))[0] for unit in units))
print(numeric_class().hex())
"""


def run(package: Path, model: Path, units: Sequence[Path]) -> tuple[str, list[Array]]:
    """Return the numeric class of the onnxruntime in ``package``, and its output for each unit."""
    paths = os.pathsep.join(map(str, (package, CHECKOUT)))
    with tempfile.TemporaryDirectory() as folder:
        target = Path(folder, "outputs.npz")
        done = subprocess.run(
            [sys.executable, "-P", "-c", _RUN, model, target, *units],
            env=os.environ | {"PYTHONPATH": paths, "ORT_DISABLE_TELEMETRY": "1"},
            stdout=subprocess.PIPE,
            text=True,
            timeout=600,
            check=True,
        )
        with np.load(target) as outputs:
            return done.stdout.strip(), list(outputs.values())


def write_units(folder: Path, texts: Sequence[str], size: int) -> list[Path]:
    """Write one input file for every ``size`` texts."""
    folder.mkdir(exist_ok=True)
    paths = []
    for start in range(0, len(texts), size):
        paths.append(folder / f"{size}-{start:04d}.npz")
        arrays: dict[str, Any] = tokenised(texts[start : start + size])
        np.savez(paths[-1], **arrays)
    return paths


def _static(target: Path, units: Sequence[Path]) -> Path:
    """Quantise the float32 file statically, calibrated on ``units``."""
    from onnxruntime import quantization

    class Units(quantization.CalibrationDataReader):
        feeds = (dict(np.load(unit)) for unit in units)

        def get_next(self) -> dict[str, Array] | None:
            return next(self.feeds, None)

    quantization.quantize_static(
        hub_file(FLOAT32), target, Units(), op_types_to_quantize=["MatMul"],
        activation_type=quantization.QuantType.QUInt8, weight_type=quantization.QuantType.QUInt8,
    )  # fmt: skip
    return target


def _compared(ones: Sequence[Array], others: Sequence[Array]) -> str:
    pairs = list(zip(ones, others, strict=True))
    apart = [np.abs(a - b).max() / min(np.abs(a).max(), np.abs(b).max()) for a, b in pairs]
    errors = [norm(a - b) / min(norm(a), norm(b)) for a, b in pairs]
    labels = [(a.argmax(-1), b.argmax(-1)) for a, b in pairs]
    flips = [a != b for a, b in labels]
    return (
        f"{np.count_nonzero(apart)} of {len(pairs)} units differ, by at most {max(apart):.2g} of "
        f"the largest element and {max(errors):.2g} in L2; different: {_different(pairs, False)}, "
        f"as quantised {_different(pairs, True)}; ArgMax flips in "
        f"{sum(map(np.sum, flips)) / sum(map(np.size, flips)):.1%} of all tokens, different as "
        f"quantised: {_different(labels, True)}"
    )


def _different(pairs: Sequence[tuple[Array, Array]], quantised: bool) -> int:
    """Count the units in which either side would hold the other's result against it."""
    bundles = ((bundle(y=a), bundle(y=b)) for a, b in pairs)
    return sum(
        "different" in (verdict(*way, Tolerance(), quantised=quantised) for way in (two, two[::-1]))
        for two in bundles
    )


def main(folder: Path) -> None:
    """Print the differences between every two numeric classes that this machine can imitate."""
    first = build("native", folder / "native")
    packages = [first, *(build(level, folder / level, like=first) for level in list(LEVELS)[1:])]
    texts = sentences()
    single, batches = (write_units(folder / "units", texts, size) for size in (1, 16))
    models = {
        "float32": hub_file(FLOAT32),
        "dynamic": hub_file(QUANTISED),
        "static": _static(folder / "static.onnx", batches[:4]),
    }
    for name, model in models.items():
        found = {one.name: run(one, model, [*single, *batches]) for one in packages}
        for (one, (kind, a)), (two, (other, b)) in itertools.combinations(found.items(), 2):
            head = f"{name}, {one} and {two} ({'one class' if kind == other else 'two classes'})"
            print(f"{head}, 1 sentence: {_compared(a[: len(single)], b[: len(single)])}")
            print(f"{head}, 16 sentences: {_compared(a[len(single) :], b[len(single) :])}")


if __name__ == "__main__":
    os.environ["ORT_DISABLE_TELEMETRY"] = "1"
    with tempfile.TemporaryDirectory() as scratch:
        main(Path(scratch))
