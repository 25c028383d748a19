"""Nodes under continuous small jobs: is anything lost, does anything grow?

    python tests/bench/steady_load.py [--minutes 10] [--nodes 5] [--output FILE.json]

Real processes on loopback. Every few seconds a job of a few small units is published; every
certified output is compared with plain onnxruntime's. Once in ten seconds each node's tasks, file
descriptors and connections are read from its control socket, its threads and its own memory
(resident, without the pages of files) from the system. That begins when so many jobs have ended as
a node remembers: until then its memory grows as it should, and the jobs run several at a time. At
the end a straight line is laid through the second half of each series (in the first, caches fill),
and its slope an hour is printed. "Flat" means: in a day the slope would add less than a fifth of
what is there, or it is less than what the scatter of the series can make.
"""

from __future__ import annotations

import argparse
import json
import platform
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import onnxruntime
import psutil
from onnx import TensorProto, helper

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.state.node.job_registry import ENDED_MAX

SERIES = ("memory_mb", "tasks", "open_files", "threads", "peers")
SAMPLE_S = 10.0
UNITS = 4
OUTPUTS = ["y", "sums"]
AT_ONCE = 8  # jobs, before anything is measured


def make_model(path: Path) -> None:
    """A MatMul of 32 x 32 with a constant, and its row sums."""
    weights = np.random.default_rng(7).standard_normal((32, 32)).astype(np.float32)
    graph = helper.make_graph(
        [
            helper.make_node("MatMul", ["x", "w"], ["y"]),
            helper.make_node("ReduceSum", ["y", "axes"], ["sums"], keepdims=0),
        ],
        "small",
        [helper.make_tensor_value_info("x", TensorProto.FLOAT, ["n", 32])],
        [
            helper.make_tensor_value_info("y", TensorProto.FLOAT, ["n", 32]),
            helper.make_tensor_value_info("sums", TensorProto.FLOAT, ["n"]),
        ],
        [
            onnx.numpy_helper.from_array(weights, "w"),
            onnx.numpy_helper.from_array(np.array([1], dtype=np.int64), "axes"),
        ],
    )
    model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=8)
    onnx.save(model, path)


def p2pfleet(*args: str) -> Any:
    """Run a command of the project and return its JSON document."""
    done = subprocess.run(
        [sys.executable, "-m", "p2pfleet.cli.main", *args, "--json"],
        check=True,
        stdout=subprocess.PIPE,
        timeout=180,
    )
    return json.loads(done.stdout)


def start_publisher(base: Path) -> tuple[subprocess.Popen[bytes], ControlClient]:
    folder = base / "publisher"
    process = subprocess.Popen(
        [
            sys.executable, "-m", "p2pfleet.cli.main", "run",
            "--network", str(base / "net" / "network.toml"),
            "--data-dir", str(folder), "--listen", "/ip4/127.0.0.1/tcp/0", "--profile", "publisher",
        ],
        stdout=subprocess.DEVNULL,
        stderr=(base / "publisher.log").open("wb"),
    )  # fmt: skip
    client = ControlClient(folder)
    deadline = time.monotonic() + 60
    while not client.alive():
        if process.poll() is not None or time.monotonic() > deadline:
            raise SystemExit((base / "publisher.log").read_text()[-2000:])
        time.sleep(0.2)
    return process, client


