"""Handle changes to the owner's work filter and to the network's requirement."""

from __future__ import annotations

from p2pfleet.core import events as ev
from p2pfleet.core.effects import Effect, Report, SaveRequirement
from p2pfleet.core.errors import Accept
from p2pfleet.core.model.ids import Millis
from p2pfleet.core.state.node.handlers import Table
from p2pfleet.core.state.node.handlers.advance import advance
from p2pfleet.core.state.node.state import NodeState


def look_again(node: NodeState, now: Millis) -> list[Effect]:
    """What may be run here has changed: go on with some jobs, and leave others."""
    effects: list[Effect] = []
    for job in node.jobs.values():
        if node.consents(job):
            effects.extend(advance(node, job, now))
        else:
            effects.extend(job.leave(node.me, node.incarnation, now))
            node.openings.end(job.manifest.publisher, job.id)
    return effects


def _chosen(node: NodeState, event: ev.ChoiceMade, now: Millis) -> list[Effect]:
    """The owner wants other work done: claims on what he does not want are given back at once."""
    node.consent.choice = event.choice
    return look_again(node, now)


def _requirement(node: NodeState, event: ev.RequirementReceived, now: Millis) -> list[Effect]:
    """The network's owner asks for something new: keep it, hand it on, live by it."""
    own = event.source == node.me
    verdict = node.consent.take(event.requirement, node.network)
    if not isinstance(verdict, Accept):
        return [] if own else [Report(event.source, verdict)]
    effects: list[Effect] = [SaveRequirement(event.requirement.sealed)]
    if not own:
        effects.append(Report(event.source, verdict))
    others = (peer for peer in node.membership.present() if peer != event.source)
    effects.extend(node.consent.tell(tuple(others)))
    return effects + look_again(node, now)


HANDLERS: Table = {
    ev.ChoiceMade: _chosen,
    ev.RequirementReceived: _requirement,
}
