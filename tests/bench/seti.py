"""The job ``testnet/jobs/seti`` beside turbo_seti, on the same observation.

    python tests/bench/seti.py [--channels 1048576] [--signals 160] [--output FILE]

setigen makes the observation: signals of every drift, strength and shape, in a file like those of
Breakthrough Listen. Both programs search it at the same threshold with one thread. turbo_seti does
not run with the numpy that p2pfleet has, so it lives with setigen in an environment of its own,
which this script makes in ``.cache/`` (setuptools below 81, because that has ``pkg_resources``).

Exit code 0 only if the job finds whatever turbo_seti finds, with a drift within one step and a
frequency within one channel, and at most 3 % more.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import subprocess
import sys
import tempfile
import time
import tomllib
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).parents[2] / "testnet" / "jobs" / "seti"))

import numpy as np
import onnxruntime
from cutting import Hit, cut, hits_of
from observation import Observation, read_filterbank

from p2pfleet.sandbox.inside.model import open_session

CHECKOUT = Path(__file__).parents[2]
MODEL = CHECKOUT / "testnet" / "jobs" / "seti" / "seti.onnx"
ENVIRONMENT = CHECKOUT / ".cache" / "turbo-seti"
PROJECT = tomllib.loads((CHECKOUT / "pyproject.toml").read_text("utf-8"))["project"]
PACKAGES = PROJECT["optional-dependencies"]["seti"]
MAX_DRIFT_HZ_S = 4.0
EXTRA_MAX = 0.03


def peer_python() -> Path:
    """The interpreter of an environment with turbo_seti and setigen, which is made if need be."""
    python = ENVIRONMENT / "bin" / "python"
    ready = ENVIRONMENT / "ready"
    if not ready.exists() or ready.read_text() != "\n".join(PACKAGES):
        print("installing turbo_seti and setigen", file=sys.stderr)
        subprocess.run([sys.executable, "-m", "venv", "--clear", ENVIRONMENT], check=True)
        subprocess.run([python, "-m", "pip", "install", "--quiet", *PACKAGES], check=True)
        ready.write_text("\n".join(PACKAGES))
    return python


def ask_peer(folder: Path, options: argparse.Namespace) -> dict[str, Any]:
    """What is in the observation that was written to ``folder``, and turbo_seti's hits."""
    words = (
        folder, options.channels, options.signals, options.seed, options.snr, MAX_DRIFT_HZ_S,
        options.coarse,
    )  # fmt: skip
    done = subprocess.run(
        [peer_python(), Path(__file__).with_name("seti_peer.py"), *map(str, words)],
        env=os.environ | {"NUMBA_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode:
        raise SystemExit(f"turbo_seti failed:\n{done.stderr[-2000:]}")
    answer: dict[str, Any] = json.loads((folder / "turbo_seti.json").read_text())
    return answer


def search(
    file: Path, snr: float, coarse: int
) -> tuple[Observation, list[Hit], dict[str, float | int]]:
    """The job's hits in a file, with the session that a volunteer has, and what it took; as with
    turbo_seti, reading the file is a part of that."""
    session = open_session(MODEL.read_bytes())
    names = [output.name for output in session.get_outputs()]
    wall, processor = time.monotonic(), time.process_time()
    observation = read_filterbank(file)
    hits, units, sent = [], 0, 0
    for unit in cut(observation, snr, coarse=coarse):
        hits += hits_of(unit.first, dict(zip(names, session.run(names, unit.arrays), strict=True)))
        units += 1
        sent += sum(array.nbytes for array in unit.arrays.values())
    return (
        observation,
        sorted(hits),
        {
            "wall_s": round(time.monotonic() - wall, 2),
            "processor_s": round(time.process_time() - processor, 2),
            "units": units,
            "input_mb": round(sent / 1e6, 1),
        },
    )


def compare(observation: Observation, ours: list[Hit], theirs: list[dict[str, Any]]) -> Any:
    """Who found what: pairs within one channel and one step of drift."""
    left = list(ours)
    missing, snr_apart, exact = [], [], 0
    for hit in theirs:
        channel = (hit["mhz"] - observation.first_mhz) * 1e6 / observation.step_hz
        drift = hit["drift"] / observation.drift_step_hz_s
        # The file names frequencies to 1 Hz, a third of a channel.
        near = [
            one for one in left if abs(one.channel - channel) < 1.5 and abs(one.drift - drift) < 1.5
        ]
        if not near:
            missing.append(hit)
            continue
        best = min(near, key=lambda one: abs(one.channel - channel) + abs(one.drift - drift))
        left.remove(best)
        snr_apart.append(abs(best.snr - hit["snr"]))
        exact += abs(best.channel - channel) < 0.5 and abs(best.drift - drift) < 0.5
    return {
        "both": len(snr_apart),
        "to_the_channel_and_step": exact,
        "largest_difference_in_snr": round(max(snr_apart, default=0.0), 6),
        "only_turbo_seti": missing,
        "only_the_job": [
            {"channel": hit.channel, "drift": hit.drift, "snr": round(hit.snr, 3)} for hit in left
        ],
    }


def injected_found(observation: Observation, hits: list[Hit], injected: list[Any]) -> int:
    """How many of the signals that are in the observation have a hit where they begin."""
    channels = np.array([hit.channel for hit in hits])
    begins = [(one["mhz"] - observation.first_mhz) * 1e6 / observation.step_hz for one in injected]
    return sum(bool((abs(channels - begin) <= 3).any()) for begin in begins)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--channels", type=int, default=2**20)
    parser.add_argument("--signals", type=int, default=160)
    parser.add_argument("--coarse", type=int, default=4, help="coarse channels in the file")
    parser.add_argument("--snr", type=float, default=25.0)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--output", type=Path, help="write the result there as well")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        print("setigen and turbo_seti need about two minutes", file=sys.stderr)
        peer = ask_peer(folder, options)
        observation, hits, cost = search(folder / "observation.fil", options.snr, options.coarse)
    compared = compare(observation, hits, peer["hits"])
    held = not compared["only_turbo_seti"] and (
        len(compared["only_the_job"]) <= EXTRA_MAX * len(peer["hits"])
    )
    result = {
        "observation": {
            "channels": options.channels, "spectra": len(observation.power),
            "coarse_channels": options.coarse, "signals": options.signals, "seed": options.seed,
        },
        "snr": options.snr,
        "max_drift_hz_s": MAX_DRIFT_HZ_S,
        "hits": {"turbo_seti": len(peer["hits"]), "job": len(hits), **compared},
        "signals_found": {
            "turbo_seti": injected_found(
                observation, theirs_as_hits(observation, peer["hits"]), peer["injected"]
            ),
            "job": injected_found(observation, hits, peer["injected"]),
        },
        "turbo_seti": {
            "wall_s": round(peer["wall_s"], 2), "processor_s": round(peer["processor_s"], 2),
            **peer["versions"],
        },
        "job": {**cost, "onnxruntime": onnxruntime.__version__},
        "held": held,
        "machine": f"{platform.machine()}, {os.cpu_count()} cores",
    }  # fmt: skip
    text = json.dumps(result, indent=2) + "\n"
    print(text, end="")
    if options.output:
        options.output.write_text(text, encoding="utf-8")
    return 0 if held else 1


def theirs_as_hits(observation: Observation, theirs: list[dict[str, Any]]) -> list[Hit]:
    """turbo_seti's hits by channel and step."""
    return [
        Hit(
            round((hit["mhz"] - observation.first_mhz) * 1e6 / observation.step_hz),
            round(hit["drift"] / observation.drift_step_hz_s),
            hit["snr"],
        )
        for hit in theirs
    ]


if __name__ == "__main__":
    raise SystemExit(main())
