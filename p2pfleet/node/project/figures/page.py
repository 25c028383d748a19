"""Select the figures about a project's work that its public page may show.

They come from the statements of the listed publishers, which exist only for public jobs. A job
without a statement is shown if the node has its unit table and the table marks it as public. The
node makes the selection, so the page's process never receives data about a private job.
"""

from __future__ import annotations

import math
import time
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import trio
from msgspec.structs import replace

from p2pfleet.adapters.store.figures import FigureStore, Totals
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.amounts import known_kind
from p2pfleet.core.model.ids import JobId, PeerId, cid_sha256, parse_peer
from p2pfleet.core.model.job import BlobRef
from p2pfleet.core.state.job.job import Ended, Job
from p2pfleet.core.state.node.handlers.figures import statement_readers
from p2pfleet.core.state.node.handlers.places import placed
from p2pfleet.core.state.node.node import Node
from p2pfleet.core.wire.messages import Manifest, OpenPart, TaskFigures, WorkStatement
from p2pfleet.jobs.part_messages import split_part_name
from p2pfleet.node.project.figures.counting import table_is_public
from p2pfleet.node.project.owner.names import Names
from p2pfleet.ports.bulk import BlobNotFound, Packs
from p2pfleet.ports.clock import Clock
from p2pfleet.ports.replies.jobs import JobView
from p2pfleet.ports.replies.public import Leader, Progress, PublicView, Tabs, Work

ACTIVE_MAX, COMPLETED_MAX = 12, 5
LEADERS_MAX: Final = 20
DESCRIBED_MAX: Final = 100
"""The most jobs that are looked at. The open ones have priority."""
TABLE_TIMEOUT_S: Final = 1.0
Fetch = Callable[[JobId, BlobRef, tuple[PeerId, ...]], Awaitable[None]]


@dataclass
class _Sums:
    """The totals of some ``publishers``, and the named peers' shares, valid ``until_s``."""

    publishers: frozenset[PeerId] = frozenset()
    until_s: float = -math.inf
    totals: Totals = field(default_factory=lambda: Totals({}, 0, False))
    shares: dict[str, tuple[int, dict[str, int]]] = field(default_factory=dict)


class PublicFigures:
    """The figures of one node. ``describe`` returns the view of a job that it knows.

    ``marks`` gets an empty file for each job that only its table showed to be public, since the
    table is deleted when the job ends.
    """

    def __init__(
        self,
        node: Node,
        store: FigureStore,
        names: Names,
        packs: Packs,
        fetch: Fetch,
        describe: Callable[[JobId], Awaitable[JobView]],
        clock: Clock,
        marks: Path,
    ) -> None:
        self._marks = marks
        self._node, self._store, self._names, self._packs = node, store, names, packs
        self._fetch, self._describe, self._clock = fetch, describe, clock
        self._public: dict[JobId, bool] = {}
        self._sums = _Sums()

    async def view(
        self, publishers: Collection[PeerId], visitors: Tabs | None = None
    ) -> PublicView:
        """Describe the public jobs of ``publishers``.

        Returns:
            ``online``, the volunteers here, and on a host at all hosts; ``jobs``, the open ones and
            the last completed ones, each newest first; and ``work``, which is ``None`` if this node
            neither gets statements nor is among ``publishers``.
        """
        node, now_ms = self._node, self._clock.wall_ms()
        stated, last = await trio.to_thread.run_sync(self._stated, publishers)
        found = await self._unstated(last) + [
            (one.figures.started_ms, progress_of(node, one.publisher, one.figures))
            for one in stated
            if one.figures.state == "completed" or one.figures.expires_ms > now_ms
        ]
        jobs = [job for _, job in sorted(found, key=lambda one: -one[0])]
        chosen = [job for job in jobs if not job.completed][:ACTIVE_MAX]
        chosen += [job for job in jobs if job.completed][:COMPLETED_MAX]
        counts = node.me in publishers or node.me in statement_readers(node)
        return {
            "online": len(placed(node)),
            "jobs": tuple(chosen),
            "work": await self._work(frozenset(publishers)) if counts else None,
            "visitors": visitors,
        }

    def _stated(
        self, publishers: Collection[PeerId]
    ) -> tuple[list[WorkStatement], dict[PeerId, int]]:
        """Return the statements that may be shown, and the time of each publisher's last one."""
        found = self._store.newest(publishers, "active", DESCRIBED_MAX)
        found += self._store.newest(publishers, "completed", COMPLETED_MAX)
        return found, {one: self._store.held(one) for one in publishers}

    async def _unstated(self, last: dict[PeerId, int]) -> list[tuple[int, Progress]]:
        """Describe the jobs that are newer than the last statement of an absent publisher."""
        node = self._node
        sending = node.membership.present() if node.me in statement_readers(node) else ()
        jobs: list[Job | Ended] = [*node.ended.values(), *node.jobs.values()]
        listed = [
            (one.id, one.manifest)
            for one in jobs
            if not one.own and one.manifest.publisher not in sending
            if one.manifest.issued_ms > last.get(one.manifest.publisher, math.inf)
        ]
        await self._classify(listed)
        public = [known for known in listed if self._public.get(known[0])][-DESCRIBED_MAX:]
        public.sort(key=lambda one: one[1].issued_ms)
        return public_jobs([(one.issued_ms, await self._describe(job)) for job, one in public])

    async def _classify(self, jobs: list[tuple[JobId, Manifest]]) -> None:
        """Find out which of ``jobs`` are public. Fetches the tables of the open ones."""
        self._public = {job: self._public[job] for job, _ in jobs if job in self._public}
        unknown = [(job, manifest) for job, manifest in jobs if job not in self._public]
        with trio.move_on_after(TABLE_TIMEOUT_S):
            for job, manifest in unknown:
                if job in self._node.jobs:
                    table = manifest.table
                    ref = BlobRef(table, 0, manifest.table_bytes, cid_sha256(table))
                    sources = self._node.membership.present_after(manifest.publisher)
                    with suppress(BlobNotFound, P2pfleetError):
                        await self._fetch(job, ref, sources)
        if unknown:
            found = await trio.to_thread.run_sync(
                lambda: {job: self._is_public(job, one) for job, one in unknown}
            )
            self._public |= {job: public for job, public in found.items() if public is not None}

    def _is_public(self, job: JobId, manifest: Manifest) -> bool | None:
        mark = self._marks / job.hex()
        public = mark.exists() or table_is_public(self._packs, manifest)
        if public:
            with suppress(OSError):
                self._marks.mkdir(exist_ok=True)
                mark.touch()
        return public

    async def _work(self, publishers: frozenset[PeerId]) -> Work:
        """Rank the named volunteers by operations, the only measure that all kinds share."""
        if time.monotonic() >= self._sums.until_s or publishers != self._sums.publishers:
            self._sums = await trio.to_thread.run_sync(self._sum, publishers, [*self._names.view()])
        sums, names = self._sums, self._names.view()  # a withdrawn name goes at once
        named = [
            Leader(names[peer], work, amounts)
            for peer, (work, amounts) in sums.shares.items()
            if work and peer in names
        ]
        leaders = sorted(named, key=lambda one: (-one.operations, one.name))[:LEADERS_MAX]
        return Work(*sums.totals, tuple(leaders))

    def _sum(self, publishers: frozenset[PeerId], named: list[str]) -> _Sums:
        """The sums hold for 100 times as long as they took, since statements can be many."""
        began_s, totals = time.thread_time(), self._store.totals(publishers)
        shares = {peer: self._store.shares(parse_peer(peer), publishers) for peer in named}
        until_s = time.monotonic() + 100 * (time.thread_time() - began_s)
        return _Sums(publishers, until_s, totals, shares)


