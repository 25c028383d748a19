"""The round of a gateway: which jobs its visitors may work on, and who is told of them."""

from collections.abc import Iterator

from p2pfleet.core.effects import AdmitToTabs, Effect, Send
from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.rules.tabs import PRIVATE
from p2pfleet.core.state.job.hand_out import HandOut
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.job.visitors import GatewayContext, JobVisitors
from p2pfleet.core.state.node.rounds import counts
from p2pfleet.core.state.node.state import NodeState
from p2pfleet.core.wire.messages import Deliver


def gateway_round(node: NodeState, job: Job, now: Millis) -> list[Effect]:
    """Claim and vote for the visitors in a job, once the runtime has admitted it to tabs."""
    if not job.joined or node.roster.closed:
        return []
    job.visitors = visitors = job.visitors or JobVisitors()
    if job.private is not None:
        visitors.refusal = PRIVATE
        return []
    effects = introduce(node, job, visitors)
    if job.archive is not None:
        visitors.refusal = "its votes do not fit the host's memory"
        return effects
    outdated = node.consent.tabs_outdated()
    if not visitors.suits:
        return effects if outdated else effects + _ask(node, job, visitors)
    terms, deadline_at = job.manifest, node.round_context(job).deadline_at
    # The publisher must know where a visitor's outputs are. A host keeps them for one that is away.
    is_host = node.is_host
    kept = is_host and not node.membership.here(terms.publisher)
    served = job.own or kept or terms.publisher in visitors.told
    is_over = job.halted or (deadline_at is not None and now >= deadline_at)
    wanted = served and terms.effort.budget is None and not is_over
    blocks, wall_ms, counting = (
        node.gateway.blocks,
        node.wall_ms(now),
        counts(job, node.reputations),
    )
    for peer in job.settlement.excluded:
        if peer in visitors.workers and peer not in job.participants.banned:
            blocks.note_lie(terms.publisher, peer, visitors.workers[peer].block, wall_ms)
    context = GatewayContext(
        me=node.me,
        incarnation=node.incarnation,
        now=now,
        counts=counting,
        present=lambda peer: is_host or peer == node.me or node.membership.here(peer),
        sources=lambda: node.sources(job),
        visits=node.gateway.visits,
        is_idle=lambda peer: _is_idle(node, peer),
        takes=lambda shard: wanted and not (node.disk_trouble or outdated) and job.takes(shard),
        authors=lambda shard: len(job.log(shard).next),
        volunteers=lambda: filter(counting, _volunteers(node, job)),
        serves=lambda peer: blocks.serves(
            terms.publisher, peer, node.gateway.visits[peer].block, wall_ms
        ),
        has_lied=lambda block: blocks.count(terms.publisher, block, wall_ms) > 0,
        label=lambda block: blocks.label(job.id, block),
        cap=node.membership.terms.votes_a_subnet,
    )
    hand_out = HandOut(visitors, job.settlement, context)
    effects += hand_out.claim_answers()
    return effects + visitors.advance(job.settlement, context, hand_out.give)


def _volunteers(node: NodeState, job: Job) -> Iterator[PeerId]:
    """Yield the nodes that have slots for a job, as far as this node can tell."""
    if node.slots and not (job.own or node.still):
        yield node.me
    for peer in node.membership.volunteers():
        if node.membership.records[peer].slots and peer != job.manifest.publisher:
            yield peer


def _is_idle(node: NodeState, peer: PeerId) -> bool:
    last = node.gateway.visits[peer].job
    job = None if last is None else node.jobs.get(last)
    return job is None or job.visitors is None or not job.visitors.workers[peer].held


def _ask(node: NodeState, job: Job, visitors: JobVisitors) -> list[Effect]:
    if visitors.asked or not node.gateway.visits:
        return []
    if job.publisher is not None and not job.publisher.judge.executions.opened:
        return job.publisher.judge.executions.open_job(job.settlement, node.sources(job))
    visitors.asked = True
    return [AdmitToTabs(job.id)]


def introduce(node: NodeState, job: Job, visitors: JobVisitors) -> list[Effect]:
    """Send the visitors' statements to the participants that have not had them yet."""
    peers = tuple(
        peer
        for peer in job.participants.others(node.membership.present())
        if peer not in visitors.told
    )
    visitors.told.update(dict.fromkeys(peers, True))
    publisher = (job.manifest.publisher,)
    labelled = visitors.labels if publisher[0] in peers else []
    return [
        *(Send(publisher, Deliver(sealed)) for sealed in labelled),
        *(Send(peers, Deliver(sealed)) for sealed in (visitors.statements if peers else [])),
    ]
