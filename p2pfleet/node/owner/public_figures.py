"""What a node may tell everybody about its project's work: the figures of the public page.

The node does the selection, so the page's process never receives anything of a private job. Only a
job's unit table says that it is public; a job whose table is not here counts as private.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio
from msgspec.structs import replace

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.ids import JobId, PeerId, cid_sha256, peer_text
from p2pfleet.core.model.job import BlobRef
from p2pfleet.core.state.job.job import REMOVED
from p2pfleet.core.state.node.node import Node
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.core.wire.tables import START_BYTES, is_private
from p2pfleet.durable_file import make_folder, os_errors_explained
from p2pfleet.jobs.parts.messages import split_part_name
from p2pfleet.jobs.results.row_text import RowCount
from p2pfleet.node.project import PROJECT_FILE
from p2pfleet.node.receipts import stored_receipts
from p2pfleet.ports.bulk import BlobNotFound, Packs
from p2pfleet.ports.store import Store
from p2pfleet.runtime.crypto.signing import stored_manifest
from p2pfleet.runtime.replies.jobs import JobView, fold_retries
from p2pfleet.runtime.replies.public import Progress, PublicView, Tabs

REMOVED_PUBLIC: Final = "public-jobs"
"""The folder with an empty file for each removed job that was public."""
ACTIVE_MAX, COMPLETED_MAX = 12, 5
DESCRIBED_MAX: Final = 100
"""The most published jobs that are looked at. The open ones have priority."""
TABLE_TIMEOUT_S: Final = 1.0
Fetch = Callable[[JobId, BlobRef, tuple[PeerId, ...]], Awaitable[None]]


def table_is_public(packs: Packs, manifest: Manifest) -> bool | None:
    """Return whether a job is public, or ``None`` if its table is not here. Blocks."""
    start = next(packs.ranges([(manifest.table, 0, min(START_BYTES, manifest.table_bytes))]))
    return None if start is None else not is_private(start)


def remember_public(folder: Path, store: Store, packs: Packs, job: JobId) -> None:
    """Before a project's job is removed with its table, note whether its work may be shown."""
    stored = store.job(job) if (folder / PROJECT_FILE).exists() else None
    if stored is not None and table_is_public(packs, stored_manifest(stored.manifest)):
        with os_errors_explained(folder / REMOVED_PUBLIC):
            make_folder(folder / REMOVED_PUBLIC)
            (folder / REMOVED_PUBLIC / job.hex()).touch()


