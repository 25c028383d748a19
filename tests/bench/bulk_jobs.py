"""Whole jobs with and without the TLS bulk channel, on links of three speeds.

    python -m tests.bench.bulk_jobs [--pairs 5] [--links unshaped,1000,20] [--output FILE]

Needs root, and ``ip`` and ``tc`` from iproute2. For each link, two networks of a publisher and two
volunteers run side by side, one with the channel and one without; every node has its own network
namespace. A pair is the same ``p2pfleet submit`` in both, and the order alternates. Audits are off,
as in the data-heavy part of ``make bench``.

The link of 20 Mbit/s is the project's emulator, with a round trip of 40 ms. The emulator passes
every packet through Python, so the two fast links are a kernel bridge, shaped by ``tc``.
"""

from __future__ import annotations

import argparse
import json
import math
import secrets
import shutil
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import onnx
import psutil

from p2pfleet.local.cluster import LocalNetwork, Seat
from p2pfleet.local.fork_server import PROGRAM
from p2pfleet.node.signals import Interruptions
from p2pfleet.testnet.netns import Host, Internet, LinkConditions
from tests.bench.line_network import bridged_hosts
from tests.bench.loads import FEATURES, MINILM, Load
from tests.e2e.local import STARTER, document
from tests.support.waiting import wait_until

VOLUNTEERS = 2
ARMS = ("with", "without")
TLS_LOG = "tls-bytes"
SLOW_LINK = LinkConditions(latency_ms=10, bandwidth_mbit=20)

# For each job: its load, its number of items, and whether the volunteers must fetch the model.
FAST_JOBS = {"large inputs": (FEATURES, 80, False), "large model": (MINILM, 4, True)}
SLOW_JOBS = {"large inputs": (FEATURES, 6, False), "large model": (FEATURES, 1, True)}
LINKS = {"unshaped": FAST_JOBS, "1000": FAST_JOBS, "20": SLOW_JOBS}

# Student's t for a two-sided 95 % interval, by number of pairs.
_T = {2: 12.71, 3: 4.30, 4: 3.18, 5: 2.78, 6: 2.57, 7: 2.45, 8: 2.36, 9: 2.31, 10: 2.26}


def run_node(arm: str, arguments: list[str]) -> None:
    """Run ``p2pfleet ARGUMENTS`` with or without the channel, and log what arrives over TLS."""
    from p2pfleet.adapters.network.bulk.tls_socket import TlsSocket
    from p2pfleet.adapters.network.bulk.transports import Blobs
    from p2pfleet.cli.main import cli

    log = (Path(arguments[arguments.index("--data-dir") + 1]) / TLS_LOG).open("ab", buffering=0)
    build, receive = Blobs.__init__, TlsSocket.receive_blocks

    def configured(self: Blobs, config: Any, *rest: Any, **named: Any) -> None:
        build(self, msgspec.structs.replace(config, bulk=arm == "with"), *rest, **named)

    def logged(self: TlsSocket, length: int, *rest: Any) -> None:
        receive(self, length, *rest)
        log.write(b"%d\n" % length)

    Blobs.__init__, TlsSocket.receive_blocks = configured, logged
    cli.main(arguments)


def connect(internet: Internet, link: str) -> list[tuple[Host, str]]:
    """Build a host for each node, joined by ``link``; return the hosts and their addresses."""
    if link == "20":
        hosts = [internet.host(f"node{number}", SLOW_LINK) for number in range(VOLUNTEERS + 1)]
        return [(host, host.ip) for host in hosts]
    shape = "" if link == "unshaped" else f"rate {link}mbit burst 1mb latency 50ms"
    return bridged_hosts(internet, VOLUNTEERS + 1, shape, shape)


@contextmanager
def network(folder: Path, link: str, arm: str) -> Iterator[LocalNetwork]:
    """Run the volunteers and, as the last node, the publisher."""

    def seat(host: Host, address: str) -> Seat:
        def command(line: Sequence[str]) -> list[str]:
            node = [sys.executable, "-m", __spec__.name, "--node", arm]
            return host.command([*node, *line[len(PROGRAM) :]])

        return Seat(address, command=command)

    with Internet() as internet:
        *volunteers, publisher = (seat(*one) for one in connect(internet, link))
        nodes, signals = LocalNetwork(folder, lambda _: None), Interruptions()
        try:
            nodes.up(VOLUNTEERS, 0, signals, seats=volunteers, foreground=True)
            last = nodes.add_publisher(signals, publisher)
            wait_until("all are connected", lambda: nodes.ask(last, "status")["peers"] == last)
            yield nodes
        finally:
            nodes.down(signals)


