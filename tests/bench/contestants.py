"""One contestant of ``contest.py``: p2pfleet, plain processes, or a system used instead of it.

    python -m tests.bench.contestants NAME TERMS

A line on standard input names a file of items, and is answered with ``ready``. The next line starts
the clock, and is answered with the seconds until all results are here. Workers load the model
within that time.

The other systems compute every item twice, on two halves of their workers, and compare the results,
which is the least that a quorum of two takes. They are not tuned, and make one call for each item.
"""

from __future__ import annotations

import asyncio
import json
import multiprocessing
import os
import pickle
import subprocess
import sys
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ProcessPoolExecutor
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Protocol

import numpy as np

from tests import debian
from tests.bench.working import Arrays, Item, compute
from tests.ports import free_port

CORES, WORKERS = 2, 4
IN_FLIGHT_UNITS, IN_FLIGHT_BYTES = 256, 2**24
"""Limits on the work in flight through NATS, which disconnects slow consumers."""

Values = list[tuple[str, Item]]


class Contestant(Protocol):
    def prepare(self, values: Values) -> None:
        """Take the inputs of the next run; nobody looks at the clock."""

    def run(self) -> None:
        """Compute every item."""


def compare(pairs: Iterable[tuple[Arrays, Arrays]]) -> None:
    for one, other in pairs:
        if not all(map(np.array_equal, one, other, strict=False)):
            raise SystemExit("two workers gave different answers")


# ---- plain processes -----------------------------------------------------------------------------


def _compute_alone(pipe: Connection) -> None:
    while True:
        values = pipe.recv()
        pipe.send(None)
        pipe.recv()
        for value in values:
            compute(value)
        pipe.send(None)


class Bare:
    """Two processes that have their inputs and keep their results. Each item is computed once."""

    def __init__(self) -> None:
        self._pipes = []
        spawn = multiprocessing.get_context("spawn")
        for _ in range(CORES):
            ours, theirs = spawn.Pipe()
            spawn.Process(target=_compute_alone, args=(theirs,), daemon=True).start()
            self._pipes.append(ours)

    def prepare(self, values: Values) -> None:
        for number, pipe in enumerate(self._pipes):
            pipe.send(values[number::CORES])
        for pipe in self._pipes:
            pipe.recv()

    def run(self) -> None:
        for pipe in self._pipes:
            pipe.send(None)
        for pipe in self._pipes:
            pipe.recv()


class Pool:
    """The standard library's pool of two processes. Each item is computed once."""

    def __init__(self) -> None:
        self._pool = ProcessPoolExecutor(CORES, multiprocessing.get_context("spawn"))
        self._values: Values = []

    def prepare(self, values: Values) -> None:
        self._values = values

    def run(self) -> None:
        for _ in self._pool.map(compute, self._values):
            pass


# ---- p2pfleet ------------------------------------------------------------------------------------


class Fleet:
    """``client.map`` on four local volunteers, with the ``Terms`` given."""

    def __init__(self, **terms: Any) -> None:
        from p2pfleet import Client

        self._client = Client.local(WORKERS, **terms).start()
        self._values: Values = []
        self.last: Arrays = []

    def prepare(self, values: Values) -> None:
        self._values = values

    def run(self) -> None:
        model = self._values[0][0]
        for future in self._client.map(model, [item for _, item in self._values]):
            outputs = future.result()
        self.last = list(outputs.values())

    def check(self) -> None:
        """Compare the last result with plain onnxruntime's."""
        for ours, plain in zip(self.last, compute(self._values[-1]), strict=True):
            np.testing.assert_allclose(ours, plain, rtol=1e-3, atol=1e-3)

    def close(self) -> None:
        self._client.close()


# ---- the peers -----------------------------------------------------------------------------------


