"""Select the figures about a project's work that its public page may show.

They come from the statements of the listed publishers, which exist only for public jobs. The
node makes the selection, so the page's process never receives data about a private job.
"""

import math
import time
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final

import trio

from p2pfleet.adapters.store.figures import FigureStore, Totals
from p2pfleet.core.model.amounts import known_kind
from p2pfleet.core.model.ids import PeerId, parse_peer
from p2pfleet.core.state.node.handlers.figures import statement_readers
from p2pfleet.core.state.node.handlers.places import placed
from p2pfleet.core.state.node.node import Node
from p2pfleet.core.wire.messages import OpenPart, TaskFigures, WorkStatement
from p2pfleet.node.project.owner.names import Names
from p2pfleet.ports.clock import Clock
from p2pfleet.ports.replies.public import Leader, Progress, PublicView, Tabs, Work

ACTIVE_MAX, ENDED_MAX = 12, 5
LEADERS_MAX: Final = 20
DESCRIBED_MAX: Final = 100
"""The most jobs that are looked at. The open ones have priority."""


@dataclass
class _Sums:
    """The totals of some ``publishers``, and the named peers' shares, valid ``until_s``."""

    publishers: frozenset[PeerId] = frozenset()
    until_s: float = -math.inf
    totals: Totals = field(default_factory=lambda: Totals({}, 0, False))
    shares: dict[str, tuple[int, dict[str, int]]] = field(default_factory=dict)


class PublicFigures:
    """The figures of one node."""

    def __init__(self, node: Node, store: FigureStore, names: Names, clock: Clock) -> None:
        self._node, self._store, self._names, self._clock = node, store, names, clock
        self._sums = _Sums()

    async def view(
        self, publishers: Collection[PeerId], visitors: Tabs | None = None
    ) -> PublicView:
        """Describe the public jobs of ``publishers``.

        Returns:
            ``online``, the volunteers here, and on a host at all hosts; ``jobs``, the open ones and
            the last ended ones, each newest first; and ``work``, which is ``None`` if this node
            neither gets statements nor is among ``publishers``.
        """
        node, now_ms = self._node, self._clock.wall_ms()
        stated = await trio.to_thread.run_sync(self._stated, publishers)
        active = [
            s for s in stated if s.figures.state == "active" and s.figures.expires_ms > now_ms
        ]
        ended = [s for s in stated if s.figures.state != "active" and s.figures.done]
        chosen = active[:ACTIVE_MAX] + ended[:ENDED_MAX]
        counts = node.me in publishers or node.me in statement_readers(node)
        return {
            "online": len(placed(node)),
            "jobs": tuple(progress_of(node, one.publisher, one.figures) for one in chosen),
            "work": await self._work(frozenset(publishers)) if counts else None,
            "visitors": visitors,
        }

    def _stated(self, publishers: Collection[PeerId]) -> list[WorkStatement]:
        """Return the statements that may be shown, the newest first."""
        found = self._store.newest(publishers, "active", DESCRIBED_MAX)
        for state in ("completed", "ended"):
            found += self._store.newest(publishers, state, ENDED_MAX)
        return sorted(found, key=lambda one: -one.figures.started_ms)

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
    completed, stopped = task.state == "completed", task.state == "ended"
    current = completed or stopped or publisher == node.me or node.membership.here(publisher)
    more = 0 if current else sum(_since(node, publisher, part) for part in task.open)
    return Progress(
        task.name, task.purpose, completed, task.total, min(task.total, task.done + more), current,
        known_kind(task.kind), task.size, estimated=more > 0, stopped=stopped,
    )  # fmt: skip


def _since(node: Node, publisher: PeerId, part: OpenPart) -> int:
    """Estimate what was done in an open job after its publisher last counted it."""
    job = node.jobs.get(part.job)
    if job is None or job.manifest.publisher != publisher:
        return 0
    decided = job.settlement.count("certified") + job.settlement.count("settled")
    return max(0, part.total * decided // job.manifest.units - part.done)
