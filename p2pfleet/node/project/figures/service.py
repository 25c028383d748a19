"""Exchange figures and names with peers, and answer the control methods that show them."""

import logging
import math
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Annotated, Final

import msgspec
import trio

from p2pfleet.adapters.store.figures import FigureStore
from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.errors import Malformed, P2pfleetError
from p2pfleet.core.model.amounts import TIMED
from p2pfleet.core.model.ids import JobId, PeerId, parse_peer, peer_text
from p2pfleet.core.state.node.job_registry import JOBS_MAX
from p2pfleet.core.wire.messages import (
    Amounts,
    JobAmount,
    MachineNamed,
    NameDropped,
    PeerRecord,
    StatementsHeld,
    TaskFigures,
    TaskProgress,
    WorkStatement,
)
from p2pfleet.node.project.figures.page import PublicFigures, progress_of
from p2pfleet.node.project.figures.reporter import OPEN_MAX, WorkReporter
from p2pfleet.node.project.figures.withdrawal import NameHolders, page_servers
from p2pfleet.node.project.owner.names import Names
from p2pfleet.node.rpc import rpc
from p2pfleet.ports.replies.jobs import OthersJob
from p2pfleet.ports.replies.public import NameLeft, Progress, PublicView, Tabs
from p2pfleet.runtime.driver import Driver, FiguresEffect

log = logging.getLogger(__name__)

ROUND_S: Final = 0.5
POLL_S: Final = 0.02
RECEIVED_MAX: Final = 512
FLUSH_S: Final = 5.0
CONNECT_S: Final = 8.0
"""For so long after its start, a node that ends waits for a page's server that is not connected."""


