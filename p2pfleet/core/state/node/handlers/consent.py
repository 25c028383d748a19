"""Handle changes to the owner's work filter, the back end and the network's requirement."""

from p2pfleet.core import events as ev
from p2pfleet.core.effects import Effect, Report, SaveRequirement
from p2pfleet.core.errors import Accept
from p2pfleet.core.model.ids import Millis
from p2pfleet.core.state.node.handlers.advance import advance
from p2pfleet.core.state.node.handlers.jobs import delete
from p2pfleet.core.state.node.state import NodeState
from p2pfleet.core.wire.messages import Deliver


def look_again(node: NodeState, now: Millis) -> list[Effect]:
    """Continue or leave each job, because what this node may run has changed.

    In a project the node asks for the jobs that it ignored so far. The next tick drops those of
    unlisted publishers; by then the frames that release their claims are signed and sent.
    """
    effects: list[Effect] = []
    if node.restored and node.consent.description is not None:
        effects.extend(node.broadcast(node.repair.known_jobs(node.registry)))
    if node.restored and not all(node.admits(job.manifest.publisher) for job in node.jobs.values()):
        node.jobs_summary_at = now
    for job in node.jobs.values():
        if node.consents(job):
            effects.extend(advance(node, job, now))
        else:
            effects.extend(job.leave(node.me, node.incarnation, now))
            node.openings.end(job.manifest.publisher, job.id)
    return effects


def on_chosen(node: NodeState, event: ev.ChoiceMade, now: Millis) -> list[Effect]:
    """Apply a new work filter; claims in unwanted jobs are released at once."""
    node.consent.choice = event.choice
    return look_again(node, now)


def on_limits(node: NodeState, event: ev.LimitsChanged, now: Millis) -> list[Effect]:
    """Apply new limits. Running units are handed back, since they started under the old ones."""
    node.quotas.project = event.share
    limits = (event.slots, event.most, event.total_memory_mb)
    if limits == (node.slots, node.consent.most, node.consent.total_memory_mb):
        return []
    effects: list[Effect] = []
    if node.slots != event.slots:
        node.record_at = now
    node.slots, node.consent.most, node.consent.total_memory_mb = limits
    for job in node.jobs.values():
        if job.volunteer is not None:
            effects.extend(job.leave(node.me, node.incarnation, now))
            node.openings.end(job.manifest.publisher, job.id)
    return effects + look_again(node, now)


def on_backend(node: NodeState, event: ev.BackendChanged, now: Millis) -> list[Effect]:
    """Leave the jobs that no longer fit, move others to their new back end, and retry refusals."""
    consent, registry = node.consent, node.registry
    if (event.accepts, event.native) == (consent.accepts, consent.native):
        return []
    moved = set(consent.native).symmetric_difference(event.native).difference(consent.trusted)
    consent.accepts, consent.native = event.accepts, event.native
    effects = delete(node, registry.forget_refused())
    registry.unmet, registry.rejudged = {}, {}
    for job in node.jobs.values():
        publisher = job.manifest.publisher
        if job.own or job.hosting:
            continue
        registry.rejudged[job.id] = True
        if set(job.needs).difference(consent.accepts_from(publisher)):
            registry.unmet[job.id] = True
        if publisher in moved:
            effects.extend(job.leave(node.me, node.incarnation, now))
            node.openings.end(publisher, job.id)
    if node.restored and consent.description is None:  # in a project, look_again asks
        effects.extend(node.broadcast(node.repair.known_jobs(registry)))
    return effects + look_again(node, now)


def on_requirement(node: NodeState, event: ev.RequirementReceived, now: Millis) -> list[Effect]:
    """Store, forward and apply a new requirement of the network's owner."""
    own = event.source == node.me
    verdict = node.consent.take(event.requirement, node.network)
    if not isinstance(verdict, Accept):
        return [] if own else [Report(event.source, verdict)]
    effects: list[Effect] = [SaveRequirement(event.requirement.sealed)]
    if not own:
        effects.append(Report(event.source, verdict))
    effects += node.broadcast(Deliver(event.requirement.sealed), event.source)
    return effects + look_again(node, now)
