"""Handle the messages that keep claims from colliding: syncs, and requests to relay frames."""

from __future__ import annotations

from p2pfleet.core import events as ev
from p2pfleet.core.effects import Effect, Send
from p2pfleet.core.model.ids import Millis
from p2pfleet.core.state.node.handlers import Table
from p2pfleet.core.state.node.handlers.advance import advance
from p2pfleet.core.state.node.state import NodeState
from p2pfleet.core.wire.messages import AuthorPosition, Synced


def _sync(node: NodeState, event: ev.SyncRequested, now: Millis) -> list[Effect]:
    """Answer whatever the job's state here: a peer that hears nothing waits for its timeout."""
    if not node.membership.here(event.peer):
        return []
    request, written = event.request, None
    job = node.jobs.get(request.job)
    if job is not None and job.publisher is None and job.joined and job.takes(request.shard):
        written = AuthorPosition(node.me, node.incarnation, job.claims_below(request.shard))
    return [Send((event.peer,), Synced(request.job, request.number, written))]


def _synced(node: NodeState, event: ev.SyncAnswered, now: Millis) -> list[Effect]:
    job = node.jobs.get(event.answer.job)
    if job is None or job.volunteer is None or not node.membership.here(event.peer):
        return []
    if event.answer.written is not None:
        job.join(event.peer)
    job.volunteer.assignments.answered(event.peer, event.answer, now)
    return advance(node, job, now)


def _follow(node: NodeState, event: ev.FollowRequested, now: Millis) -> list[Effect]:
    request = event.request
    job = node.jobs.get(request.job)
    if job is None or request.shard not in job.logs or not node.membership.here(event.peer):
        return []
    authors = job.relay.follow(event.peer, request)
    return node.repair.answer_follow(job, event.peer, request, authors, now)


HANDLERS: Table = {
    ev.FollowRequested: _follow,
    ev.SyncAnswered: _synced,
    ev.SyncRequested: _sync,
}
