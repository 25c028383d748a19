"""Relay frames to members of a shard that are not connected to their authors.

A node follows each such author through the neighbour that first brought its latest frame, so every
author's frames spread along a tree, without duplicates. Summaries repair the trees.
"""

from collections.abc import Callable, Mapping

import msgspec

from p2pfleet.core.effects import Effect, Send
from p2pfleet.core.model.ids import JobId, Millis, PeerId
from p2pfleet.core.rules.shards import SERVED_MAX
from p2pfleet.core.state.job.frames import FrameLog
from p2pfleet.core.wire.messages import DIRECT_MAX, AuthorPosition, Follow

FOLLOW_MS = 100
"""Changes are collected for this long before the neighbours are told."""


class Route(msgspec.Struct):
    """The neighbour that brought an author's latest frame, when, and the frame's incarnation."""

    via: PeerId
    at: Millis
    incarnation: int


class Relay(msgspec.Struct):
    """The authors that this node follows in one job, and those that its neighbours follow here.

    Attributes:
        routes: By shard, the authors whose frames arrive through others.
        followers: By neighbour and shard, the authors whose frames it wants.
        changed: The neighbours to tell at ``tell_at``, with the shard.
    """

    routes: dict[int, dict[PeerId, Route]] = {}
    followers: dict[PeerId, dict[int, dict[PeerId, bool]]] = {}
    changed: dict[tuple[PeerId, int], bool] = {}
    tell_at: Millis | None = None

    def heard(self, shard: int, author: PeerId, route: Route, stale_ms: int) -> None:
        """Note that a new frame of an author came by ``route``, which may be the author itself."""
        routes = self.routes.get(shard)
        if routes is None:
            routes = self.routes[shard] = {}
        before = routes.pop(author, None)
        if route.via != author:
            oldest = next(iter(routes), None)
            if oldest is not None and len(routes) >= DIRECT_MAX:
                if route.at - routes[oldest].at < stale_ms:
                    return
                del routes[oldest]
            routes[author] = route
        if before is None or before.via != route.via:
            for each in (before, route):
                if each is not None and each.via != author:
                    self.changed[each.via, shard] = True
            if self.changed and self.tell_at is None:
                self.tell_at = Millis(route.at + FOLLOW_MS)

    def active(self, shard: int, since: Millis) -> list[PeerId]:
        """Return the authors whose frames have been relayed here after ``since``."""
        return [author for author, route in self.routes.get(shard, {}).items() if route.at > since]

    def tell(
        self, job: JobId, logs: Mapping[int, FrameLog], asks: Callable[[PeerId], bool]
    ) -> list[Effect]:
        """Tell the neighbours that ``asks`` accepts which authors to relay from now on."""
        effects: list[Effect] = []
        for peer, shard in self.changed:
            positions = tuple(
                AuthorPosition(author, life, logs[shard].next.get((author, life), 0))
                for author, route in sorted(self.routes.get(shard, {}).items())
                if route.via == peer
                for life in (route.incarnation,)
            )
            if asks(peer):
                effects.append(Send((peer,), Follow(job, shard, positions)))
        self.changed, self.tell_at = {}, None
        return effects

    def follow(self, peer: PeerId, request: Follow) -> list[PeerId]:
        """Replace what a neighbour follows in a shard; return the authors that are new."""
        theirs = self.followers.setdefault(peer, {})
        before = theirs.pop(request.shard, {})
        theirs[request.shard] = {position.author: True for position in request.positions}
        if len(theirs) > SERVED_MAX:
            del theirs[next(iter(theirs))]
        return [author for author in theirs[request.shard] if author not in before]

    def following(self, shard: int, author: PeerId) -> list[PeerId]:
        """Return the neighbours that want an author's frames."""
        return [peer for peer, theirs in self.followers.items() if author in theirs.get(shard, ())]

    def left(self, peer: PeerId) -> None:
        """Forget a neighbour that has disconnected. The next repair finds other routes."""
        self.followers.pop(peer, None)
        for shard, routes in self.routes.items():
            self.routes[shard] = {a: route for a, route in routes.items() if route.via != peer}
