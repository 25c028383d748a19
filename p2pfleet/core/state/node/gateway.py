"""The round of a gateway: which jobs its visitors may work on, and who is told of them."""

from __future__ import annotations

from p2pfleet.core.effects import AdmitToTabs, Effect, Send
from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.job.visitors import AUTHORS_MAX, GatewayContext, JobVisitors
from p2pfleet.core.state.node.rounds import counts
from p2pfleet.core.state.node.state import NodeState
from p2pfleet.core.wire.messages import Deliver


def gateway_round(node: NodeState, job: Job, now: Millis) -> list[Effect]:
    """Claim and vote for the visitors in a job, once the runtime has admitted it to tabs."""
    if not job.joined or node.roster.closed:
        return []
    job.visitors = visitors = job.visitors or JobVisitors()
    if job.private is not None:
        visitors.refusal = "it is private"
        return []
    effects = _introduce(node, job, visitors)
    if not visitors.suits:
        return effects + _ask(node, job, visitors)
    terms, deadline_at = job.manifest, node.round_context(job).deadline_at
    # An older publisher would not know where a visitor's outputs are.
    served = job.own or terms.publisher in visitors.told
    wanted = served and terms.effort.budget is None and (deadline_at is None or now < deadline_at)
    context = GatewayContext(
        me=node.me,
        incarnation=node.incarnation,
        now=now,
        counts=counts(job, node.standing),
        present=lambda peer: peer == node.me or node.membership.here(peer),
        sources=lambda: node.sources(job),
        visits=node.visits,
        is_idle=lambda peer: _is_idle(node, peer),
        takes=lambda shard: wanted and not node.hindered and job.takes(shard),
        has_room=lambda shard: len(job.log(shard).next) < AUTHORS_MAX,
        cap=node.membership.terms.votes_a_subnet,
    )
    return effects + visitors.advance(job.settlement, context)


def _is_idle(node: NodeState, peer: PeerId) -> bool:
    last = node.visits[peer].job
    job = None if last is None else node.jobs.get(last)
    return job is None or job.visitors is None or not job.visitors.workers[peer].held


def _ask(node: NodeState, job: Job, visitors: JobVisitors) -> list[Effect]:
    if visitors.asked or not node.visits:
        return []
    if job.publisher is not None and not job.publisher.judge.executions.opened:
        return job.publisher.judge.executions.open_job(job.settlement, node.sources(job))
    visitors.asked = True
    return [AdmitToTabs(job.id)]


def _introduce(node: NodeState, job: Job, visitors: JobVisitors) -> list[Effect]:
    """Send the visitors' statements to the participants that have not had them yet."""
    peers = tuple(
        peer
        for peer in job.participants.others(node.membership.present())
        if peer in node.membership.described and peer not in visitors.told
    )
    visitors.told.update(dict.fromkeys(peers, True))
    return [Send(peers, Deliver(sealed)) for sealed in visitors.statements] if peers else []
