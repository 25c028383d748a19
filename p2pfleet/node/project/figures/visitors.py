"""Count the work of each visitor's tab, and report the progress of its job.

A gateway does not know the number of rows in a unit. It uses the job's average until the task has
ended, and then the exact share from the publisher's statement.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass, field
from typing import Final

import trio

from p2pfleet.core.model.amounts import ITEMS, amounts_text, known_kind
from p2pfleet.core.model.ids import JobId, PeerId
from p2pfleet.core.state.node.node import Node
from p2pfleet.core.wire.messages import TaskFigures, WorkStatement
from p2pfleet.node.project.figures.page import progress_of
from p2pfleet.ports.tabs import TabFigures

AWAITED_S: Final = 3600.0
"""How long after a job's end its task's last statement is awaited."""
TASKS_KEPT: Final = 16


@dataclass
class _Job:
    """A job with the ``total`` amount in its ``units``, and the units ``done`` by each visitor."""

    publisher: PeerId
    task: JobId
    total: int
    units: int
    kind: str = ITEMS
    seen_at: float = 0.0
    done: Counter[PeerId] = field(default_factory=Counter)

    def estimate(self, peer: PeerId) -> int:
        return self.total * self.done[peer] // self.units


@dataclass
class _Visitor:
    """Its amounts in ended tasks. Those of the last ``tasks`` grow again if one is retried."""

    job: JobId
    amounts: Counter[str] = field(default_factory=Counter)
    estimated: set[str] = field(default_factory=set)
    tasks: dict[JobId, int] = field(default_factory=dict)
    progress: tuple[str, int] = ("", 0)

    def settle(self, task: JobId, kind: str, amount: int) -> None:
        self.amounts[kind] += amount - self.tasks.pop(task, 0)
        self.tasks[task] = amount
        if len(self.tasks) > TASKS_KEPT:
            del self.tasks[next(iter(self.tasks))]


class VisitorFigures:
    """``task_of`` gives the figures of an open job, and ``statement`` a publisher's on a task."""

    def __init__(
        self,
        node: Node,
        task_of: Callable[[JobId], TaskFigures | None],
        statement: Callable[[PeerId, JobId], Awaitable[WorkStatement | None]],
    ) -> None:
        self._node, self._task_of, self._statement = node, task_of, statement
        self._jobs: dict[JobId, _Job] = {}
        self._visitors: dict[PeerId, _Visitor] = {}

    def computed(self, peer: PeerId, job: JobId) -> None:
        """Count a unit that a visitor has computed."""
        if (known := self._node.jobs.get(job)) is None:
            return
        if job not in self._jobs:
            units = known.manifest.units
            items = known.options.items or units
            now = trio.current_time()
            self._jobs[job] = _Job(known.manifest.publisher, job, items, units, seen_at=now)
        self._jobs[job].done[peer] += 1
        self._visitors.setdefault(peer, _Visitor(job)).job = job

    async def refresh(self, keys: Collection[PeerId]) -> None:
        """Take in the publishers' latest figures, and forget the visitors without ``keys``."""
        self._visitors = {peer: one for peer, one in self._visitors.items() if peer in keys}
        now, ended = trio.current_time(), set()
        for job, one in self._jobs.items():
            if job in self._node.jobs:
                one.seen_at = now
            else:
                ended.add((one.publisher, one.task))
            if (task := self._task_of(job)) and (parts := [p for p in task.open if p.job == job]):
                one.task, one.kind, one.total = task.task, known_kind(task.kind), parts[0].total
        for publisher, task_id in ended:
            self._close(publisher, task_id, await self._statement(publisher, task_id))

    def _close(self, publisher: PeerId, task: JobId, stated: WorkStatement | None) -> None:
        jobs = {k: v for k, v in self._jobs.items() if (v.publisher, v.task) == (publisher, task)}
        final = stated is not None and stated.figures.state != "active"
        last_at = max(one.seen_at for one in jobs.values())
        if jobs.keys() & self._node.jobs.keys():
            return
        if not final and trio.current_time() < last_at + AWAITED_S:
            return
        shares = {one.peer: one.amount for one in stated.shares} if stated and final else {}
        for peer, visitor in self._visitors.items():
            if stated and peer in shares:
                visitor.settle(task, known_kind(stated.figures.kind), shares[peer])
            for one in jobs.values():
                if one.done[peer] and peer not in shares:
                    visitor.amounts[one.kind] += one.estimate(peer)
                    visitor.estimated.add(one.kind)
            if stated and final and visitor.job in jobs:
                visitor.progress = self._progress(publisher, stated.figures)
        for job in jobs:
            del self._jobs[job]

    def of(self, peer: PeerId) -> TabFigures | None:
        """Return what to show a visitor; ``None`` until it has computed a unit."""
        if (visitor := self._visitors.get(peer)) is None:
            return None
        amounts, estimated = visitor.amounts.copy(), set(visitor.estimated)
        for one in self._jobs.values():
            if one.done[peer]:
                amounts[one.kind] += max(1, one.estimate(peer))
                estimated.add(one.kind)
        if (job := self._node.jobs.get(visitor.job)) is not None:
            task = self._task_of(job.id)
            visitor.progress = self._progress(job.manifest.publisher, task) if task else ("", 0)
        elif visitor.job in self._jobs:  # the last figure is out of date, and the final one is due
            visitor.progress = "", 0
        return TabFigures(", ".join(amounts_text(amounts, estimated)), *visitor.progress)

    def _progress(self, publisher: PeerId, task: TaskFigures) -> tuple[str, int]:
        found = progress_of(self._node, publisher, task)
        how = "is finished, with results for" if found.completed else "has results for"
        return f"“{task.name}” {how} {found.text}.", found.percent
