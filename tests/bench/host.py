"""Pass a large model through a host that has one core and 1 GB, to three volunteers.

    python -m tests.bench.host [GIGABYTES]

The publisher stops before the volunteers start, so they can get the model only from the host.
All nodes are on loopback. The host runs in a memory cgroup below this process's own, which needs
root. Its memory is the proportional set size of all its processes; the page cache that it fills
counts against the cgroup's limit too.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import psutil

from tests.bench.slots import memory_of
from tests.e2e.hosted_locally import LocalProject, blobs_of, configure, executed
from tests.e2e.local import COMMAND
from tests.support.waiting import wait_until
from tests.weights.models import chain, chained

LIMIT_BYTES, WIDTH, UNITS = 10**9, 4096, 2


def family(pid: int) -> list[psutil.Process]:
    return [psutil.Process(pid), *psutil.Process(pid).children(recursive=True)]


@contextmanager
def limited(limit: int = LIMIT_BYTES, name: str = "host") -> Iterator[Path]:
    """Make a memory cgroup of version 1 or 2 with the limit, and yield its list of processes."""
    own = dict(line.split(":")[1:] for line in Path("/proc/self/cgroup").read_text().split())
    first = "memory" in own
    parent = Path(f"/sys/fs/cgroup/memory{own['memory']}" if first else f"/sys/fs/cgroup{own['']}")
    group = parent / f"p2pfleet-{name}-{os.getpid()}"
    group.mkdir()
    try:
        (group / ("memory.limit_in_bytes" if first else "memory.max")).write_text(str(limit))
        yield group / "cgroup.procs"
    finally:
        wait_until("the host has ended", lambda: not (group / "cgroup.procs").read_text())
        group.rmdir()


@contextmanager
def peak_of(pid: int) -> Iterator[list[int]]:
    """Sample the memory of a process and its children; the peak is the list's only element."""
    peak, stopped = [0], threading.Event()

    def watch() -> None:
        while not stopped.wait(0.25):
            with suppress(psutil.NoSuchProcess):
                peak[0] = max(peak[0], memory_of(family(pid), pid))

    thread = threading.Thread(target=watch)
    thread.start()
    try:
        yield peak
    finally:
        stopped.set()
        thread.join()


def stored(node) -> int:
    with suppress(FileNotFoundError):
        return sum(file.stat().st_size for file in blobs_of(node))
    return 0


def measure(gigabytes: float, folder: Path) -> dict[str, float]:
    layers = -(-int(gigabytes * 10**9) // (4 * WIDTH**2))
    model, size = chain(folder, layers, WIDTH), layers * 4 * WIDTH**2
    with (folder / "side.bin").open("r+b") as file:  # noise, or the transfer would compress them
        for layer in range(layers):
            file.seek(layer * 4 * WIDTH**2)
            matrix = np.fromfile(file, np.float32, WIDTH**2)
            noise = np.random.default_rng(layer).integers(1, 2**28, WIDTH**2, np.uint32)
            file.seek(layer * 4 * WIDTH**2)
            file.write((matrix + (noise + 2**27).view(np.float32)).data)
    x = np.random.default_rng(0).random((UNITS, WIDTH), np.float32)
    np.save(folder / "x.npy", x)
    with limited() as members, LocalProject(folder) as project:
        (host,) = project.hosts
        host.stop()
        script = f'echo $$ >{members}; exec taskset -c {min(os.sched_getaffinity(0))} "$@"'
        command = ["sh", "-ec", script, "sh", *COMMAND, "run", "--data-dir", host.data_dir]
        host.process = subprocess.Popen(command, stdout=sys.stderr)
        wait_until("the host answers", host.client.alive)
        with peak_of(pid := host.process.pid) as peak:
            idle = memory_of(family(pid), pid)
            memory = dict.fromkeys(("memory_mb", "total_memory_mb"), 2048 + (4 * size >> 20))
            configure(project.laptop, **memory)
            laptop = project.run(project.laptop)
            options = ("--split=0:1", "--quorum=3", "--batch=1", "--own-cores=0")
            submitted = time.monotonic()
            made = project.owner("submit", model, folder / "x.npy", *options, timeout_s=1200)
            job = made["job"]["id"]
            began = time.monotonic()
            first = stored(host)
            wait_until("the host has it", lambda: stored(host) >= size, 1200)
            upload_s, uploaded = time.monotonic() - began, size - first
            wait_until(
                "it is kept", lambda: laptop.client.call("job", job=job)["custody"]["hosted"]
            )
            sent = laptop.client.call("job", job=job)["upload"]["sent_bytes"]
            laptop.stop()

            folders = [project.join(name, slots=1, **memory) for name in ("ann", "bob", "cy")]
            began, used_s = time.monotonic(), sum(psutil.Process(pid).cpu_times()[:2])
            volunteers = [project.run(one) for one in folders]
            wait_until("all have it", lambda: all(stored(one) >= size for one in volunteers), 1200)
            download_s = time.monotonic() - began
            used_s = sum(psutil.Process(pid).cpu_times()[:2]) - used_s
            wait_until(
                "all computed", lambda: all(executed(one) >= UNITS for one in volunteers), 600
            )
            project.owner("job", "results", job, "--output", folder / "y.npz", timeout_s=1200)
            assert host.client.call("status")["pid"] == pid, "the host was restarted"
            job_s = time.monotonic() - submitted
    result = np.load(folder / "y.npz")[f"x{layers}"]
    np.testing.assert_allclose(result.reshape(x.shape), chained(x, layers), atol=1e-3)
    return {
        "model_mb": round(size / 1e6),
        "job_s": round(job_s, 1),
        "copies_sent_by_the_publisher": round(sent / size, 3),
        "host_idle_mb": round(idle / 1e6),
        "host_peak_mb": round(peak[0] / 1e6),
        "to_host_mb_s": round(uploaded / upload_s / 1e6),
        "from_host_mb_s": round(3 * size / download_s / 1e6),
        "host_cpu_s_per_gb_sent": round(used_s / (3 * size / 1e9), 1),
    }


if __name__ == "__main__":
    with TemporaryDirectory(prefix="p2pfleet-bench-") as temporary:
        print(json.dumps(measure(float([*sys.argv, "2"][1]), Path(temporary))))
