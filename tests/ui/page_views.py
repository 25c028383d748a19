"""Measure how much 200 views a second of the project page slow a running job.

    python -m tests.ui.page_views [--rounds N] [--seconds S] [--rate R]

A volunteer on each core computes one job at full speed. The publisher is started by `p2pfleet run`
and serves the page. Rounds without and with readers alternate (ABBA), and each counts the units
that the volunteers execute. A visit is a whole page view on a new connection, from one of 5,000
loopback addresses. Exits with 1 if the job is 10 % slower, or if any visit is not served.
"""

from __future__ import annotations

import argparse
import gzip
import json
import os
import random
import selectors
import socket
import statistics
import tempfile
import time
from collections import Counter
from pathlib import Path

import numpy as np
import psutil

from p2pfleet.local.cluster import LocalNetwork
from p2pfleet.node.signals import Interruptions
from p2pfleet.system import usable_cores
from p2pfleet.testnet.project import make_project
from tests.e2e import local
from tests.e2e.small_network import cpu_s
from tests.ports import free_port
from tests.support.waiting import wait_until

TARGET = 0.10
ADDRESSES = 5000
TICK_S, PATIENCE_S, WARM_UP_S = 0.02, 5.0, 10.0
PUBLISHER = """\
roles = ["publisher"]
listen = ["/ip4/127.0.0.1/tcp/0"]
page_listen = "127.0.0.1"
page_port = {port}
"""
REQUEST = (
    b"GET / HTTP/1.1\r\nHost: birds.example.org\r\nConnection: keep-alive\r\n"
    b"Upgrade-Insecure-Requests: 1\r\nUser-Agent: Mozilla/5.0 (X11; Linux x86_64) "
    b"AppleWebKit/537.36 (KHTML, like Gecko) Chrome/140.0.0.0 Safari/537.36\r\n"
    b"Accept: text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8\r\n"
    b"Accept-Encoding: gzip, deflate\r\nAccept-Language: en-GB,en;q=0.9\r\n\r\n"
)


class Readers:
    """Makes visits at a fixed rate, whether or not the earlier ones have been answered."""

    def __init__(self, port: int) -> None:
        self.outcomes: Counter[str] = Counter()
        self.waits_s: list[float] = []
        self._port = port
        self._whole: set[bytes] = set()
        self._selector = selectors.DefaultSelector()

    def visit(self, rate: float, seconds: float) -> None:
        """Make all visits of a round; some may still wait for their answer."""
        began, made = time.monotonic(), 0
        while made < rate * seconds:
            time.sleep(TICK_S)
            self._read()
            while made < rate * min(seconds, time.monotonic() - began):
                self._open()
                made += 1

    def finish(self) -> None:
        deadline = time.monotonic() + PATIENCE_S
        while self._selector.get_map() and time.monotonic() < deadline:
            time.sleep(TICK_S)
            self._read()
        for key in list(self._selector.get_map().values()):
            self._close(key, "no answer")

    def _open(self) -> None:
        connection, number = socket.socket(), random.randrange(ADDRESSES)
        try:
            connection.bind((f"127.1.{number // 250}.{number % 250 + 1}", 0))
            connection.connect(("127.0.0.1", self._port))
            connection.send(REQUEST)
        except OSError:
            connection.close()
            self.outcomes["refused"] += 1
        else:
            self._selector.register(connection, selectors.EVENT_READ, (time.monotonic(), []))

    def _read(self) -> None:
        for key, _ in self._selector.select(0):
            try:
                while part := key.fileobj.recv(65536, socket.MSG_DONTWAIT):
                    key.data[1].append(part)
            except BlockingIOError:
                continue
            except OSError:
                pass
            self._close(key, self._judge(b"".join(key.data[1])))

    def _judge(self, response: bytes) -> str:
        head, _, body = response.partition(b"\r\n\r\n")
        if not head.startswith(b"HTTP/1.1 200"):
            return head[9:12].decode() or "refused"
        if body not in self._whole:
            page = gzip.decompress(body)
            if b"<progress" not in page or not page.endswith(b"</html>"):
                return "without the job"
            self._whole.add(body)
        return "served"

    def _close(self, key: selectors.SelectorKey, outcome: str) -> None:
        self.outcomes[outcome] += 1
        self.waits_s.append(time.monotonic() - key.data[0])
        self._selector.unregister(key.fileobj)
        key.fileobj.close()


