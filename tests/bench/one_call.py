"""Print the processor time of one call in a volunteer's sandbox, and in default onnxruntime.

    python -m tests.bench.one_call LOAD CALLS

A job of ``CALLS`` items goes through ``client.map`` to one volunteer that has the model loaded. All
the time of its sandbox counts. Default onnxruntime runs beside it, so that both meet the same
machine.
"""

from __future__ import annotations

import json
import sys
import time
from concurrent.futures import wait
from itertools import cycle

import psutil

from p2pfleet import Client
from tests.bench.accounting import volunteers
from tests.bench.loads import LOADS, Load
from tests.bench.working import compute


def sandbox_s() -> float:
    (node,) = volunteers(psutil.Process().pid)
    return sum(sum(process.cpu_times()[:4]) for process in node.children(recursive=True))


def measure(load: Load, calls: int) -> dict[str, float]:
    model, items = str(load.model), list(load.items(calls, 0))
    with Client.local(1, quorum=1, audit=0) as client:
        wait(list(client.map(model, items[:2])))
        compute((model, items[0]))
        before, plain_s = sandbox_s(), []
        futures, inputs = list(client.map(model, items)), cycle(items)
        while not all(future.done() for future in futures):
            began = time.thread_time()
            compute((model, next(inputs)))
            plain_s.append(time.thread_time() - began)
        spent_s = sandbox_s() - before
        for future in futures:
            future.result()
    return {"sandbox_ms": 1000 * spent_s / calls, "plain_ms": 1000 * sum(plain_s) / len(plain_s)}


if __name__ == "__main__":
    print(json.dumps(measure(LOADS[sys.argv[1]], int(sys.argv[2]))))
