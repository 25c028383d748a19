"""The owner's browser tabs as further slots of the worker pool.

Loading a model takes a tab seconds, so a job gets a tab for a *turn* of many calls. A tab cannot be
frozen in the middle of a unit, so a pause ends its child.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager

import trio

from p2pfleet.core.model.ids import Cid, JobId, PeerId
from p2pfleet.core.state.volunteer.fair_share import FairShare
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.ports.sandbox import SandboxJob
from p2pfleet.ports.tabs import Admit, Tab, TabWork
from p2pfleet.ports.traffic import UNLIMITED, TrafficLimit
from p2pfleet.runtime.executor.slots import Slots


class TabSlot:
    """One connected tab.

    Attributes:
        memory_bytes: For a browser on this machine, what the owner's memory limit leaves to a job
            there; ``None`` on another device.
        traffic: The budget that its transfers count against.
        executed: The units whose output it has supplied; of a batch, each item.
        working_on: The name of the job whose turn it is.
        declined: Why it gets no more units of an open job.
        models: The models that it has been sent.
    """

    def __init__(
        self,
        tab: Tab,
        fair_share: FairShare,
        memory_bytes: Callable[[], int] | None = None,
        traffic: TrafficLimit = UNLIMITED,
    ) -> None:
        self.tab, self.memory_bytes, self.traffic = tab, memory_bytes, traffic
        self.executed = 0
        self.working_on: str | None = None
        self.declined: dict[JobId, str] = {}
        self.models: set[Cid] = set()
        self.load_s = 0.0
        self._warm: dict[JobId, SandboxJob] = {}
        self._turns = Slots(1, fair_share, self._warm.keys)

    @property
    def local(self) -> bool:
        """Whether the browser runs on this machine."""
        return self.memory_bytes is not None

    @property
    def contended(self) -> bool:
        """Whether another job waits for its turn."""
        return self._turns.contended

    def misfit(self, work: TabWork) -> str:
        """Return why a job is too large for this tab; else an empty text."""
        most = self.tab.memory_bytes
        model_bytes = work.manifest.model_bytes + work.options.weights_bytes
        if self.memory_bytes is not None:  # a browser holds two more copies of the model
            most = max(0, min(most, self.memory_bytes() - 2 * model_bytes))
        for what, size, limit in (
            ("of memory", work.manifest.limits.memory_bytes, most),
            ("for its model", model_bytes, self.tab.download_bytes),
        ):
            if size > limit:
                return f"it needs {size / 2**20:,.0f} MiB {what}; the limit is {limit >> 20:,} MiB"
        return ""

    @asynccontextmanager
    async def turn(self, job: JobId, manifest: Manifest, project: bytes) -> AsyncIterator[None]:
        """Wait for the tab, in fair-share order. An exception ends the job's child."""
        async with self._turns.slot(PeerId(project + manifest.publisher), job):
            self.working_on = manifest.name
            try:
                yield
            except BaseException:
                self.end(job)
                raise
            finally:
                self.working_on = None

    async def child(self, job: JobId, work: TabWork) -> SandboxJob:
        """Return the job's child during its turn, loading the model if necessary.

        Raises:
            ExecutionFault: As :meth:`Tab.start`.
            OverBudget: The model does not fit into today's traffic.
        """
        if job in self._warm:
            return self._warm[job]
        self.end()
        if work.manifest.model not in self.models:
            self.transfer(work.manifest.model_bytes + work.options.weights_bytes)
            self.models.add(work.manifest.model)
        began = trio.current_time()
        child = self._warm[job] = self.tab.start(work)
        await child.load()
        self.load_s = trio.current_time() - began
        return child

    def transfer(self, length: int) -> None:
        """Count bytes that are about to be sent. Raises :class:`OverBudget`."""
        self.traffic.check(length)
        self.traffic.count(length)

    def end(self, job: JobId | None = None) -> None:
        """Kill the child of ``job``, or of any job."""
        for owner in [owner for owner in self._warm if job in (None, owner)]:
            self._warm.pop(owner).kill()


class TabSlots:
    """The tabs of a machine, which all its projects share.

    Attributes:
        admit: Decides whether a job suits tabs.
        only: Whether other publishers' units run nowhere else.
        watchers: Called after every change of the tabs, their readiness or the pause.
    """

    def __init__(self, admit: Admit, only: bool = False) -> None:
        self.admit, self.only = admit, only
        self.paused = False
        self.present: list[TabSlot] = []
        self.watchers: list[Callable[[], None]] = []

    @contextmanager
    def holding(self, slot: TabSlot) -> Iterator[None]:
        """Offer a tab to jobs during the block. Call :meth:`notify` when its readiness changes."""
        self.present.append(slot)
        self.notify()
        try:
            yield
        finally:
            self.present.remove(slot)
            slot.end()
            self.notify()

    def set_paused(self, paused: bool) -> None:
        """Stop all tabs at once, or let them go on."""
        self.paused = paused
        for slot in self.present if paused else ():
            slot.end()
        self.notify()

    def notify(self) -> None:
        """Tell the watchers that something has changed."""
        for watcher in list(self.watchers):
            watcher()
