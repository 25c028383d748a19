"""Measure the memory of several children with one language model, and their speed.

    python -m tests.bench.slots genai|optimum|genai-int4|tiny [SLOTS]

Memory is the children's proportional set size without shared memory, plus each memfd once. Reading
it needs root, because children are not dumpable; otherwise their anonymous resident memory stands
in, which also counts the pages of the fork server. The single child shares nothing, as on a node
with one slot. All others are started at once. The model is prepared as for a job, and each child
has decoded a group of 32 prompts and holds the cache of another.
"""

from __future__ import annotations

import json
import os
import statistics
import sys
import time
from contextlib import suppress
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil
import trio

from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.ids import Cid, cid_of
from p2pfleet.core.model.job import Limits, RunOptions
from p2pfleet.core.wire.generation import prompt_bundle
from p2pfleet.models.generation.decoder import store_decoder
from p2pfleet.ports.sandbox import SandboxJob
from p2pfleet.sandbox import SandboxConfig, SandboxPool, open_sandbox
from tests.generation.exports import exported
from tests.generation.tiny_model import write_model

LIMITS = Limits(2**32, 600_000, 2**26)
CONFIG = SandboxConfig(memory_bytes=LIMITS.memory_bytes, nice=0, idle=False)
PROMPT = prompt_bundle(list(range(3, 27)), 8)
TOKENS = 64
GROUP = {n: prompt_bundle([*range(3, 33), 40 + n], 16 if n < 32 else TOKENS) for n in range(64)}
CALLS = 7
MB = 10**6


def figures(path: str) -> dict[str, int]:
    """Return the sizes in a file of ``/proc``, in bytes."""
    lines = (line.split() for line in Path(path).read_text().splitlines())
    return {line[0].rstrip(":"): 1024 * int(line[1]) for line in lines if line[-1] == "kB"}


def memory(sandbox: SandboxPool) -> int:
    """Return the bytes that the sandbox's children take, with the memfds that they use."""
    return memory_of(psutil.Process(sandbox.server_pid).children(), os.getpid())


def memory_of(processes: list[psutil.Process], node: int) -> int:
    """Return the bytes of ``processes``, with their memfds and those of the process ``node``."""
    total, files = 0, [*Path(f"/proc/{node}/fd").iterdir()]
    for child in processes:
        with suppress(FileNotFoundError, ProcessLookupError, KeyError):
            try:
                found = figures(f"/proc/{child.pid}/smaps_rollup")
                total += found["Pss"] - found["Pss_Shmem"]
                files += Path(f"/proc/{child.pid}/map_files").iterdir()
            except PermissionError:
                total += figures(f"/proc/{child.pid}/status")["RssAnon"]
    sizes = {}
    for file in files:
        with suppress(OSError):
            if str(file.readlink()).startswith("/memfd:p2pfleet-"):
                sizes[file.stat().st_ino] = 512 * file.stat().st_blocks
    return total + sum(sizes.values())


async def started(
    sandbox: SandboxPool, model: bytes, options: RunOptions, slots: int
) -> tuple[list[SandboxJob], dict[str, float]]:
    """Return children that have each generated an answer, and the figures of their start."""
    children, peak = [], 0

    async def watch() -> None:
        nonlocal peak
        while True:
            peak = max(peak, await trio.to_thread.run_sync(memory, sandbox))
            await trio.sleep(0.05)

    async def start() -> None:
        child = await sandbox.start_in("family" if slots > 1 else None, model, LIMITS, options)
        await child.load()
        children.append(child)
        waiting = dict(GROUP)
        while min(waiting) < 32:
            for number in await child.advance(dict(islice(waiting.items(), 32))):
                del waiting[number]
        for _ in range(16):
            for number in await child.advance(waiting) if waiting else ():
                del waiting[number]

    began = time.monotonic()
    async with trio.open_nursery() as watching:
        watching.start_soon(watch)
        async with trio.open_nursery() as starting:
            for _ in range(slots):
                starting.start_soon(start)
        watching.cancel_scope.cancel()
    took, steady = time.monotonic() - began, memory(sandbox)
    return children, {"mb": steady / MB, "peak_mb": max(peak, steady) / MB, "start_s": took}


async def measure(path: Path, slots: int) -> dict[str, float]:
    blobs: dict[Cid, bytes] = {}

    def keep(data: bytes) -> Cid:
        blobs[cid_of(data)] = data
        return cid_of(data)

    model, weights, _ = store_decoder(path, keep)
    options = RunOptions(decoding=Decoding(max_tokens=TOKENS), weights=weights)
    async with open_sandbox(CONFIG, blobs.__getitem__) as sandbox:
        (private,), one = await started(sandbox, model, options, 1)
        private.kill()
        while psutil.Process(sandbox.server_pid).children():  # noqa: ASYNC110
            await trio.sleep(0.05)
        children, all_ = await started(sandbox, model, options, slots)
        private = await sandbox.load(model, LIMITS, options)
        expected = (await private.execute(PROMPT)).outputs
        times: dict[str, list[float]] = {"one_call_ms": [], "all_call_ms": []}
        for _ in range(CALLS):
            for name, child in zip(times, (private, children[-1]), strict=True):
                done = await child.execute(PROMPT)
                assert done.outputs == expected
                times[name].append(done.cpu_us / 1000)
    return {
        **{f"one_{name}": value for name, value in one.items()},
        **{f"all_{name}": value for name, value in all_.items()},
        **{name: statistics.median(each) for name, each in times.items()},
    }


def main(name: str, slots: str = "4") -> None:
    with TemporaryDirectory(prefix="p2pfleet-bench-") as scratch:
        folder = write_model(Path(scratch) / "tiny") if name == "tiny" else exported(name)
        print(json.dumps(trio.run(measure, folder / "model.onnx", int(slots))))


if __name__ == "__main__":
    main(*sys.argv[1:])
