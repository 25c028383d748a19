"""A publisher's side: sign statements of work, and send figures to those who show them."""

import logging
import math
import time
from collections import defaultdict
from dataclasses import dataclass
from itertools import accumulate
from pathlib import Path
from typing import Final

import trio
from msgspec.structs import replace

from p2pfleet.adapters.store.figures import AMOUNTS_KEPT, FigureStore
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.ids import JobId, PeerId
from p2pfleet.core.state.job.job import Ended, Job
from p2pfleet.core.state.node.handlers.figures import statement_readers
from p2pfleet.core.wire.messages import (
    AMOUNTS_MAX,
    STATEMENTS_MAX,
    Amounts,
    JobAmount,
    Statements,
    TaskFigures,
    TaskProgress,
    WorkStatement,
)
from p2pfleet.core.wire.verified import VerifiedStatement
from p2pfleet.node.project.figures.counting import TaskCount, TaskCounter
from p2pfleet.ports.clock import Clock
from p2pfleet.ports.store import Store
from p2pfleet.publishing.records.job_note import SUBMITTED, is_copy
from p2pfleet.runtime.crypto.signing import Signer, stored_manifest
from p2pfleet.runtime.driver import Driver

log = logging.getLogger(__name__)

COUNT_S, COUNT_MAX_S = 3.0, 30.0
"""An open task is counted again after 20 times as long as it took, within these bounds."""
RETRY_S: Final = 10.0
MESSAGE_BYTES: Final = 60 * 1024
OPEN_MAX: Final = 1_024


@dataclass
class _Reader:
    """The sequence that a connected reader has acknowledged, and when to send to it again."""

    held: int | None = None
    send_at: float = -math.inf


