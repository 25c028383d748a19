"""Handle key requests of private jobs, which the publisher or its delegate answers.

A request is answered at once or dropped. The volunteer retries while it holds the claim.
"""

from typing import Literal

from p2pfleet.core import events as ev
from p2pfleet.core.effects import Effect, Report, SaveDelegation, Send
from p2pfleet.core.errors import Reject
from p2pfleet.core.model.ids import Millis
from p2pfleet.core.state.job.delegation import DELEGATED_MAX
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.job.private import READERS_A_REPLICA
from p2pfleet.core.state.node.handlers.advance import advance
from p2pfleet.core.state.node.rounds import counts
from p2pfleet.core.state.node.state import NodeState
from p2pfleet.core.wire.messages import Entrusted


def on_requested(node: NodeState, event: ev.KeysRequested, now: Millis) -> list[Effect]:
    job = node.jobs.get(event.job)
    if job is None or not (event.peer == node.me or node.membership.here(event.peer)):
        return []
    if event.peer in job.participants.hosts:
        return []  # a host keeps what it cannot read
    if job.publisher is None:
        return _delegated(node, job, event, now)
    if job.private is None and job.custody.table.known:
        return []  # it is not private
    if job.private is None or job.private.chosen is None:
        # A recovered job: fetch its table, which says who may have keys.
        return job.publisher.judge.executions.open_job(job.settlement, node.sources(job))
    counting = counts(job, node.reputations)
    effects = job.private.give(
        job.settlement, job.readers, event.peer, event.recipient, event.units, now, counting
    )
    return effects + advance(node, job, now)


def _delegated(node: NodeState, job: Job, event: ev.KeysRequested, now: Millis) -> list[Effect]:
    """Answer a key request as the delegate, while the publisher is away."""
    private = job.private
    if private is None or private.chosen is None or not private.delegation.box:
        return []
    publisher = job.manifest.publisher
    if not node.consent.names(publisher):
        return []  # the owner no longer names this publisher
    if node.membership.here(publisher):
        return []  # the list of readers must not grow while the publisher reads it
    counting = counts(job, node.reputations)
    return private.give(
        job.settlement, job.readers, event.peer, event.recipient, event.units, now, counting
    )


def on_received(node: NodeState, event: ev.KeysReceived, now: Millis) -> list[Effect]:
    job = node.jobs.get(event.job)
    if job is None or job.private is None or job.volunteer is None:
        return []
    if event.peer not in (job.manifest.publisher, job.private.delegation.peer):
        return [Report(event.peer, Reject("only publisher and delegate have the keys of a job"))]
    return job.private.received(job.settlement, event.units, event.box)


def on_entrusted(node: NodeState, event: ev.SecretReceived, now: Millis) -> list[Effect]:
    """Accept or refuse a job's secret as its delegate, and list the readers so far."""
    job = node.jobs.get(event.job)
    if job is None or job.own or not node.membership.here(event.peer):
        return []
    if event.peer != job.manifest.publisher:
        return [Report(event.peer, Reject("only its publisher can entrust the keys of a job"))]
    private, effects = job.private, list[Effect]()
    if private is None or not private.delegation.box:
        answer = _unwilling(node, job)
        if answer is not None:
            return [Send((event.peer,), Entrusted(job.id, answer, 0, 0, ()))]
        if private is None or private.chosen is None:
            return []  # the table names the delegate; the publisher will ask again
        if private.delegation.peer != node.me:
            return [Report(event.peer, Reject("the job's table names another delegate"))]
        private.delegation.box = event.box
        effects.append(SaveDelegation(job.id, event.box, listed=False))
    return [*effects, Send((event.peer,), private.delegation.told(job.id, event.rows))]


def _unwilling(node: NodeState, job: Job) -> Literal["stranger", "full", "unable"] | None:
    """Return why this node refuses to be a job's delegate, if it does."""
    if not node.consent.names(job.manifest.publisher):
        return "stranger"
    if job.volunteer is None:
        return "unable"
    served = [each for each in node.jobs.values() if each.private and each.private.delegation.box]
    return "full" if len(served) >= DELEGATED_MAX else None


def on_answered(node: NodeState, event: ev.DelegateAnswered, now: Millis) -> list[Effect]:
    told = event.answer
    job = node.jobs.get(told.job)
    if job is None or job.publisher is None or job.private is None:
        return []
    if event.peer != job.private.delegation.peer:
        return [Report(event.peer, Reject("it is not the delegate of the job"))]
    terms = job.manifest
    if told.total > terms.units * READERS_A_REPLICA * terms.stop.replicas_max:
        return [Report(event.peer, Reject("it gave more keys than it may"))]
    effects = job.private.delegation.answered(told, job.private.given, terms, now)
    return effects + advance(node, job, now)
