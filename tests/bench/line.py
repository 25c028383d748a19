"""Measure a publisher's costs on an emulated home line when volunteers compute the whole job.

    python -m tests.bench.line sentences|pictures|copies|prompts|slow|dozen [--quick]

The figures of one run are printed as JSON. The models are light, so that two cores can stand in for
many machines. Costs per row cover a whole job, after a small job has distributed the model.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
from msgspec.structs import replace

from p2pfleet.adapters.network.bulk.compression import wire_bytes
from p2pfleet.sim.home.run import run as simulate
from p2pfleet.sim.home.setting import WORKLOADS, Setting
from p2pfleet.system import usable_cores
from p2pfleet.tables.inputs.bundle_file import read_bundles
from p2pfleet.tasks.classify import Classify
from p2pfleet.tasks.task import prepare_task
from tests.bench import line_loads as loads
from tests.bench.line_network import home_line
from tests.generation.tiny_model import write_model

Figures = dict[str, float]
Write = Callable[[Path, int, int], Path]
VOLUNTEERS = 4
PICTURE_WORDS = 224 * 224 * 3 // 4
SLOWER = 20
LIGHT_RESNET_US = 1_000
SCORES_BYTES = 4 * 1_000


def per_row(folder: Path, task: list[object], write: Write, rows: int) -> Figures:
    """Return a task's costs divided by its rows."""
    with home_line(folder / "nodes", [()] * VOLUNTEERS) as line:
        for seed, count in enumerate((16, rows)):
            inputs = write(folder / f"rows-{seed}.txt", count, seed)
            took = line.by_volunteers(*task, inputs, "--output", folder / f"{seed}.parquet")
    return {name: value / rows for name, value in took.items()}


def sentences(folder: Path, quick: bool) -> Figures:
    task = ["embed", "--anew", loads.light_minilm(folder / "model")]
    return per_row(folder, task, loads.write_sentences, 200 if quick else 20_000)


def pictures(folder: Path, quick: bool) -> Figures:
    task = ["classify", "--anew", loads.light_resnet(folder / "model")]
    return per_row(folder, task, loads.write_photos, 20 if quick else 1_000)


def prompts(folder: Path, quick: bool) -> Figures:
    write_model(folder / "model", ends=())
    task = ["generate", "--anew", "--max-tokens", 64, folder / "model"]
    return per_row(folder, task, loads.write_prompts, 20 if quick else 4_000)


def _arrays(folder: Path, count: int, width: int) -> list[object]:
    """Write a model and inputs that do not compress; return the arguments of ``submit``."""
    noise = np.random.default_rng(0).integers(-(2**31), 2**31, (count, width), np.int32)
    np.save(folder / "x.npy", noise)
    model = loads.largest(folder / "model.onnx", width)
    return ["submit", model, folder / "x.npy", "--split", "0:1"]


def copies(folder: Path, quick: bool) -> Figures:
    """One publisher stays online, and one detaches, so that three volunteers keep every pack."""
    count, figures = 40 if quick else 600, {}
    job = [*_arrays(folder, count, PICTURE_WORDS), "--shards", 2]
    for name in ("online", "detached"):
        with home_line(folder / name, [()] * 8) as line:
            output = "--output", folder / f"{name}.npz"
            if name == "online":
                sent = line.by_volunteers(*job, *output)["sent"]
            else:
                sent = line.detached(*job)["sent"]
        figures[name] = sent / (4 * count * PICTURE_WORDS)
    return figures


def dozen(folder: Path, quick: bool) -> Figures:
    """Run a first job on twelve nodes, and simulate it from its sizes alone."""
    rows = 20 if quick else 2_000
    model = loads.light_resnet(folder / "model", weights_mb=30)
    photos = loads.write_photos(folder / "photos", rows, 0)
    with home_line(folder / "nodes", [()] * 11) as line:
        real = line.by_volunteers(
            "classify", "--anew", model, photos, "--output", folder / "labels.parquet"
        )
    sample = prepare_task(Classify(), model, sorted(photos.iterdir())[:20], folder)
    job = replace(
        WORKLOADS["resnet"],
        rows=rows,
        row_us=LIGHT_RESNET_US,
        sent_bytes=sum(wire_bytes(item) for _, item in read_bundles(sample.inputs)) // 20,
        output_bytes=SCORES_BYTES,
        received_bytes=SCORES_BYTES,
        model_bytes=wire_bytes(sample.model.read_bytes()),
    )
    network = Setting(
        volunteers=11, slots=1, speeds=(1, 1), classes=1, cores=usable_cores(), own_cores=0,
        latency_ms=(0, 0), arrive_s=0, stay_s=0, headers=False,
    )  # fmt: skip
    found = simulate(job, network, 0)
    simulated = {
        "sent": found.sent_bytes,
        "received": found.received_bytes,
        "seconds": found.seconds,
    }
    return real | {f"simulated {name}": value for name, value in simulated.items()}


def slow(folder: Path, quick: bool) -> Figures:
    """Units wait instead of computing: a second, or twenty on the further volunteer."""
    job, figures = _arrays(folder, 8 if quick else 80, 1), {}
    for name, further in (("without", []), ("with", [("--slow", SLOWER)])):
        with home_line(folder / name, [("--slow", 1)] * VOLUNTEERS + further) as line:
            figures[name] = line.by_volunteers(*job, "--output", folder / f"{name}.npz")["job_s"]
    return figures


MEASURES = {one.__name__: one for one in (sentences, pictures, prompts, copies, slow, dozen)}

if __name__ == "__main__":
    with TemporaryDirectory(prefix="p2pfleet-bench-") as temporary:
        print(json.dumps(MEASURES[sys.argv[1]](Path(temporary), "--quick" in sys.argv)))