class WorkReporter:
    """Keeps the statements of the node in ``folder`` up to date, and its peers informed.

    Attributes:
        signed: It has signed a statement since the start.
    """

    def __init__(
        self,
        folder: Path,
        driver: Driver,
        store: Store,
        figures: FigureStore,
        counter: TaskCounter,
        signer: Signer,
        clock: Clock,
    ) -> None:
        self._folder, self._driver, self._node, self._store = folder, driver, driver.node, store
        self._figures, self._counter, self._signer, self._clock = figures, counter, signer, clock
        self.signed = False
        self._counting = trio.StrictFIFOLock()
        self._loaded = False
        self._sequence = 0
        self._counted: dict[JobId, tuple[JobId, bool]] = {}
        self._earlier: list[JobId] = []
        self._due: dict[JobId, float] = {}
        self._failed: dict[JobId, float] = {}
        self._last: dict[JobId, TaskCount] = {}
        self._quiet: dict[JobId, tuple[object, float, float]] = {}
        self._readers: dict[PeerId, _Reader] = {}
        self._caught: set[tuple[PeerId, object]] | None = None

    @property
    def busy(self) -> bool:
        """Whether :meth:`update` or :meth:`send` will have work without a further event."""
        return bool(self._due or self._earlier) or any(map(self.lags, self._readers))

    # ---- counting ----------------------------------------------------------------------------

    async def update(self, at_once: bool = False, only: tuple[JobId, ...] = ()) -> None:
        """Count the tasks that are due, or all that may have changed; or ``only`` these jobs'.

        Of the jobs that ended before the start without being counted, it takes a few.

        Raises:
            P2pfleetError: The stores cannot be read.
        """
        async with self._counting:
            if not self._loaded:
                await trio.to_thread.run_sync(self._load)
            await self._reopen_withdrawn()
            node, now = self._node, trio.current_time()
            known: list[Job | Ended] = [*node.jobs.values(), *node.ended.values()]
            jobs = [one.id for one in known if one.own and one.manifest.publisher == node.me]
            tasks: dict[JobId, list[JobId]] = {task: [] for task in self._due if not only}
            earlier = [] if only else self._earlier[-8:]
            del self._earlier[len(self._earlier) - len(earlier) :]
            for job in only or (*jobs, *earlier):
                task, final = self._counted.get(job, (None, False))
                if not final and (task := task or self._counter.task_of(job, job not in node.jobs)):
                    tasks.setdefault(task, []).append(job)
            for task, members in tasks.items():
                ended = any(job not in node.jobs for job in members)
                due = self._failed.get(task, -math.inf if ended else self._due.get(task, now))
                if at_once or (due <= now and not self._is_quiet(task, members)):
                    await self._try(task, members)

    async def _reopen_withdrawn(self) -> None:
        """Count the ended tasks of a newly caught peer again, since they may have lost results.

        It also loses its shares, even in the tasks that were removed.
        """
        reputations = self._node.reputations
        caught: set[tuple[PeerId, object]] = {
            *reputations.caught.items(),
            *reputations.proved.items(),
        }
        for peer, _ in caught - (self._caught or set()):
            await trio.to_thread.run_sync(self._strike, peer)
        for peer, _ in () if self._caught is None else caught - self._caught:
            theirs = await trio.to_thread.run_sync(self._figures.amounts, peer, AMOUNTS_KEPT)
            if marks := {one.job: (one.task, False) for one in theirs if one.job in self._counted}:
                await trio.to_thread.run_sync(self._figures.mark_counted, marks)
                self._counted |= marks
                self._due |= {task: -math.inf for task, _ in marks.values()}
        self._caught = caught

    def _is_quiet(self, task: JobId, members: list[JobId]) -> bool:
        """Whether to skip a task whose units are as before. It is counted ever more rarely."""
        jobs, now = self._node.jobs, trio.current_time()
        if not members or any(job not in jobs for job in members):
            return False
        units = [dict(jobs[job].settlement.tally) for job in members]
        before, since, until = self._quiet.get(task, (None, now, now))
        if units == before and now < until:
            return True
        since = since if units == before else now
        self._quiet[task] = units, since, now + min(now - since, COUNT_MAX_S)
        return False

    def task_of(self, job: JobId) -> TaskFigures | None:
        """Return the last figures of the task of an open own job."""
        count = self._last.get(self._counted.get(job, (job,))[0])
        return None if count is None else count.figures

    def _load(self) -> None:
        me = self._node.me
        if (self._folder / SUBMITTED).exists():
            self._sequence, self._counted = self._figures.held(me), self._figures.counted()
            for one in self._figures.newest([me], "active", OPEN_MAX):
                self._due[one.figures.task] = -math.inf
            for job in self._store.jobs():
                if job.own and not self._counted.get(job.job, (None, False))[1]:
                    manifest = stored_manifest(job.manifest)
                    here = (manifest.publisher, manifest.network) == (me, self._node.network)
                    if here and not is_copy(manifest):
                        self._earlier.append(job.job)
        self._loaded = True

    async def _try(self, task: JobId, members: list[JobId]) -> None:
        began = time.monotonic()
        try:
            active = await self._count(task, members)
        except P2pfleetError as error:
            log.debug("the job %s is not counted yet: %s", task.hex()[:12], error)
            self._due[task] = self._failed[task] = trio.current_time() + RETRY_S
            return
        self._failed.pop(task, None)
        pause_s = min(max(COUNT_S, 20 * (time.monotonic() - began)), COUNT_MAX_S)
        self._due[task] = trio.current_time() + pause_s
        if not active:
            del self._due[task]
            self._last.pop(task, None)
            self._quiet.pop(task, None)

    async def _count(self, task: JobId, members: list[JobId]) -> bool:
        """Store and announce what has changed in a task. Return whether it is still active."""
        jobs = dict.fromkeys([*members, *self._counter.jobs_of(task)])
        marks = {job: (task, job not in self._node.jobs) for job in jobs}
        marks = {job: mark for job, mark in marks.items() if self._counted.get(job) != mark}
        count, last = await self._counter.count(task, self._node.jobs), self._last.get(task)
        known = set(() if last is None else last.amounts)
        amounts = [] if count is None else [one for one in count.amounts if one not in known]
        if count is None or count != last or marks:
            await trio.to_thread.run_sync(self._save, task, count, amounts, marks)
            self._counted |= marks
        if count is not None:  # also if unchanged: a peer may not have known the job last time
            self._last[task] = count
            self._tell(count, amounts)
        active = count is not None and count.figures.state == "active"
        return active or any(job in self._node.jobs for job in jobs)

    def _save(
        self,
        task: JobId,
        count: TaskCount | None,
        amounts: list[tuple[PeerId, JobAmount]],
        marks: dict[JobId, tuple[JobId, bool]],
    ) -> None:
        """Write the marks last, so that a task is counted again after a crash."""
        me = self._node.me
        new = old = self._figures.of_task(me, task)
        if count is not None and count.public:
            new = WorkStatement(
                self._node.network, me, old.sequence if old else 0, count.figures, count.settled,
                len(count.work), count.shares(),
            )  # fmt: skip
        elif old is not None and old.figures.state == "active":  # removed, or continued in private
            new = replace(old, figures=replace(old.figures, state="ended", open=()))
        if new is not None:
            self._state(new, old)
        if amounts:
            self._figures.keep_amounts(amounts)
        if marks:
            self._figures.mark_counted(marks)

    def _strike(self, peer: PeerId) -> None:
        for old in self._figures.naming(self._node.me, peer):
            self._state(old, old)

    def _state(self, new: WorkStatement, old: WorkStatement | None) -> None:
        """Sign a statement if it has changed. It omits who was caught since its task began."""
        me, voids = self._node.me, self._node.reputations.voids
        shares = tuple(one for one in new.shares if not voids([one.peer], new.figures.started_ms))
        new = replace(new, shares=shares, helpers=new.helpers - len(new.shares) + len(shares))
        if new != old:
            new = replace(new, sequence=max(self._sequence + 1, self._clock.wall_ms()))
            signed = VerifiedStatement(self._signer.seal(new), new)
            self._sequence, self.signed = self._figures.keep(me, self._sequence, [signed]), True

    # ---- volunteers --------------------------------------------------------------------------

    def _tell(self, count: TaskCount, amounts: list[tuple[PeerId, JobAmount]]) -> None:
        theirs = defaultdict[PeerId, list[JobAmount]](list)
        for peer, one in amounts:
            theirs[peer].append(one)
        for peer, jobs in theirs.items():
            self._driver.tell([peer], Amounts(tuple(jobs[-AMOUNTS_MAX:])))
        peers = self._node.membership.present() if count.public else count.work
        self._driver.tell(peers, TaskProgress(count.figures))

    async def greet(self, peer: PeerId) -> None:
        """Bring a peer up to date that has just connected. Raises :class:`P2pfleetError`."""
        self._readers.pop(peer, None)
        for count in self._last.values():
            if count.public or peer in count.work:
                self._driver.tell([peer], TaskProgress(count.figures))
        if self._counted:
            jobs = await trio.to_thread.run_sync(self._figures.amounts, peer, AMOUNTS_MAX)
            if jobs:
                self._driver.tell([peer], Amounts(tuple(jobs)))

    # ---- the owner and the hosts -------------------------------------------------------------

    def readers(self) -> frozenset[PeerId]:
        """Return the peers that are to have this node's statements."""
        node = self._node
        listed = self._sequence and node.consent.lists(node.me)
        return statement_readers(node) - {node.me} if listed else frozenset()

    def lags(self, peer: PeerId) -> bool:
        """Whether a reader has not acknowledged the last statement."""
        return self._readers.get(peer, _Reader()).held != self._sequence

    def acknowledged(self, peer: PeerId, sequence: int) -> None:
        """Note a reader's answer. One that is ahead of this node, as after a restore, gets all."""
        held = sequence if sequence <= self._sequence else 0
        if (reader := self._readers.get(peer)) is not None and reader.held != held:
            self._readers[peer] = _Reader(held)

    async def send(self) -> None:
        """Send each connected reader the next statements that it lacks."""
        here = self.readers().intersection(self._node.membership.present())
        self._readers = {peer: self._readers.get(peer, _Reader()) for peer in here}
        for peer, reader in list(self._readers.items()):
            if not self.lags(peer) or trio.current_time() < reader.send_at:
                continue
            reader.send_at, message = trio.current_time() + RETRY_S, Statements(0, ())
            if reader.held is not None:
                found = await trio.to_thread.run_sync(
                    self._figures.after, self._node.me, reader.held, STATEMENTS_MAX
                )
                sizes = accumulate(len(one.body) + 128 for one in found)
                fitting = sum(size <= MESSAGE_BYTES for size in sizes)
                message = Statements(reader.held, tuple(found[:fitting]))
            self._driver.tell([peer], message)