def progress_of(node: Node, publisher: PeerId, task: TaskFigures) -> Progress:
    """Describe a task. While its publisher is away, the votes that ``node`` saw add an estimate."""
    completed = task.state == "completed"
    current = completed or publisher == node.me or node.membership.here(publisher)
    more = 0 if current else sum(_since(node, publisher, part) for part in task.open)
    return Progress(
        task.name, task.purpose, completed, task.total, min(task.total, task.done + more), current,
        known_kind(task.kind), task.size, estimated=more > 0, counted=True,
    )  # fmt: skip


def _since(node: Node, publisher: PeerId, part: OpenPart) -> int:
    """Estimate what was done in an open job after its publisher last counted it."""
    job = node.jobs.get(part.job)
    if job is None or job.manifest.publisher != publisher:
        return 0
    decided = job.settlement.count("certified") + job.settlement.count("settled")
    return max(0, part.total * decided // job.manifest.units - part.done)


def public_jobs(views: list[tuple[int, JobView]]) -> list[tuple[int, Progress]]:
    """Join the parts among another publisher's jobs by their names, and leave out failed ones.

    Each view comes with the time of its publication, and each result with that of its first part.
    """
    groups: list[list[tuple[int, JobView]]] = []
    awaited: dict[tuple[str, str, int], list[tuple[int, JobView]]] = {}
    for issued_ms, view in views:
        name, number = split_part_name(view["name"])
        group = awaited.pop((view["publisher"], name, number), [])
        if not group:
            groups.append(group)
        group.append((issued_ms, {**view, "name": name}))
        if number:
            awaited[view["publisher"], name, number + 1] = group
    jobs = []
    for group in groups:
        states, parts = {view["state"] for _, view in group}, [_progress(v) for _, v in group]
        if "active" in states or states == {"completed"}:
            items, done = sum(part.items for part in parts), sum(part.done for part in parts)
            whole = replace(parts[0], completed="active" not in states, items=items, done=done)
            jobs.append((group[0][0], whole))
    return jobs


def _progress(view: JobView) -> Progress:
    """Cut a job's view down. Its count of items assumes that the last batch is a full one."""
    done = max(0, view["certified"] + view["settled"] - ((view["batch"] or 1) - 1))
    completed = view["state"] == "completed"
    return Progress(view["name"], view["purpose"], completed, view["units"], done, exact=False)