@dataclass(kw_only=True)
class FiguresService:
    """One node's figures. A failure here is logged, and never stops a job."""

    driver: Driver
    store: FigureStore
    reporter: WorkReporter
    page: PublicFigures
    names: Names
    holders: NameHolders
    visitors: Callable[[], Tabs | None]
    started: float = field(default_factory=trio.current_time)

    def __post_init__(self) -> None:
        self._node = self.driver.node
        self._received, self._inbox = trio.open_memory_channel[FiguresEffect](RECEIVED_MAX)
        self._greeted: dict[PeerId, PeerRecord] = {}
        self._tasks: dict[JobId, TaskFigures] = {}
        self._trouble = ""
        self.driver.on_figures = self._queue

    async def run(self) -> None:
        """Run until cancelled. An idle node wakes no more often than its core does."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._receive)
            while True:
                batch = self.driver.next_batch()
                await self._logged(self.holders.update())
                await self._logged(self._round())
                await trio.sleep(ROUND_S)
                with trio.move_on_after(ROUND_S if self.reporter.busy else math.inf):
                    await batch.wait()

    async def flush(self) -> None:
        """Before the node stops, get its last statements to the readers that it can reach."""
        with trio.move_on_after(FLUSH_S):
            await self._logged(self.holders.update())
            await self._logged(self._round(at_once=True))
            while self.reporter.signed and any(map(self._awaited, self.reporter.readers())):
                await trio.sleep(POLL_S)
                await self._logged(self.reporter.send())

    async def count_now(self, jobs: list[JobId]) -> None:
        """Bring the statements on own jobs up to date, before those are removed."""
        await self._logged(self.reporter.update(at_once=True, only=tuple(jobs)))

    async def _recount(self) -> None:
        if not self.driver.disk_trouble:  # counting would wait for the disk
            await self._logged(self.reporter.update())

    def _awaited(self, reader: PeerId) -> bool:
        members, known = self._node.membership, self._node.consent.description
        if members.here(reader):
            return self.reporter.lags(reader)
        serves = known is not None and reader in page_servers(known.description)
        return serves and trio.current_time() < self.started + CONNECT_S

    async def _round(self, at_once: bool = False) -> None:
        members, before = self._node.membership, self._greeted
        await self.reporter.update(at_once)
        # A peer that restarts between two rounds has a new record.
        self._greeted = {p: members.records[p] for p in members.present() if p in members.records}
        for peer, record in self._greeted.items():
            if before.get(peer) != record:
                await self.reporter.greet(peer)
                await self._tell_owner(peer)
        await self.reporter.send()

    async def _tell_owner(self, peer: PeerId) -> None:
        """As a host, tell the owner of the other publishers' tasks, which she can orphan."""
        node = self._node
        if node.is_host and peer == node.consent.signer:
            others = node.consent.name_readers - {peer}
            for one in await trio.to_thread.run_sync(self.store.newest, others, "active", OPEN_MAX):
                self.driver.tell([peer], TaskProgress(one.figures))

    async def _logged(self, step: Awaitable[None]) -> None:
        try:
            await step
        except P2pfleetError as error:
            if str(error) != self._trouble:
                log.warning("the project's figures are not up to date: %s", error)
            self._trouble = str(error)

    # ---- from peers --------------------------------------------------------------------------

    def _queue(self, effect: FiguresEffect) -> None:
        with suppress(trio.WouldBlock):  # the sender repeats what matters
            self._received.send_nowait(effect)

    async def _receive(self) -> None:
        async for effect in self._inbox:
            await self._logged(self._take(effect))

    async def _take(self, effect: FiguresEffect) -> None:
        peer, node = effect.peer, self._node
        match effect:
            case ef.KeepName(name=""):
                await self.names.save_without(peer)
                self.driver.tell([peer], NameDropped())
            case ef.KeepStatements(after=after, statements=statements):
                listed = node.consent.name_readers
                held = await trio.to_thread.run_sync(
                    self.store.keep, peer, after, statements, listed
                )
                if statements:  # some names have earned their place on disk
                    await self._logged(self.names.save())
                self.driver.tell([peer], StatementsHeld(held))
            case ef.KeepFigures(message=StatementsHeld(sequence=sequence)):
                self.reporter.acknowledged(peer, sequence)
                await self.reporter.send()
            case ef.KeepFigures(message=MachineNamed(name=name)):
                await self.names.keep_machine(peer, name)
            case ef.KeepFigures(message=NameDropped()):
                self.holders.dropped(peer)
            case ef.KeepFigures(message=Amounts(jobs=jobs)):
                mine = [(node.me, one) for one in jobs]
                await trio.to_thread.run_sync(self.store.keep_amounts, mine)
            case ef.KeepFigures(message=TaskProgress(figures=task)):
                if len(self._tasks) >= 2 * JOBS_MAX:  # a host's may come before their manifests
                    self._tasks = {job: one for job, one in self._tasks.items() if job in node.jobs}
                self._tasks |= {part.job: task for part in task.open}

    # ---- for people --------------------------------------------------------------------------

    def task_of(self, job: JobId) -> TaskFigures | None:
        """Return what the publisher of an open job last said of its task."""
        return self._tasks.get(job) or self.reporter.task_of(job)

    def progress(self, job: JobId) -> Progress | None:
        """Describe the task of an open job; ``None`` if its publisher has not told of it."""
        task, known = self.task_of(job), self._node.jobs.get(job)
        if task is None or known is None:
            return None
        return progress_of(self._node, known.manifest.publisher, task)

    async def statement(self, publisher: PeerId, task: JobId) -> WorkStatement | None:
        """Return a publisher's statement on a task, if this node has it and can read it."""
        with suppress(P2pfleetError):
            return await trio.to_thread.run_sync(self.store.of_task, publisher, task)
        return None

    async def amounts(self) -> dict[JobId, JobAmount]:
        """Return what this node did in other publishers' jobs, and its volunteers in its own."""
        await self._recount()
        return await trio.to_thread.run_sync(self.store.job_amounts)

    @rpc
    async def others_jobs(self) -> list[OthersJob]:
        """Count, by publisher, what the open jobs of others may have waiting at other nodes.

        Each counts whole, since volunteers go on until they hear of the change.
        """
        node, amounts = self._node, Counter[tuple[PeerId, str]]()
        for job in (one for one in node.jobs.values() if not one.own):
            publisher, task = job.manifest.publisher, self._tasks.get(job.id)
            if task is None or task.kind in TIMED:
                amounts[publisher, "unit"] += job.manifest.units
            else:
                amounts[publisher, "row"] += sum(p.total for p in task.open if p.job == job.id)
        return [
            {"publisher": peer_text(publisher), "amount": amount, "noun": noun}
            for (publisher, noun), amount in sorted(amounts.items())
        ]

    @rpc
    async def public(self, publishers: tuple[str, ...]) -> PublicView:
        """See :meth:`PublicFigures.view`."""
        chosen = set()
        for text in publishers:
            with suppress(Malformed):
                chosen.add(parse_peer(text))
        await self._recount()
        view, health = await self.page.view(chosen, self.visitors()), self._node.hosts.health
        if self.driver.disk_trouble or (health and health.disk == "full"):
            view["disk_full"] = True
        return view

    @rpc
    async def withdraw_name(
        self, wait_s: Annotated[float, msgspec.Meta(ge=0, le=600)], told: bool = False
    ) -> NameLeft:
        """Withdraw the name from this project, and say where it stays after ``wait_s`` at most.

        With ``told``, all readers may have it, whatever this node has recorded.
        """
        if told or self._node.display_name:
            self.holders.assume_told()
        await self.driver.carry_out(ev.NameChosen(""))
        members, readers = self._node.membership, self._node.consent.name_readers
        await self.holders.update()
        with trio.move_on_at(trio.current_time() + wait_s):
            while self.holders.pages() or self.holders.any_of(filter(members.here, readers)):
                await trio.sleep(5 * POLL_S)
                await self.holders.update()
        return NameLeft(self.holders.pages(), self.holders.peers())
