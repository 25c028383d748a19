"""Measure blob transfers over the bulk channel and the libp2p stream, against raw TCP.

    python tests/bench/bench_bulk.py [--megabytes 256] [--rounds 3] [--folder DIR]

A second process serves a blob from its packs on loopback. This process fetches it into its own
packs and verifies its hash. The packs are in memory by default, so that only the network is
measured. If ``--folder`` is on a disk, the time includes syncing. Raw TCP moves the same number of
bytes between the same processes without hashing. CPU time is the sum of both processes.
"""

from __future__ import annotations

import argparse
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

import msgspec
import psutil
import trio

sys.path.insert(0, str(Path(__file__).parent))
from rows import WALL_NOISE, Row, Series, Target, table

from p2pfleet.adapters.store import FilePacks
from tests.adapters.network.harness import QUICK, node, ref_of
from tests.support.waiting import until

TARGETS = {"bulk channel": 300.0, "libp2p stream": 60.0}
LIMIT = "raw TCP"
MEGABYTE = 10**6


def memory_folder() -> str | None:
    return "/dev/shm" if os.access("/dev/shm", os.W_OK) else None


def serve_raw(listening: socket.socket, data: bytes) -> None:
    while True:
        connection, _ = listening.accept()
        with connection:
            connection.sendall(data)


async def serve(folder: Path, megabytes: int) -> None:
    data = os.urandom(megabytes * MEGABYTE)
    packs = FilePacks(folder, 2**40, 0)
    packs.add(data)
    listening = socket.create_server(("127.0.0.1", 0))
    threading.Thread(target=serve_raw, args=(listening, data), daemon=True).start()
    ref = ref_of(data)
    async with node(1, blobs=packs) as network:
        port = listening.getsockname()[1]
        print(network.addresses[0], port, ref.sha256.hex(), flush=True)
        await trio.to_thread.run_sync(sys.stdin.read, abandon_on_cancel=True)


def raw(port: int, length: int) -> None:
    buffer = bytearray(2**20)
    with socket.create_connection(("127.0.0.1", port)) as connection:
        while length:
            length -= connection.recv_into(buffer)


async def fetch_all(
    megabytes: int, rounds: int, folder: Path, child: subprocess.Popen[str]
) -> tuple[dict[str, list[float]], dict[str, list[float]]]:
    """MB/s by the clock, and processor milliseconds a MB, of every way in every round."""
    from p2pfleet.core.model.ids import cid_from_sha256
    from p2pfleet.core.model.job import BlobRef

    length = megabytes * MEGABYTE
    assert child.stdout is not None
    assert child.stdin is not None
    both = [psutil.Process(), psutil.Process(child.pid)]

    def cpu_s() -> float:
        return sum(sum(process.cpu_times()[:2]) for process in both)

    ways = (*TARGETS, LIMIT)
    wall: dict[str, list[float]] = {name: [] for name in ways}
    cpu: dict[str, list[float]] = {name: [] for name in ways}
    try:
        address, port, digest = child.stdout.readline().split()
        sha256 = bytes.fromhex(digest)
        ref = BlobRef(cid_from_sha256(sha256), 0, length, sha256)
        for run in range(rounds):
            for name in ways:
                packs = FilePacks(folder / f"{run}-{name.replace(' ', '-')}", 2**40, 0)
                config = msgspec.structs.replace(QUICK, bulk=name == "bulk channel")
                async with node(2, (address,), config=config, blobs=packs) as network:
                    await until(lambda network=network: bool(network.peers()))
                    (peer,) = network.peers()
                    began, used = time.monotonic(), cpu_s()
                    if name == LIMIT:
                        await trio.to_thread.run_sync(raw, int(port), length)
                    else:
                        await network.bulk.fetch(packs.partial(ref), [peer.peer])
                    wall[name].append(length / MEGABYTE / (time.monotonic() - began))
                    cpu[name].append((cpu_s() - used) / length * MEGABYTE * 1000)
                located = packs.locate(ref.cid)
                if located is not None:
                    located[0].unlink()
                packs.close()
    finally:
        child.stdin.close()
        child.wait(30)
    return wall, cpu


def measure(megabytes: int, rounds: int, folder: str | None = None) -> list[Row]:
    """A row for every way, beside raw TCP; ``folder`` holds the blobs (default: in memory)."""
    with tempfile.TemporaryDirectory(prefix="p2pfleet-bulk-", dir=folder or memory_folder()) as own:
        child = subprocess.Popen(
            [sys.executable, __file__, "--serve", f"{own}/source", "--megabytes", str(megabytes)],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
        )  # fmt: skip
        wall, cpu = trio.run(fetch_all, megabytes, rounds, Path(own), child)
    return [
        Row(
            f"blob of {megabytes} MB, {name}, MB/s",
            tuple(wall[name]),
            Target(target, True, WALL_NOISE),
            Series(LIMIT, tuple(wall[LIMIT])),
            note=f"{statistics.median(cpu[name]):.1f} ms of processor time a MB",
        )
        for name, target in TARGETS.items()
    ]


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--megabytes", type=int, default=256)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--folder")
    parser.add_argument("--serve", type=Path, help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.serve:
        trio.run(serve, given.serve, given.megabytes)
    else:
        print(table(measure(given.megabytes, given.rounds, given.folder)))
