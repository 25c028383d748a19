"""Measure the CPU time, memory and traffic of an idle node.

    python tests/bench/idle.py [--nodes 9] [--seconds 20] [--rounds 3] [--paused]

The nodes are real processes, connected to each other on loopback, without a job. With ``--paused``,
they use the energy policy of the volunteer profile and are paused. CPU time and memory are the
kernel's figures for the node's process and its children (the sandbox's fork server). Traffic is
everything that crosses the loopback device, including that of other programs, divided by the number
of nodes. Each round lasts ``--seconds`` and reports the median of all nodes.
"""

from __future__ import annotations

import argparse
import shutil
import statistics
import sys
import tempfile
import time
from pathlib import Path

import psutil

sys.path.insert(0, str(Path(__file__).parent))
from rows import CPU_NOISE, Row, Series, Target, table
from steady_load import clean_up_when_ended, p2pfleet

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.resources import resource_path

SETTLE_S = 90.0


def family(pid: int) -> list[psutil.Process]:
    node = psutil.Process(pid)
    return [node, *node.children(recursive=True)]


def cpu_s(processes: list[psutil.Process]) -> float:
    return sum(sum(process.cpu_times()[:2]) for process in processes)


def sent_bytes() -> int:
    return int(psutil.net_io_counters(pernic=True)["lo"].bytes_sent)


def measure(
    nodes: int, seconds: float, rounds: int, *, paused: bool = False, settle_s: float = SETTLE_S
) -> list[Row]:
    """The figures of so many nodes, ``settle_s`` after their start."""
    with tempfile.TemporaryDirectory(prefix="p2pfleet-idle-") as folder:
        net = Path(folder) / "net"
        for number in range(nodes if paused else 0):
            (net / f"node-{number}").mkdir(parents=True)
            profile = resource_path("nodes", "volunteer", "node.toml")
            shutil.copy(profile, net / f"node-{number}" / "node.toml")
        sent = sent_bytes()
        time.sleep(seconds)
        others = (sent_bytes() - sent) / seconds / nodes / 1000
        try:
            p2pfleet("testnet", "up", "--nodes", str(nodes), "--dir", str(net))
            clients = [ControlClient(path) for path in sorted(net.glob("node-*"))]
            for client in clients if paused else ():
                client.call("pause", for_ms=None)
            families = [family(client.call("ping")["pid"]) for client in clients]
            time.sleep(settle_s)  # discovery and the mesh come to rest
            shares, memory, servers, traffic = [], [], [], []
            for _ in range(rounds):
                before, sent = [cpu_s(processes) for processes in families], sent_bytes()
                time.sleep(seconds)
                traffic.append((sent_bytes() - sent) / seconds / nodes / 1000)
                after = [cpu_s(processes) for processes in families]
                spent = [now - then for now, then in zip(after, before, strict=True)]
                shares.append(100 * statistics.median(spent) / seconds)
                sizes = [[one.memory_info().rss / 1e6 for one in some] for some in families]
                memory.append(statistics.median(size[0] for size in sizes))
                servers.append(statistics.median(sum(size[1:]) for size in sizes))
            peers = statistics.median(client.call("status")["peers"] for client in clients)
        finally:
            p2pfleet("testnet", "down", "--dir", str(net))
    what = "paused node" if paused else "idle node"
    note = f"{peers:.0f} connections"
    return [
        Row(f"{what}, % of a core", tuple(shares), Target(0.3, False, CPU_NOISE), note=note),
        Row(f"{what}, MB", tuple(memory), Target(120, False), note="beside its fork server"),
        Row(f"{what}'s fork server, MB", tuple(servers), note="shared with its children"),
        Row(
            f"{what}, KB/s sent",
            tuple(traffic),
            Target(2, False),
            peers=(Series("before they were started", (others,)),),
            note="with TCP's headers and other programs",
        ),
    ]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--nodes", type=int, default=9)
    parser.add_argument("--seconds", type=float, default=20.0)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--paused", action="store_true")
    arguments = parser.parse_args()
    clean_up_when_ended()
    print(
        table(
            measure(arguments.nodes, arguments.seconds, arguments.rounds, paused=arguments.paused)
        )
    )