def measure(network: LocalNetwork, page: psutil.Process, port: int, options) -> dict:
    def executed() -> tuple[int, float]:
        counts = (network.ask(node.number, "status")["executed"] for node in network.nodes)
        return sum(counts), time.monotonic()

    warm, readers = Readers(port), Readers(port)
    warm.visit(20, WARM_UP_S)
    warm.finish()
    speeds: dict[bool, list[float]] = {False: [], True: []}
    page_s, own_s = cpu_s(page), time.process_time()
    psutil.cpu_percent()
    for number in range(2 * options.rounds):
        visited = number % 4 in (1, 2)
        before, began_s = executed()
        if visited:
            readers.visit(options.rate, options.seconds)
        else:
            time.sleep(options.seconds)
        after, ended_s = executed()
        readers.finish()
        speeds[visited].append((after - before) / (ended_s - began_s))
    assert all(speeds[False] + speeds[True]), "the job ended or stalled during a round"
    visits, quiet = readers.outcomes.total(), statistics.mean(speeds[False])
    losses = [(a - b) / quiet for a, b in zip(speeds[False], speeds[True], strict=True)]
    return {
        "cores": usable_cores(),
        "cores_busy_percent": psutil.cpu_percent(),
        "units_per_s_quiet": [round(one, 1) for one in speeds[False]],
        "units_per_s_visited": [round(one, 1) for one in speeds[True]],
        "slowdown": round(statistics.mean(losses), 4),
        "slowdown_standard_error": round(statistics.stdev(losses) / len(losses) ** 0.5, 4),
        "visits": dict(readers.outcomes),
        "wait_ms_median": round(1000 * statistics.median(readers.waits_s)),
        "wait_ms_longest": round(1000 * max(readers.waits_s)),
        "page_cpu_ms_per_visit": round(1000 * (cpu_s(page) - page_s) / visits, 3),
        "generator_cpu_ms_per_visit": round(1000 * (time.process_time() - own_s) / visits, 3),
        "page_memory_mb": round(page.memory_info().rss / 2**20),
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=24, help="of each kind; at least 2")
    parser.add_argument("--seconds", type=float, default=10)
    parser.add_argument("--rate", type=float, default=200)
    options = parser.parse_args()
    interruptions, volunteers = Interruptions(), max(2, usable_cores())
    port = free_port()
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        network = LocalNetwork(folder / "network", lambda _: None)
        owner = make_project(
            network, volunteers, name="Bird calls",
            purpose=os.urandom(1000).hex(" ", 3), page=f"http://127.0.0.1:{port}",
        )  # fmt: skip
        (owner / "node.toml").write_text(PUBLISHER.format(port=port))
        rows = 128 * int(5 * volunteers * options.rounds * options.seconds + 200)
        np.save(folder / "x.npy", np.random.default_rng(0).random((rows, 256), np.float32))
        try:
            names = [f"Volunteer {number}" for number in range(volunteers)]
            network.up(volunteers, 0, interruptions, while_we_live=True, names=names)
            with local.node(
                owner, "run", "--data-dir", owner, "--network", network.network_file
            ) as node:
                node.client.call(
                    "submit", model=str(local.affine_model(folder / "model.onnx", 2000, 256)),
                    name="calls", inputs=[str(folder / "x.npy")], split="0:128", batch=1,
                )  # fmt: skip
                wait_until("the page", lambda: "project page" in node.log())
                children = psutil.Process(node.process.pid).children()
                (page,) = (one for one in children if "--beside-node" in one.cmdline())
                found = measure(network, page, port, options)
        finally:
            network.down(interruptions)
            local.STARTER.end()
    print(json.dumps(found, indent=1))
    return int(found["slowdown"] >= TARGET or set(found["visits"]) != {"served"})


if __name__ == "__main__":
    raise SystemExit(main())
