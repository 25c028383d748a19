"""Measure a first run of ``embed`` and its repeat, on a small and a large table.

``python -m tests.bench.repeat [SMALL LARGE]`` prints seconds, processor seconds, the command's peak
memory, and the disk at its peak and afterwards. The repeat has 100 more rows and one corrected, and
is shuffled. The model gives 384 floats and costs almost nothing, and the publisher computes alone.
The exit code is 1 if memory grows more than 1.5 times, or time 1.2 times as fast as the rows.
"""

import json
import os
import shutil
import subprocess
import sys
import time
from contextlib import chdir, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import onnx
from onnx import numpy_helper

from p2pfleet.local.fork_server import PROGRAM
from tests.tasks import tiny

WIDTH, WORDS = 384, tiny.WORDS[5:10]
LOOPBACK = 'listen = ["/ip4/127.0.0.1/tcp/0"]\nmdns = false\nupnp = false\n'
EMBED = "embed model --column text --output out.parquet --own-cores 2 --json"


def set_up():
    model = onnx.load(tiny.text_model(Path("model")) / "model.onnx")
    table = np.random.default_rng(0).normal(size=(len(tiny.WORDS), WIDTH)).astype(np.float32)
    model.graph.initializer[0].CopyFrom(numpy_helper.from_array(table, "table"))
    model.graph.output[0].type.tensor_type.shape.dim[2].dim_value = WIDTH
    onnx.save(model, "model/model.onnx")
    Path("data").mkdir(mode=0o700)
    Path("data/node.toml").write_text(LOOPBACK)
    create = "network", "create", "net.toml", "--name", "alone", "--testnet"
    subprocess.run([*PROGRAM, *create], check=True, capture_output=True)


def text(number):
    return " ".join(WORDS[number // 5**at % 5] for at in range(10))


def run(numbers, reused, empty):
    with Path("in.csv").open("w") as file:
        print("id,text", file=file)
        file.writelines(f"{number}, {text(number)}\n" for number in map(int, numbers))
    place = "--data-dir", "data", "--network", "net.toml"
    return embed(["in.csv", *place], len(numbers), reused, empty)


def embed(arguments, rows, reused, empty):
    began, before, memory, disk = time.monotonic(), sum(os.times()[2:4]), 0, 0
    with Path("out.json").open("w") as document, Path("log").open("w") as log:
        command = subprocess.Popen(
            [*PROGRAM, *EMBED.split(), *arguments], stdout=document, stderr=log
        )
        while command.poll() is None:
            with suppress(OSError, IndexError):
                status = Path(f"/proc/{command.pid}/status").read_text()
                memory = int(status.split("VmHWM:")[1].split()[0])
            disk = max(disk, shutil.disk_usage(".").used - empty)
            time.sleep(0.2)
    assert not command.returncode, Path("log").read_text()
    done = json.loads(Path("out.json").read_text())
    assert (done["reused"], done["rows"]) == (reused, {"total": rows, "failed": 0})
    return {
        "seconds": round(time.monotonic() - began, 1),
        "processor_s": round(sum(os.times()[2:4]) - before, 1),
        "memory_mib": memory >> 10,
        "peak_disk_mib": disk >> 20,
        "kept_mib": sum(file.stat().st_size for file in Path("data").rglob("*")) >> 20,
        "file_mib": Path("out.parquet").stat().st_size >> 20,
    }


def measure(rows):
    with TemporaryDirectory(prefix="p2pfleet-bench-") as folder, chdir(folder):
        set_up()
        empty = shutil.disk_usage(".").used
        shuffled = np.random.default_rng(0).permutation(rows + 100) + 1
        runs = {"first": run(range(rows), 0, empty), "repeat": run(shuffled, rows - 1, empty)}
    print(f"{rows:,} rows:", runs, flush=True)
    return runs


def main(small=200_000, large=2_000_000):
    few, many, missed = measure(small), measure(large), False
    for name in few:
        memory, seconds = (many[name][one] / few[name][one] for one in ("memory_mib", "seconds"))
        print(f"{name}: {memory:.2f} times the memory, {seconds:.1f} times the time")
        missed |= memory > 1.5 or seconds > 1.2 * large / small
    return missed


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