def clean_up_when_ended() -> None:
    """Let SIGTERM end the program like Ctrl-C does, so that no node outlives it."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))


def slope_per_hour(times: list[float], values: list[float]) -> float:
    """Least squares over the second half of the series."""
    start = len(times) // 2
    return float(np.polyfit(times[start:], values[start:], 1)[0]) * 3600


def run(minutes: float, nodes: int, output: Path | None) -> int:
    with tempfile.TemporaryDirectory(prefix="p2pfleet-steady-") as folder:
        return _run(Path(folder), minutes, nodes, output)


def _run(base: Path, minutes: float, nodes: int, output: Path | None) -> int:
    net = base / "net"
    p2pfleet("testnet", "up", "--nodes", str(nodes), "--dir", str(net))
    process: subprocess.Popen[bytes] | None = None
    try:
        process, publisher = start_publisher(base)
        clients = {path.name: ControlClient(path) for path in sorted(net.glob("node-*"))}
        clients["publisher"] = publisher
        jobs = Jobs(base, publisher)
        with ThreadPoolExecutor(AT_ONCE) as threads:
            for number, _ in enumerate(threads.map(jobs.run, range(ENDED_MAX)), 1):
                if number % 32 == 0:
                    print(f"{number} of the first {ENDED_MAX} jobs", file=sys.stderr)
        watch = Watch(clients)
        latencies: list[float] = []
        while watch.elapsed() < minutes * 60:
            if watch.look():
                print(f"{watch.elapsed():6.0f} s  {jobs}", file=sys.stderr)
            latencies.append(jobs.run(ENDED_MAX + len(latencies)))
        report = summarize(watch, watch.elapsed(), jobs, latencies)
        print_table(report)
        if output is not None:
            output.parent.mkdir(parents=True, exist_ok=True)
            output.write_text(json.dumps(report, indent=1) + "\n")
        return 0 if report["ok"] else 1
    finally:
        if process is not None:
            process.send_signal(signal.SIGTERM)
            process.wait(20)
        p2pfleet("testnet", "down", "--dir", str(net))


class Jobs:
    """Small jobs, and what became of them: every certified output is compared."""

    def __init__(self, base: Path, publisher: ControlClient) -> None:
        self._base = base
        self._publisher = publisher
        self._model = base / "small.onnx"
        make_model(self._model)
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = 1
        self._session = onnxruntime.InferenceSession(self._model, options)
        self._lock = threading.Lock()
        self.jobs = self.units = self.settled = self.wrong = 0

    def __str__(self) -> str:
        return f"{self.jobs} jobs, {self.settled}/{self.units} settled, {self.wrong} wrong"

    def run(self, number: int) -> float:
        """Publish a job and wait until it is over; the seconds that it took."""
        folder = self._base / f"job-{number}"
        folder.mkdir()
        random = np.random.default_rng(number)
        inputs = [random.standard_normal((8, 32)).astype(np.float32) for _ in range(UNITS)]
        paths = [folder / f"input-{unit}.npz" for unit in range(UNITS)]
        for path, x in zip(paths, inputs, strict=True):
            np.savez(path, x=x)
        start = time.monotonic()
        job = self._publisher.call(
            "submit",
            model=str(self._model),
            inputs=[str(path) for path in paths],
            name=f"steady {number}",
            lease_s=20,
            expires_h=0.05,
        )["job"]
        view = wait_for(self._publisher, job)
        seconds = time.monotonic() - start
        self._publisher.call("results", job=job, output=str(folder / "results"))
        wrong = sum(
            self._differs(folder / "results" / "outputs" / f"{unit:06d}.npz", x, f"{job} {unit}")
            for unit, x in enumerate(inputs)
        )
        shutil.rmtree(folder)
        with self._lock:
            self.jobs += 1
            self.units += UNITS
            self.settled += view["settled"]
            self.wrong += wrong
        return seconds

    def _differs(self, path: Path, x: np.ndarray, name: str) -> int:
        """How many of a unit's outputs are not onnxruntime's."""
        wrong = 0
        with np.load(path) as found:
            for output, value in zip(OUTPUTS, self._session.run(OUTPUTS, {"x": x}), strict=True):
                if not np.array_equal(found[output], value):
                    wrong += 1
                    difference = float(np.abs(found[output] - value).max())
                    print(f"{name} {output}: {difference}", file=sys.stderr)
        return wrong


class Watch:
    """What the nodes hold, every :data:`SAMPLE_S`."""

    def __init__(self, clients: dict[str, ControlClient]) -> None:
        self._clients = clients
        self._processes = {
            name: psutil.Process(client.call("status")["pid"]) for name, client in clients.items()
        }
        self._began = time.monotonic()
        self.times: list[float] = []
        self.series: dict[str, dict[str, list[float]]] = {
            name: {key: [] for key in (*SERIES, "cpu_s")} for name in clients
        }

    def elapsed(self) -> float:
        return time.monotonic() - self._began

    def look(self) -> bool:
        """Take a sample if it is time for one."""
        if self.elapsed() < len(self.times) * SAMPLE_S:
            return False
        self.times.append(self.elapsed())
        for name, client in self._clients.items():
            status = client.call("status")
            process = self._processes[name]
            status["threads"] = process.num_threads()
            memory = process.memory_info()
            # Pages of files come and go as the system likes; what grows is what a process wrote.
            status["memory_mb"] = (memory.rss - getattr(memory, "shared", 0)) / 2**20
            cpu = process.cpu_times()
            status["cpu_s"] = cpu.user + cpu.system
            for key, values in self.series[name].items():
                values.append(float(status[key]))
        return True


def wait_for(publisher: ControlClient, job: str) -> dict[str, Any]:
    deadline = time.monotonic() + 120
    while time.monotonic() < deadline:
        view: dict[str, Any] = publisher.call("job", job=job)
        if view["state"] != "active":
            return view
        time.sleep(0.1)
    raise P2pfleetError(f"The job {job} was not done in two minutes: {view}.")


def summarize(watch: Watch, seconds: float, jobs: Jobs, latencies: list[float]) -> dict[str, Any]:
    nodes = {}
    times = watch.times
    for name, values in watch.series.items():
        rows = {}
        for key in SERIES:
            slope = slope_per_hour(times, values[key])
            level = float(np.median(values[key]))
            flat = abs(slope) * 24 < max(level, 1) * 0.2 or abs(slope) < noise(values[key], seconds)
            # A slope through half an hour makes a leak of one connection that came or went.
            # Who ends with no more than it began with has none.
            flat = flat or (key != "memory_mb" and values[key][-1] - values[key][0] <= 2)
            rows[key] = {
                "first": values[key][0],
                "median": level,
                "last": values[key][-1],
                "slope_per_hour": round(slope, 3),
                "flat": flat,
            }
        rows["memory_mb"]["series"] = [round(value, 1) for value in values["memory_mb"]]
        cpu = values["cpu_s"]
        rows["cpu_share"] = {"mean": round((cpu[-1] - cpu[0]) / max(times[-1] - times[0], 1), 4)}
        nodes[name] = rows
    return {
        "what": f"{len(nodes) - 1} volunteers, a publisher, endless jobs of {UNITS} small units",
        "machine": f"{psutil.cpu_count()} cores, {platform.machine()}, {platform.system()}",
        "python": platform.python_version(),
        "onnxruntime": onnxruntime.__version__,
        "date": time.strftime("%Y-%m-%d"),
        "seconds": round(seconds, 1),
        "jobs": jobs.jobs,
        "units": jobs.units,
        "settled": jobs.settled,
        "wrong": jobs.wrong,
        "job_seconds": {
            "median": round(float(np.median(latencies)), 3),
            "p99": round(float(np.percentile(latencies, 99)), 3),
            "max": round(max(latencies), 3),
        },
        "ok": jobs.settled == jobs.units and jobs.wrong == 0,
        "nodes": nodes,
    }


def noise(values: list[float], seconds: float) -> float:
    """The slope an hour that the scatter of the series alone can make: one range over the run."""
    tail = values[len(values) // 2 :]
    return float(np.percentile(tail, 90) - np.percentile(tail, 10)) / (seconds / 2) * 3600


def print_table(report: dict[str, Any]) -> None:
    print(
        f"{report['seconds']:.0f} s, {report['jobs']} jobs, {report['settled']} of "
        f"{report['units']} units settled, {report['wrong']} wrong; a job takes "
        f"{report['job_seconds']['median']} s (median), {report['job_seconds']['max']} s at most"
    )
    print(f"{'node':<12}{'figure':<12}{'first':>9}{'median':>9}{'last':>9}{'slope/h':>10}  flat")
    for name, rows in report["nodes"].items():
        for key in SERIES:
            row = rows[key]
            print(
                f"{name:<12}{key:<12}{row['first']:>9.1f}{row['median']:>9.1f}{row['last']:>9.1f}"
                f"{row['slope_per_hour']:>10.2f}  {'yes' if row['flat'] else 'NO'}"
            )
        print(f"{name:<12}{'cpu':<12}{rows['cpu_share']['mean']:>9.1%}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--nodes", type=int, default=5)
    parser.add_argument("--output", type=Path)
    arguments = parser.parse_args()
    clean_up_when_ended()
    sys.exit(run(arguments.minutes, arguments.nodes, arguments.output))
