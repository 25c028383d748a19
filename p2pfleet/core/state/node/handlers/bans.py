"""Handle a change of this node's bans, and the bans of other publishers (``protocol/bans.md``)."""

from __future__ import annotations

from p2pfleet.core import events as ev
from p2pfleet.core.effects import Effect, Report
from p2pfleet.core.errors import Reject
from p2pfleet.core.model.ids import Millis
from p2pfleet.core.state.node.bans import replace_bans
from p2pfleet.core.state.node.handlers.advance import advance
from p2pfleet.core.state.node.state import NodeState

BANNED = "its publisher has banned this node"


def on_changed(node: NodeState, event: ev.BansChanged, now: Millis) -> list[Effect]:
    """Replace this node's bans. Each of its jobs applies them in its next round."""
    node.bans = event
    own = [job for job in node.jobs.values() if job.own]
    return [effect for job in own for effect in advance(node, job, now)]


def on_received(node: NodeState, event: ev.BannedReceived, now: Millis) -> list[Effect]:
    """Replace the peers that a job's publisher has banned."""
    job = node.jobs.get(event.job)
    if job is None:
        return []
    if event.peer != job.manifest.publisher:
        return [Report(event.peer, Reject("only its publisher bans peers from a job"))]
    if job.reason == BANNED:
        job.reason = ""
    effects = replace_bans(node, job, frozenset(event.peers), now)
    if (volunteer := job.volunteer) is not None:
        volunteer.rescan_at = None
        if node.me in event.peers:
            job.reason = BANNED
            released, withdrawn = volunteer.leases.give_back(job.settlement, volunteer.held)
            job.write(released, now)
            effects += withdrawn
    return effects + advance(node, job, now)