def counters(nodes: LocalNetwork) -> dict[str, float]:
    """Read the totals so far. The processor time is the nodes', without their sandboxes."""
    logs = [nodes.folder(node.number) / TLS_LOG for node in nodes.nodes]
    return {
        "wall_s": time.monotonic(),
        "cpu_s": sum(sum(psutil.Process(one.process.pid).cpu_times()[:2]) for one in nodes.nodes),
        "tls_mb": sum(int(line) for log in logs for line in log.read_text().split()) / 1e6,
        "executed": sum(nodes.ask(number, "status")["executed"] for number in range(VOLUNTEERS)),
    }


def write_job(folder: Path, load: Load, items: int, new_model: bool) -> tuple[Path, Path]:
    """Write inputs that no node has seen and, if asked, such a model; return both paths."""
    shutil.rmtree(folder, ignore_errors=True)
    (folder / "inputs").mkdir(parents=True)
    for number, item in enumerate(load.items(items, secrets.randbits(32))):
        np.savez(folder / "inputs" / f"{number}.npz", **item)
    if not new_model:
        return load.model, folder / "inputs"
    model = onnx.load(load.model)
    model.graph.name = secrets.token_hex(8)
    onnx.save(model, folder / "model.onnx")
    return folder / "model.onnx", folder / "inputs"


def run_job(nodes: LocalNetwork, arm: str, model: Path, inputs: Path) -> dict[str, float]:
    """Submit a job, wait for its results, and return what it took."""
    results = inputs.with_name(f"results-{arm}")
    publisher = nodes.folder(VOLUNTEERS)
    before = counters(nodes)
    document(
        "submit", model, inputs, "--audit", "0", "--output", results,
        "--data-dir", publisher, "--network", nodes.network_file,
    )  # fmt: skip
    took = {name: round(value - before[name], 3) for name, value in counters(nodes).items()}
    items = len(list(inputs.iterdir()))
    assert len(list((results / "outputs").iterdir())) == items
    assert took["executed"] >= VOLUNTEERS * items, f"the volunteers did not compute: {took}"
    assert bool(took["tls_mb"]) == (arm == "with"), f"{arm} the channel: {took}"
    return took


def measure(link: str, pairs: int, folder: Path) -> Iterator[dict[str, Any]]:
    """Yield, for each job on ``link``, every run of both arms."""
    with ExitStack() as stack:
        networks = {arm: stack.enter_context(network(folder / arm, link, arm)) for arm in ARMS}
        warm_up = write_job(folder / "job", FEATURES, 1, False)
        for arm in ARMS:
            run_job(networks[arm], arm, *warm_up)
        for name, (load, items, new_model) in LINKS[link].items():
            runs: dict[str, list[dict[str, float]]] = {arm: [] for arm in ARMS}
            for pair in range(pairs):
                job = write_job(folder / "job", load, items, new_model)
                for arm in reversed(ARMS) if pair % 2 else ARMS:
                    runs[arm].append(run_job(networks[arm], arm, *job))
            yield {"link": link, "job": name, "load": load.name, "items": items, **runs}


def summary(row: dict[str, Any], figure: str) -> str:
    """Give both medians, and the pairs' mean loss without the channel with its 95 % interval."""
    kept, dropped = ([run[figure] for run in row[arm]] for arm in ARMS)
    logs = [math.log(after / before) for before, after in zip(kept, dropped, strict=True)]
    mean = statistics.fmean(logs)
    margin = _T[len(logs)] * statistics.stdev(logs) / math.sqrt(len(logs))
    loss, low, high = (math.expm1(one) for one in (mean, mean - margin, mean + margin))
    medians = f"{statistics.median(kept):.2f} -> {statistics.median(dropped):.2f}"
    return f"{figure} {medians}, {loss:+.1%} ({low:+.1%} to {high:+.1%})"


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--pairs", type=int, choices=_T, default=5)
    parser.add_argument("--links", default=",".join(LINKS))
    parser.add_argument("--output", type=Path, help="write every run to this JSON file")
    given = parser.parse_args()
    rows = []
    try:
        for link in given.links.split(","):
            with tempfile.TemporaryDirectory(prefix="p2pfleet-bulk-") as folder:
                for row in measure(link, given.pairs, Path(folder)):
                    rows.append(row)
                    figures = (summary(row, figure) for figure in ("wall_s", "cpu_s"))
                    print(link, row["job"], *figures, sep="; ", flush=True)
                    if given.output:
                        given.output.write_text(json.dumps(rows, indent=1) + "\n")
    finally:
        STARTER.end()


if __name__ == "__main__":
    if sys.argv[1:2] == ["--node"]:
        run_node(sys.argv[2], sys.argv[3:])
    else:
        main()
