"""The pool of sandbox children: at most one per slot, kept warm between units.

The governor controls a child from before it loads its model until its unit ends. Idle children are
frozen, so that a compromised one cannot compute between units.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import trio

from p2pfleet.core.model.ids import JobId, PeerId
from p2pfleet.core.model.job import Limits
from p2pfleet.core.state.volunteer.fair_share import FairShare
from p2pfleet.ports.sandbox import ExecutionFault, Sandbox, SandboxJob
from p2pfleet.runtime.executor.governor import Governor
from p2pfleet.runtime.executor.slots import NOBODY, Slots


class WarmChildFault(ExecutionFault):
    """A child that had run other units ran out of memory; a new child may not.

    onnxruntime keeps the blocks that it allocated for earlier shapes.
    """


class WorkerPool:
    """Lends children to units, publishers in ``turns``; ends those that nobody will want again."""

    def __init__(
        self, sandbox: Sandbox, slots: int, governor: Governor, turns: FairShare | None = None
    ) -> None:
        self._sandbox = sandbox
        self._governor = governor
        self._slots = Slots(max(1, slots), turns or FairShare(), self._warm)
        self.slots = max(1, slots)
        self._idle: list[tuple[JobId, SandboxJob]] = []
        self._busy: dict[int, tuple[JobId, SandboxJob]] = {}
        self._go = trio.Event()
        self._go.set()
        self._next = 0

    @asynccontextmanager
    async def child(
        self,
        job: JobId,
        model: Callable[[], bytes],
        limits: Limits,
        publisher: PeerId = NOBODY,
        *,
        new: bool = False,
    ) -> AsyncIterator[SandboxJob]:
        """A child with the job's model loaded, for one call. Raises ExecutionFault.

        A child goes back to the pool only if the unit went well; every fault and every
        cancellation ends it. With ``new``, the child has run nothing before.
        """
        async with self._slots.slot(publisher, job) as slot:
            await self._unpaused()
            child = self._take(job)
            if new and child is not None:
                child.kill()
                child = None
            fresh = child is None
            if child is None:
                data = await trio.to_thread.run_sync(model)
                await self._unpaused()
                child = await self._sandbox.start(data, limits)
                del data
            key = self._next
            self._next += 1
            self._busy[key] = (job, child)
            self._governor.take(child)
            healthy = False
            try:
                if fresh:
                    await child.load()
                    slot.loaded()
                yield child
                healthy = True
            except ExecutionFault as fault:
                healthy = fault.kind in ("input", "output")
                if fault.kind == "memory" and not fresh:
                    raise WarmChildFault(fault.kind, fault.reason) from fault
                raise
            finally:
                self._governor.drop(child)
                known = self._busy.pop(key, None)
                if healthy and known is not None:
                    child.freeze()
                    self._idle.append((job, child))
                    while len(self._idle) > self.slots:
                        self._idle.pop(0)[1].kill()
                else:
                    child.kill()

    def _warm(self) -> list[JobId]:
        return [owner for owner, _ in self._idle]

    async def _unpaused(self) -> None:
        while not self._go.is_set():
            await self._go.wait()

    def _take(self, job: JobId) -> SandboxJob | None:
        for place, (owner, child) in enumerate(self._idle):
            if owner == job:
                del self._idle[place]
                return child
        return None

    def set_paused(self, paused: bool) -> None:
        """Freeze what runs and start nothing more, or let it go on.

        Whoever shares the governor has to be told as well.
        """
        if paused != self._go.is_set():
            return
        self._governor.set_paused(paused)
        self._slots.set_paused(paused)
        if paused:
            self._go = trio.Event()
        else:
            self._go.set()

    def end(self, job: JobId) -> None:
        """Kill the job's children, also those in the middle of a unit."""
        for key in [key for key, (owner, _) in self._busy.items() if owner == job]:
            self._busy.pop(key)[1].kill()
        for owner, child in self._idle:
            if owner == job:
                child.kill()
        self._idle = [item for item in self._idle if item[0] != job]

    def close(self) -> None:
        """Kill everything."""
        for _, child in [*self._busy.values(), *self._idle]:
            child.kill()
        self._busy.clear()
        self._idle.clear()