class Loky:
    """Two pools of processes on one machine."""

    def __init__(self) -> None:
        from loky import ProcessPoolExecutor

        self._halves = [ProcessPoolExecutor(WORKERS // 2) for _ in range(2)]
        self._values: Values = []

    def prepare(self, values: Values) -> None:
        self._values = values

    def run(self) -> None:
        futures = [[half.submit(compute, value) for half in self._halves] for value in self._values]
        compare((one.result(), other.result()) for one, other in futures)


class Dask:
    """A scheduler and workers, over TCP."""

    def __init__(self) -> None:
        from distributed import Client, LocalCluster

        cluster = LocalCluster(
            n_workers=WORKERS, threads_per_worker=1, processes=True, dashboard_address=None
        )
        self._client = Client(cluster)
        self._client.wait_for_workers(WORKERS)
        workers = sorted(self._client.scheduler_info(n_workers=-1)["workers"])
        self._halves = workers[: WORKERS // 2], workers[WORKERS // 2 :]
        self._values: Values = []

    def prepare(self, values: Values) -> None:
        self._values = values

    def run(self) -> None:
        futures = [
            [self._client.submit(compute, value, workers=half, pure=False) for half in self._halves]
            for value in self._values
        ]
        compare(self._client.gather(futures))


def _serve_nats(url: str, half: str) -> None:
    import nats

    async def serve() -> None:
        client = await nats.connect(url)

        async def answer(message: Any) -> None:
            await message.respond(pickle.dumps(compute(pickle.loads(message.data))))

        await client.subscribe("units", queue=half, cb=answer)
        await client.publish("here")
        await asyncio.Event().wait()

    asyncio.run(serve())


class Nats:
    """A broker. The halves are queue groups: each message goes to one worker of each."""

    def __init__(self) -> None:
        port = free_port()
        self._url = f"nats://127.0.0.1:{port}"
        debian.fetch("nats-server")
        server, environment = debian.find("nats-server")
        command = [server, "-a", "127.0.0.1", "-p", str(port)]
        subprocess.Popen(command, stderr=subprocess.DEVNULL, env={**os.environ, **environment})
        self._runner = asyncio.Runner()
        self._client = self._runner.run(self._connect())
        self._values: Values = []

    async def _connect(self) -> Any:
        import nats

        client = await nats.connect(self._url, allow_reconnect=True, max_reconnect_attempts=-1)
        here = await client.subscribe("here")
        spawn = multiprocessing.get_context("spawn")
        for number in range(WORKERS):
            half = f"half-{number % 2}"
            spawn.Process(target=_serve_nats, args=(self._url, half), daemon=True).start()
        for _ in range(WORKERS):
            await here.next_msg(timeout=60)
        return client

    def prepare(self, values: Values) -> None:
        self._values = values

    def run(self) -> None:
        self._runner.run(self._run())

    async def _run(self) -> None:
        answers: list[list[Arrays]] = [[] for _ in self._values]
        left, over = len(answers), asyncio.Event()
        room = asyncio.Semaphore(
            min(
                IN_FLIGHT_UNITS, max(WORKERS, IN_FLIGHT_BYTES // len(pickle.dumps(self._values[0])))
            )
        )

        async def take(message: Any) -> None:
            nonlocal left
            found = answers[int(message.subject.rpartition(".")[2])]
            found.append(pickle.loads(message.data))
            if len(found) == 2:
                room.release()
                left -= 1
            if not left:
                over.set()

        inbox = self._client.new_inbox()
        heard = await self._client.subscribe(f"{inbox}.*", cb=take)
        for number, value in enumerate(self._values):
            await room.acquire()
            await self._client.publish("units", pickle.dumps(value), reply=f"{inbox}.{number}")
        await over.wait()
        await heard.unsubscribe()
        compare((one, other) for one, other in answers)


async def _hivemind_node(peers: list[str]) -> Any:
    from hivemind.p2p import P2P

    return await P2P.create(peers, auto_nat=False, nat_port_map=False, use_relay=False)


def _as_message(value: object) -> Any:
    from hivemind.proto.runtime_pb2 import Tensor

    return Tensor(buffer=pickle.dumps(value))


def _serve_hivemind(peers: list[str], pipe: Connection) -> None:
    from hivemind.proto.runtime_pb2 import Tensor

    async def answer(request: Any, context: object) -> Any:
        return _as_message(compute(pickle.loads(request.buffer)))

    async def serve() -> None:
        node = await _hivemind_node(peers)
        await node.add_protobuf_handler("unit", answer, Tensor)
        pipe.send(node.peer_id)
        await asyncio.Event().wait()

    asyncio.run(serve())


class Hivemind:
    """Calls over libp2p, each process through a daemon of go-libp2p of its own."""

    CALLS_A_WORKER = 4

    def __init__(self) -> None:
        self._runner = asyncio.Runner()
        self._node = self._runner.run(_hivemind_node([]))
        peers = [str(address) for address in self._runner.run(self._node.get_visible_maddrs())]
        spawn = multiprocessing.get_context("spawn")
        pipes = []
        for _ in range(WORKERS):
            ours, theirs = spawn.Pipe()
            spawn.Process(target=_serve_hivemind, args=(peers, theirs), daemon=True).start()
            theirs.close()
            pipes.append(ours)
        self._workers = [pipe.recv() for pipe in pipes]
        self._values: Values = []

    def prepare(self, values: Values) -> None:
        self._values = values

    def run(self) -> None:
        self._runner.run(self._run())

    async def _run(self) -> None:
        answers: list[list[Arrays]] = [[] for _ in self._values]
        halves = [enumerate(self._values) for _ in range(2)]

        async def feed(number: int) -> None:
            for unit, value in halves[number % 2]:
                request = _as_message(value)
                reply = await self._node.call_protobuf_handler(
                    self._workers[number], "unit", request, type(request)
                )
                answers[unit].append(pickle.loads(reply.buffer))

        await asyncio.gather(*map(feed, [*range(WORKERS)] * self.CALLS_A_WORKER))
        compare((one, other) for one, other in answers)


CONTESTANTS: dict[str, Callable[..., Contestant]] = {
    "2 bare processes": Bare,
    "process pool": Pool,
    "p2pfleet": Fleet,
    "NATS": Nats,
    "loky": Loky,
    "Dask": Dask,
    "hivemind": Hivemind,
}


def main(name: str, terms: str) -> None:
    answers = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)  # whatever else is printed is no answer
    contestant = CONTESTANTS[name](**json.loads(terms))
    print("ready", file=answers)
    while file := sys.stdin.readline().strip():
        model, items = pickle.loads(Path(file).read_bytes())
        contestant.prepare([(model, item) for item in items])
        print("ready", file=answers)
        sys.stdin.readline()
        began = time.monotonic()
        contestant.run()
        print(time.monotonic() - began, file=answers)
        sys.stdin.readline()  # its processor time has been read
        if isinstance(contestant, Fleet):
            contestant.check()
        print("checked", file=answers)
    if isinstance(contestant, Fleet):
        contestant.close()


if __name__ == "__main__":
    main(*sys.argv[1:])
