"""Enforce a piped child's memory and CPU limits by polling, which works on every system.

Where the kernel has such limits, the child sets them itself (``inside/alone.py``). They are
tighter, and so come first.
"""

import math
from contextlib import suppress
from typing import Final

import psutil
import trio

from p2pfleet.ports.sandbox import ExecutionFault
from p2pfleet.sandbox.config import SandboxConfig
from p2pfleet.sandbox.inside.terms import ChildLimits
from p2pfleet.sandbox.job import ChildJob, too_large, too_slow
from p2pfleet.sandbox.peak_memory import used_bytes
from p2pfleet.sandbox.piped_child import PipedChild

WATCH_MS: Final = 50
RUNTIME_BYTES: Final = 192 * 2**20
"""Allowed for the interpreter and its libraries, which a job's limit leaves out."""
START_MS: Final = 10_000
"""The CPU time allowed for importing them."""
CALL_SLACK_MS: Final = 1_000
"""A call also moves its data, and may run short units before a long one."""


class WatchedJob(ChildJob):
    """A job in a piped child that holds ``weights_bytes``. :meth:`watch` must be running."""

    def __init__(
        self, child: PipedChild, terms: ChildLimits, config: SandboxConfig, weights_bytes: int = 0
    ) -> None:
        super().__init__(child, terms, config)
        self._piped = child
        self._most_bytes = RUNTIME_BYTES + terms.memory_bytes + weights_bytes
        self._most_bytes += terms.model_bytes + terms.output_capacity
        self._cpu_ms, self._until_ms = 0, math.inf
        self._thawed = trio.Event()
        self._thawed.set()

    async def watch(self) -> None:
        """End the child if it exceeds a limit. Return once it has ended, for whatever reason."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._poll)
            await self._piped.process.wait()
            nursery.cancel_scope.cancel()
        self.release()

    def freeze(self) -> None:
        """Stop the child, and the polling with it."""
        super().freeze()
        if self._thawed.is_set():
            self._thawed = trio.Event()

    def thaw(self) -> None:
        """Let both go on."""
        self._thawed.set()
        super().thaw()

    def _begin(self, cpu_ms: int) -> None:
        slack_ms = CALL_SLACK_MS if self._request else START_MS
        self._cpu_ms, self._until_ms = cpu_ms, math.inf
        with suppress(psutil.Error):
            self._until_ms = self._used_ms() + cpu_ms + slack_ms

    async def _poll(self) -> None:
        while self._exceeded is None:
            await self._thawed.wait()
            await trio.sleep(WATCH_MS / 1000)
            with suppress(psutil.Error, OSError):  # it is ending
                self._exceeded = self._fault()
        self.kill()

    def _fault(self) -> ExecutionFault | None:
        child = self._piped
        if (used_bytes(child.process.pid) or 0) > self._most_bytes + child.largest_input_bytes:
            return too_large(self._terms.memory_bytes)
        return too_slow(self._cpu_ms) if self._used_ms() > self._until_ms else None

    def _used_ms(self) -> float:
        handle = self._piped.handle
        return 0.0 if handle is None else 1000.0 * sum(handle.cpu_times()[:2])
