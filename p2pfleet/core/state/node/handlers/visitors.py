"""Handle this node's visitors, and the statements by which other gateways name theirs."""

from p2pfleet.core import events as ev
from p2pfleet.core.effects import Effect, Report, SaveVisitor, Send
from p2pfleet.core.errors import Accept
from p2pfleet.core.model.ids import Millis
from p2pfleet.core.rules.admission import judge_visitor
from p2pfleet.core.rules.subnets import block_of, subnet
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.job.visitors import JobVisitors, Visit
from p2pfleet.core.state.node.handlers.advance import advance
from p2pfleet.core.state.node.state import NodeState
from p2pfleet.core.wire.messages import BlockVisitor, Deliver, Visitor
from p2pfleet.core.wire.verified import VerifiedVisitor

STATEMENTS_MAX = 2**14
"""Of other gateways, in one job."""


def on_blocks_restored(node: NodeState, event: ev.BlocksRestored, now: Millis) -> list[Effect]:
    node.gateway.blocks.restore(event.secret, event.lies, node.wall_ms(now))
    return []


def on_ready(node: NodeState, event: ev.VisitorReady, now: Millis) -> list[Effect]:
    first = not node.gateway.visits
    node.gateway.blocks.secret = node.gateway.blocks.secret or node.sampling_secret
    node.gateway.visits[event.peer] = Visit(
        block_of(event.address), subnet(event.address), event.memory_bytes, event.download_bytes
    )
    effects: list[Effect] = []
    for job in list(node.jobs.values()) if first else ():
        if job.volunteer is None:
            node.consents(job)
        effects += advance(node, job, now)
    return effects


def on_gone(node: NodeState, event: ev.VisitorGone, now: Millis) -> list[Effect]:
    node.gateway.visits.pop(event.peer, None)
    return []


def on_admitted(node: NodeState, event: ev.TabsAdmitted, now: Millis) -> list[Effect]:
    job = node.jobs.get(event.job)
    if job is None or job.visitors is None or not job.visitors.asked:
        return []
    job.visitors.suits, job.visitors.refusal = not event.reason, event.reason
    return advance(node, job, now)


def on_answer(node: NodeState, event: ev.FromVisitor, now: Millis) -> list[Effect]:
    peer, answer = event.peer, event.event
    job = node.jobs.get(answer.job)
    if job is None or job.visitors is None or not job.visitors.suits:
        return []
    visitors, settlement = job.visitors, job.settlement
    answers = visitors.workers[peer].answers
    match answer:
        case ev.UnitExecuted():
            node.gateway.blocks.note_answer(peer)
            visitors.executed(peer, answer.unit, answer.digest, answer.length, answer.wall_ms)
        case ev.UnitFaulted():
            visitors.failed(settlement, peer, answer.unit, answer.kind, now)
        case ev.UnitUnavailable():
            visitors.failed(settlement, peer, answer.unit, "", now)
        case ev.CommitmentsMade():
            # The seed is not stored: the visitor's key does not survive a restart either.
            entries, _ = answers.committed(
                settlement, answer.seed, answer.items, answer.commitments
            )
            visitors.write(settlement, peer, entries)
            visitors.changed.setdefault(peer, [])
        case ev.Compared():
            entries = answers.compared_with(
                settlement, answer.unit, answer.candidate, answer.verdict, now
            )
            visitors.write(settlement, peer, entries)
            visitors.changed.setdefault(peer, []).append(answer.unit)
    return advance(node, job, now)


def on_statement(node: NodeState, event: ev.VisitorReceived, now: Millis) -> list[Effect]:
    source, body, sealed = event.source, event.visitor.visitor, event.visitor.sealed
    verdict = judge_visitor(body, source, node.membership.terms)
    if not isinstance(verdict, Accept):
        return [Report(source, verdict)]
    job = node.jobs.get(body.job)
    if job is None:
        return []
    settlement, effects = job.settlement, list[Effect]()
    if body.peer not in settlement.gateways:
        # All jobs that are not open here share one limit, since anybody can announce hundreds.
        sharing = [job] if job.joined else [one for one in node.jobs.values() if not one.joined]
        known = sum(len(one.settlement.gateways) for one in sharing)
        if source != node.me and known >= STATEMENTS_MAX:
            return []
        effects.append(SaveVisitor(job.id, sealed))
    _note(job, body)
    if source == node.me and job.visitors is not None:
        peers, labelled = sorted(job.visitors.told), isinstance(body, BlockVisitor)
        (job.visitors.labels if labelled else job.visitors.statements).append(sealed)
        peers = [peer for peer in peers if peer == job.manifest.publisher or not labelled]
        effects += [Send(tuple(peers), Deliver(sealed))] if peers else []
    return effects


def remember(node: NodeState, job: Job, statement: VerifiedVisitor) -> None:
    """Restore a stored statement."""
    _note(job, statement.visitor)
    if statement.visitor.gateway == node.me:
        job.visitors = job.visitors or JobVisitors()
        job.visitors.statements.append(statement.sealed)


def _note(job: Job, body: Visitor) -> None:
    """Note through which gateway a visitor takes part in a job, and from which of its blocks."""
    gateway = job.settlement.gateways.setdefault(body.peer, body.gateway)
    if isinstance(body, BlockVisitor) and gateway == body.gateway:
        job.settlement.blocks.setdefault(body.peer, gateway + body.block)
