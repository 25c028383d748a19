"""Start ordinary child processes, give them their models, and collect them."""

import subprocess
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from typing import Any

import msgspec
import trio

from p2pfleet.core.model.job import RunOptions
from p2pfleet.ports.sandbox import ExecutionFault
from p2pfleet.sandbox.config import SandboxConfig
from p2pfleet.sandbox.inside.terms import ChildLimits
from p2pfleet.sandbox.interpreter import last_words
from p2pfleet.sandbox.piped_child import PipedChild, framed
from p2pfleet.sandbox.replies import BadReply
from p2pfleet.sandbox.watched_job import WatchedJob
from p2pfleet.sandbox.weights import ReadBlob, SharedWeights
from p2pfleet.system.processes import lower_priority
from p2pfleet.system.signals import CPU_TIMER

Start = Callable[[int], Awaitable[PipedChild]]
"""Starts a process whose errors go to a file descriptor. Raises OSError."""


class PipedChildren:
    """The children of one back end. ``read`` gives the blobs of weights."""

    def __init__(self, config: SandboxConfig, read: ReadBlob | None) -> None:
        self._config, self._read = config, read
        self._jobs: dict[PipedChild, WatchedJob] = {}
        self._closing = trio.Event()

    def __len__(self) -> int:
        return len(self._jobs)

    async def start(
        self,
        start: Start,
        terms: ChildLimits,
        model: bytes,
        options: RunOptions,
        more_bytes: int = 0,
    ) -> WatchedJob:
        """Start a child that may hold ``more_bytes`` beyond its terms. Raises ExecutionFault."""
        if self._closing.is_set():
            raise ExecutionFault("killed", "the executor is closed")
        try:
            child = await start(subprocess.DEVNULL)
        except OSError as error:
            raise ExecutionFault("crash", f"cannot start a child process: {error}") from error
        if not CPU_TIMER:  # else the child lowers it once it has started
            lower_priority(child.process.pid, terms.nice)
        job = WatchedJob(child, terms, self._config, terms.weights_bytes + more_bytes)
        self._jobs[child] = job
        # A system task, because children are collected also while nobody waits for them.
        trio.lowlevel.spawn_system_task(self._collect, child)
        await child.stage(framed("job", len(model), terms))
        await child.stage(model)
        if self._closing.is_set():
            job.kill()
        if options.weights:
            try:
                await child.send(framed("weights", options.weights_bytes))
                async with aclosing(SharedWeights(self._read).contents(options.weights)) as blobs:
                    async for data in blobs:
                        await child.send(data)
            except BaseException:
                job.kill()
                raise
        return job

    async def aclose(self) -> None:
        """End every child; returns when they are gone. Idempotent."""
        self._closing.set()
        for child, job in list(self._jobs.items()):
            job.kill()
            await child.end(0)

    async def _collect(self, child: PipedChild) -> None:
        await self._jobs[child].watch()
        del self._jobs[child]


async def probe_child(start: Start, reply: Any, wall_ms: int) -> Any:
    """Return a new child's answer to a probe, of the type ``reply``. Raises OSError."""
    with tempfile.TemporaryFile() as log:
        child = await start(log.fileno())
        try:
            with trio.move_on_after(wall_ms / 1000):
                data = await child.exchange(msgspec.msgpack.encode(["probe", b""]))
                return msgspec.msgpack.decode(data, type=reply)
        except EOFError, BadReply, msgspec.MsgspecError:
            raise OSError(last_words(log.fileno())) from None
        finally:
            await child.end(0)
            child.close()
    raise OSError(f"it was not ready within {wall_ms} ms")
