"""Time a whole ``generate --gpu --local`` with its checks, from the command's start to its end.

    python -m tests.bench.gpu_job FOLDER ROWS [text|sampled|choices] [--stand-in]

FOLDER is a converted language model at int4. The device and the Python are those of
``make test-gpu``. With ``--stand-in``, the GPU answers at once, which shows the limit that the
processor sets. The model is then a copy whose layers add nothing, so that the stand-in can know its
answers. The processor needs as long for that copy as for the original.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import onnx

from tests.native_gpu.environment import CHECKOUT, DEVICE, PYTHON

TOKENS = 64
WORKS = {
    "text": ["--max-tokens", str(TOKENS)],
    "sampled": ["--max-tokens", str(TOKENS), "--temperature", "0.7"],
    "choices": ["--choices", "fiction,news,science"],
}


def without_layers(model, copy):
    """Copy a model, and set the scales of all its int4 products to zero."""
    shutil.copytree(model, copy)
    graph = onnx.load(copy / "model.onnx", load_external_data=False).graph
    scales = {node.input[2] for node in graph.node if node.op_type == "MatMulNBits"}
    data = np.memmap(copy / "model.onnx.data", np.uint8, "r+")
    for tensor in (one for one in graph.initializer if one.name in scales):
        entries = {one.key: one.value for one in tensor.external_data}
        data[int(entries["offset"]) :][: int(entries["length"])] = 0
    data.flush()
    return copy


def main(given, folder):
    model, python = given.folder.resolve(), PYTHON
    if given.stand_in:
        model, python = without_layers(model, folder / "model"), folder / "python"
        script = CHECKOUT / "tests/native_gpu/stand_in.py"
        python.write_text(f'#!/bin/sh\nexec "{PYTHON}" "{script}" "$@"\n')
        python.chmod(0o755)
    prompt = "Write a short story number {} about a lighthouse keeper who finds {} bottles.\n"
    (folder / "in.txt").write_text("".join(prompt.format(7919 * n, n) for n in range(given.rows)))
    variables = {"P2PFLEET_GPU_PYTHON": str(python), "P2PFLEET_GPU_DEVICE": DEVICE}
    variables |= {"XDG_CACHE_HOME": str(folder / "cache"), "PYTHONPATH": str(CHECKOUT)}
    command = [sys.executable, "-m", "p2pfleet", "generate", model, "in.txt", "--anew"]
    command += WORKS[given.work]
    command += ["--no-think", "--gpu", "--local", "--json", "--output", "out.jsonl"]
    began = time.monotonic()
    found = json.loads(subprocess.check_output(command, cwd=folder, env=os.environ | variables))
    seconds = time.monotonic() - began
    rows = map(json.loads, (folder / "out.jsonl").read_text().splitlines())
    tokens = sum(row["completion_tokens"] for row in rows)
    print(
        f"{given.work}: {given.rows:,} rows in {seconds:,.0f} s, {given.rows / seconds:,.1f} rows "
        f"and {tokens / seconds:,.0f} tokens a second; the GPU answered "
        f"{found['gpu']['work']['units']:,}; {found['basis']}"
    )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("folder", type=Path)
    parser.add_argument("rows", type=int)
    parser.add_argument("work", nargs="?", choices=WORKS, default="text")
    parser.add_argument("--stand-in", action="store_true")
    with TemporaryDirectory(prefix="p2pfleet-bench-") as temporary:
        main(parser.parse_args(), Path(temporary))
