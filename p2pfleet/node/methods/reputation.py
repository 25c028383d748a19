"""The control methods on reputations. They need only a core and a store."""

from collections.abc import Callable
from functools import cache

import trio

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.ids import JobId, given_peer
from p2pfleet.node.jobs.job_views import JobViews
from p2pfleet.node.rpc import rpc
from p2pfleet.ports.replies.peers import (
    EventView,
    RecordView,
)
from p2pfleet.runtime.reputation_history import history_view, last_changes
from p2pfleet.runtime.views.peers import record_view, story_view


class ReputationMethods:
    """``names`` returns the peers' names. Methods raise :class:`P2pfleetError`."""

    def __init__(self, jobs: JobViews, names: Callable[[], dict[str, str]]) -> None:
        self.jobs, self._names = jobs, names
        self.driver, self.store, self.clock = jobs.driver, jobs.store, jobs.clock

    @rpc
    async def names(self) -> dict[str, str]:
        """Return the display names that volunteers have told this node, by peer id."""
        return self._names()

    @rpc
    async def reputation(self, peer: str | None = None) -> list[RecordView]:
        """List all reputations, best first; or that of ``peer``, with every update to it."""
        reputations, wall_ms = self.driver.node.reputations, self.clock.wall_ms()
        peers = reputations.peers() if peer is None else [given_peer(peer)]
        views = {one: record_view(reputations, one, wall_ms) for one in peers}
        await self.driver.durable_unless_stalled()

        def read() -> list[list[tuple[JobId, int, str, int]]]:
            return [last_changes(self.store, one, views[one]["contradicted"] > 0) for one in views]

        names, size = self._names(), cache(self._batch_size)

        def events(updates: list[tuple[JobId, int, str, int]]) -> list[EventView]:
            return story_view([(job, n * size(job), kind, at) for job, n, kind, at in updates])

        for view, changes in zip(views.values(), await trio.to_thread.run_sync(read), strict=True):
            view["name"], view["changes"] = names.get(view["peer"], ""), events(changes)
            if peer is not None:
                view["events"] = events(self.store.story(given_peer(peer)))
        return sorted(views.values(), key=lambda view: (-view["score"], view["peer"]))

    def _batch_size(self, job: JobId) -> int:
        try:
            return self.jobs.outcomes.batching(job).size or 1
        except P2pfleetError:  # the job is gone
            return 1

    @rpc
    async def reputation_history(self) -> list[RecordView]:
        """List all reputations, each with its score over time."""
        return await trio.to_thread.run_sync(history_view, self.store, await self.reputation())
