"""Handle what only the publisher knows of how an own job is audited and computed."""

from p2pfleet.core import events as ev
from p2pfleet.core.effects import Effect
from p2pfleet.core.model.audit import AuditTally
from p2pfleet.core.model.ids import Millis
from p2pfleet.core.state.node.handlers.advance import advance, release, sign_snapshot
from p2pfleet.core.state.node.state import NodeState


def on_ringers_known(node: NodeState, event: ev.RingersKnown, now: Millis) -> list[Effect]:
    job = node.jobs.get(event.job)
    if job is not None and job.publisher is not None:
        job.publisher.judge.know(event.secret, event.ringers)
    return []


def on_bound_requested(node: NodeState, event: ev.BoundRequested, now: Millis) -> list[Effect]:
    job = node.jobs.get(event.job)
    if job is None or job.publisher is None:
        return []
    job.publisher.judge.settling.keep_rate()
    return advance(node, job, now)


def on_rows_known(node: NodeState, event: ev.RowsKnown, now: Millis) -> list[Effect]:
    job = node.jobs.get(event.job)
    if job is None or job.publisher is None:
        return []
    job.publisher.judge.settling.learn_rows(job.settlement, event.layout, event.batch)
    return advance(node, job, now)


def on_task_started(node: NodeState, event: ev.TaskStarted, now: Millis) -> list[Effect]:
    job = node.jobs.get(event.job)
    if job is None or job.publisher is None:
        return []
    job.publisher.judge.conduct.started_ms = event.started_ms
    return advance(node, job, now)


def on_costs_known(node: NodeState, event: ev.CostsKnown, now: Millis) -> list[Effect]:
    if (job := node.jobs.get(event.job)) is not None and job.publisher is not None:
        job.publisher.judge.repeats.unit_ms = event.unit_ms
        job.unit_ms, job.output_bytes = max(1, event.unit_ms), event.output_bytes
    return []


def on_cores_set(node: NodeState, event: ev.OwnCoresSet, now: Millis) -> list[Effect]:
    job = node.jobs.get(event.job)
    if job is None or job.publisher is None:
        return []
    job.publisher.judge.compute(job.settlement, event.cores, event.unit_ms)
    return [*(() if event.cores else release(node, job, now)), *advance(node, job, now)]


def on_job_withheld(node: NodeState, event: ev.JobWithheld, now: Millis) -> list[Effect]:
    node.registry.withheld[event.job] = True
    return []


def on_own_machines_known(node: NodeState, event: ev.OwnMachinesKnown, now: Millis) -> list[Effect]:
    node.reputations.own_gpu, node.reputations.worker_keys = event.gpu, frozenset(event.workers)
    node.reputations.version += 1
    return follow_workers(node, now)


def follow_workers(node: NodeState, now: Millis) -> list[Effect]:
    """Find the owner's workers among the members, and tell the volunteers of its open jobs."""
    reputations, workers = node.reputations, node.roster.admitted_by(node.reputations.worker_keys)
    if workers == reputations.workers:
        return []
    reputations.workers = workers
    reputations.version += 1
    names = {job.manifest.trust.model_class for job in node.jobs_of(node.me) if node.restored}
    return [effect for name in sorted(names) for effect in sign_snapshot(node, name, now)]


def on_series_continued(node: NodeState, event: ev.SeriesContinued, now: Millis) -> list[Effect]:
    job = node.jobs.get(event.job)
    if job is None or job.publisher is None:
        return []
    settling = job.publisher.judge.settling
    settling.follows, settling.relaxes = event.follows, event.relaxes
    if event.follows not in node.jobs:
        ended = node.ended.get(event.follows)
        settling.take_over(AuditTally() if ended is None else ended.audits)
    return advance(node, job, now)
