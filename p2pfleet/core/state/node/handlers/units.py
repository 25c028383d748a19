"""Handle the runtime's results for units: executions, commitments, fetches and comparisons."""

from p2pfleet.core import events as ev
from p2pfleet.core.effects import Effect
from p2pfleet.core.model.ids import Digest, Millis
from p2pfleet.core.model.job import PLAIN
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.node.handlers.advance import advance
from p2pfleet.core.state.node.handlers.models import QUOTA_FULL
from p2pfleet.core.state.node.rounds import counts
from p2pfleet.core.state.node.state import NodeState
from p2pfleet.core.state.publisher import verdicts
from p2pfleet.core.state.publisher.executions import UNAVAILABLE, Fault
from p2pfleet.core.state.voting import drafts


def on_news(node: NodeState, event: ev.EventBatch | ev.UnitNews, now: Millis) -> list[Effect]:
    news = event.events if isinstance(event, ev.EventBatch) else (event,)
    job = node.jobs.get(event.job)
    if job is None or job.publisher is None:
        items_of = (PLAIN if job is None else job.options).items_of
        node.executed += sum([len(items_of(n.unit)) for n in news if type(n) is ev.UnitExecuted])
    if job is None:
        return []
    effects: list[Effect] = []
    for each in news:
        if isinstance(each, ev.CommitmentsChecked):
            effects += _checked(node, job, each, now)
        elif isinstance(each, ev.UnitExecuted):
            _executed(node, job, each, now)
        else:
            _arrived(job, each)
    return effects + advance(node, job, now)


def _executed(node: NodeState, job: Job, event: ev.UnitExecuted, now: Millis) -> None:
    if job.publisher is not None:
        job.publisher.judge.executed(event.unit, event.digest, event.length, event.wall_ms)
    elif job.volunteer is not None:
        job.no_room = ""
        if job.reason == QUOTA_FULL:
            job.reason = ""
        job.volunteer.executed_unit(
            job.settlement, event.unit, event.digest, event.length, event.wall_ms
        )
        if event.draft:
            counting = counts(job, node.reputations)
            job.write(drafts.offer(job.settlement, event.unit, event.draft, counting), now)


def _arrived(job: Job, event: ev.BlobArrived) -> None:
    job.custody.copies.fetched(Digest(event.ref.sha256))
    if job.archive is not None:
        job.archive.fetched(Digest(event.ref.sha256), event.ref.length)
    for number in () if job.publisher is None else job.publisher.arrived(event.ref):
        job.settlement.touched[number] = True


def on_not_executed(
    node: NodeState, event: ev.UnitFaulted | ev.UnitUnavailable, now: Millis
) -> list[Effect]:
    """Handle a unit that failed in the sandbox, or whose data was unavailable."""
    job, unit = node.jobs.get(event.job), event.unit
    if job is not None and job.publisher is not None:
        kind = event.kind if isinstance(event, ev.UnitFaulted) else UNAVAILABLE
        effects = job.publisher.judge.faulted(job.settlement, unit, Fault(kind, event.reason))
        return effects + advance(node, job, now)
    if job is None or job.volunteer is None:
        return []
    if isinstance(event, ev.UnitFaulted):
        entries = job.volunteer.faulted_unit(job.settlement, unit, event.kind, event.reason, now)
    else:
        entries = job.volunteer.unavailable_unit(unit, now)
        if job.away_since is not None:
            job.volunteer.starvation.failed(unit, now)
    job.write(entries, now)
    return advance(node, job, now)


def on_commitments_made(node: NodeState, event: ev.CommitmentsMade, now: Millis) -> list[Effect]:
    job = node.jobs.get(event.job)
    if job is None or job.volunteer is None:
        return []
    entries, effects = job.volunteer.answers.committed(
        job.settlement, event.seed, event.items, event.commitments
    )
    job.write(entries, now)
    return effects + advance(node, job, now)


def _checked(node: NodeState, job: Job, event: ev.CommitmentsChecked, now: Millis) -> list[Effect]:
    """Apply the results of checking peers' commitments against bytes that are here."""
    if job.publisher is not None:
        job.publisher.judge.commitments_checked(job.settlement, event)
        if event.lost:
            units = sorted({number for number, _, _ in event.lost})
            job.publisher.lost(event.digest, units, now)
    else:
        for number, attempt, peer in event.bad:
            job.settlement.unit(number).opened[peer, attempt] = False
    for key in event.good + event.bad:
        job.settlement.touched[key[0]] = True
        if job.volunteer is not None:
            job.volunteer.answers.opened[key] = True
    bad = sorted({number for number, _, _ in event.bad})
    return node.decide_again(job, bad, now) if bad else []


def on_compared(node: NodeState, event: ev.Compared, now: Millis) -> list[Effect]:
    """Apply the verdict of comparing another peer's output with a local one."""
    job = node.jobs.get(event.job)
    if job is None:
        return []
    if job.publisher is not None:
        verdicts.compared(
            job.publisher.judge, event.unit, event.candidate, event.own, event.verdict
        )
    elif job.volunteer is not None:
        entries = job.volunteer.answers.compared_with(
            job.settlement, event.unit, event.candidate, event.verdict, now
        )
        job.write(entries, now)
    job.settlement.touched[event.unit] = True
    return advance(node, job, now)


def on_items_checked(node: NodeState, event: ev.ItemsChecked, now: Millis) -> list[Effect]:
    job = node.jobs.get(event.job)
    if job is None or job.publisher is None:
        return []
    if event.verdict == "lost":
        job.publisher.lost(event.digest, [event.unit], now)
    job.publisher.judge.items.finished.append(event)
    return advance(node, job, now)