class PublicFigures:
    """The figures of the node in ``folder``.

    ``describe`` returns a job's view, and ``folded`` replaces the parts of own jobs by the first.
    """

    def __init__(
        self,
        folder: Path,
        node: Node,
        store: Store,
        packs: Packs,
        fetch: Fetch,
        describe: Callable[[JobId], Awaitable[JobView]],
        folded: Callable[[list[JobId]], list[JobId]],
    ) -> None:
        self._folder = folder
        self._node = node
        self._store = store
        self._packs = packs
        self._fetch = fetch
        self._describe = describe
        self._folded = folded
        self._public: dict[JobId, bool] = {}
        self._work: dict[str, int] = {}
        self._work_until_s = -math.inf

    async def view(
        self, publishers: Collection[PeerId], visitors: Tabs | None = None
    ) -> PublicView:
        """Describe the public jobs of ``publishers``.

        Returns:
            ``online``, the volunteers that are connected to this node; ``jobs``, the open ones and
            the last completed ones, each newest first; and ``work``, the operations that each peer
            did for this node's public jobs, which is ``None`` unless it is among ``publishers``.
        """
        node = self._node
        active = [(job, one.manifest) for job, one in node.jobs.items()]
        ended = [(job, one.manifest) for job, one in node.ended.items() if one.state != REMOVED]
        listed = [known for known in (*ended, *active) if known[1].publisher in publishers]
        await self._classify(listed)
        public = [known for known in listed if self._public.get(known[0])][-DESCRIBED_MAX:]
        shown = self._folded([job for job, _ in sorted(public, key=lambda one: one[1].issued_ms)])
        jobs = public_jobs([await self._describe(job) for job in shown])[::-1]
        chosen = [job for job in jobs if not job.completed][:ACTIVE_MAX]
        chosen += [job for job in jobs if job.completed][:COMPLETED_MAX]
        return {
            "online": len(node.membership.candidates()),
            "jobs": tuple(chosen),
            "work": await self._recent_work() if node.me in publishers else None,
            "visitors": visitors,
        }

    async def _classify(self, jobs: list[tuple[JobId, Manifest]]) -> None:
        """Find out which of ``jobs`` are public. Fetches the tables of the open ones."""
        self._public = {job: self._public[job] for job, _ in jobs if job in self._public}
        unknown = [(job, manifest) for job, manifest in jobs if job not in self._public]
        with trio.move_on_after(TABLE_TIMEOUT_S):
            for job, manifest in unknown:
                if job in self._node.jobs and manifest.publisher != self._node.me:
                    table = manifest.table
                    ref = BlobRef(table, 0, manifest.table_bytes, cid_sha256(table))
                    sources = self._node.membership.present_after(manifest.publisher)
                    with suppress(BlobNotFound, P2pfleetError):
                        await self._fetch(job, ref, sources)
        if unknown:
            found = await trio.to_thread.run_sync(
                lambda: {job: table_is_public(self._packs, one) for job, one in unknown}
            )
            self._public |= {job: public for job, public in found.items() if public is not None}

    async def _recent_work(self) -> dict[str, int]:
        """Return the sums, cached for 200 times as long as they took: receipts can be many."""
        if time.monotonic() >= self._work_until_s:
            self._work, cpu_s = await trio.to_thread.run_sync(self._sum_work)
            self._work_until_s = time.monotonic() + 200 * cpu_s
        return self._work

    def _sum_work(self) -> tuple[dict[str, int], float]:
        began_s = time.thread_time()
        public: dict[JobId, bool] = {}
        work: Counter[PeerId] = Counter()
        for _, receipt in stored_receipts(self._store, (self._node.me,)):
            if receipt.job not in public:
                public[receipt.job] = self._was_public(receipt.job)
            if public[receipt.job]:
                work[receipt.peer] += receipt.work
        return {peer_text(peer): done for peer, done in work.items()}, time.thread_time() - began_s

    def _was_public(self, job: JobId) -> bool:
        stored = self._store.job(job)
        if stored is not None and table_is_public(self._packs, stored_manifest(stored.manifest)):
            return True
        return (self._folder / REMOVED_PUBLIC / job.hex()).exists()


def public_jobs(views: list[JobView]) -> list[Progress]:
    """Return the open and completed jobs, each once with its parts and retries, oldest first.

    Only its publisher has a record of a job's parts. Another node tells them by their names.
    """
    groups: list[list[JobView]] = []
    awaited: dict[tuple[str, str, int], list[JobView]] = {}
    for view in fold_retries(views):
        name, number = split_part_name(view["name"])
        group = awaited.pop((view["publisher"], name, number), [])
        if not group:
            groups.append(group)
        group.append({**view, "name": name})
        if number:
            awaited[view["publisher"], name, number + 1] = group
    jobs = []
    for group in groups:
        states, parts = {view["state"] for view in group}, [*map(_progress, group)]
        if "active" in states or states == {"completed"}:
            items, done = sum(part.items for part in parts), sum(part.done for part in parts)
            jobs.append(replace(parts[0], completed="active" not in states, items=items, done=done))
    return jobs


def _progress(view: JobView) -> Progress:
    """Cut a job's view down. Unless it is ``exact``, ``done`` is a lower bound."""
    done, completed = view["certified"] + view["settled"], view["state"] == "completed"
    if not view["counted"]:  # the count of items assumes that the last batch is a full one
        done = max(0, done - ((view["batch"] or 1) - 1))
    items, rows = view["units"], RowCount()
    if rows.update(view):
        items, done = rows.total, rows.done
    return Progress(view["name"], view["purpose"], completed, items, done, view["counted"])
