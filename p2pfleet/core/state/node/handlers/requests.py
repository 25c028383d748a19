"""Handle requests between peers, and their answers: summaries, syncs, relaying and offers."""

from p2pfleet.core import events as ev
from p2pfleet.core.effects import Effect, Send
from p2pfleet.core.model.ids import Millis
from p2pfleet.core.state.node.handlers import halts
from p2pfleet.core.state.node.handlers.advance import advance
from p2pfleet.core.state.node.state import NodeState
from p2pfleet.core.state.node.tab_offer import own_skips, possible_gateways, tabs_offer
from p2pfleet.core.wire.messages import AuthorPosition, Offer, OfferWanted, Synced


def on_jobs_summary(node: NodeState, event: ev.JobsSummaryReceived, now: Millis) -> list[Effect]:
    if not node.membership.here(event.peer):
        return []
    return node.repair.answer_jobs(node.registry, event, now)


def on_frames_summary(
    node: NodeState, event: ev.FramesSummaryReceived, now: Millis
) -> list[Effect]:
    if not node.membership.here(event.peer):
        return []
    return node.repair.answer_frames(node.registry, event, now) + halts.on_summary(node, event, now)


def on_sync(node: NodeState, event: ev.SyncRequested, now: Millis) -> list[Effect]:
    """Answer whatever the job's state here: a peer that hears nothing waits for its timeout."""
    if not node.membership.here(event.peer):
        return []
    request, written = event.request, None
    job = node.jobs.get(request.job)
    if job is not None and job.publisher is None and job.joined and job.takes(request.shard):
        written = AuthorPosition(node.me, node.incarnation, job.outbox.claims_below(request.shard))
    return [Send((event.peer,), Synced(request.job, request.number, written))]


def on_synced(node: NodeState, event: ev.SyncAnswered, now: Millis) -> list[Effect]:
    job = node.jobs.get(event.answer.job)
    if job is None or job.volunteer is None or not node.membership.here(event.peer):
        return []
    if event.answer.written is not None:
        job.participants.join(event.peer)
    job.volunteer.assignments.answered(event.peer, event.answer, now)
    return advance(node, job, now)


def on_follow(node: NodeState, event: ev.FollowRequested, now: Millis) -> list[Effect]:
    request = event.request
    job = node.jobs.get(request.job)
    if job is None or request.shard not in job.logs or not node.membership.here(event.peer):
        return []
    authors = job.relay.follow(event.peer, request)
    return node.repair.answer_follow(job, event.peer, request, authors, now)


def on_offers_wanted(node: NodeState, event: ev.OffersWanted, now: Millis) -> list[Effect]:
    peers = tuple(sorted({*node.membership.candidates(), *possible_gateways(node)}))
    return [Send(peers, OfferWanted())] if peers else []


def on_offer_wanted(node: NodeState, event: ev.OfferRequested, now: Millis) -> list[Effect]:
    """Every reason for not working gives the same answer, so the peer cannot tell them apart."""
    if not node.membership.here(event.peer):
        return []
    effects: list[Effect] = []
    computes = "volunteer" in node.roles
    if node.gateway.visits or not computes:
        effects.append(Send((event.peer,), tabs_offer(node, event.peer, now)))
    elif (own := own_skips(node, event.peer)).skipped:
        effects.append(Send((event.peer,), own))
    if not computes:
        return effects
    working = node.slots > 0 and node.permission.takes_units and not (node.still or node.stopping)
    welcome = node.consent.serves(event.peer) and not node.ban_lists.is_refused(event.peer, now)
    accepts = node.consent.accepts_from(event.peer)
    offer = Offer(node.consent.most, accepts, working and welcome)
    return [*effects, Send((event.peer,), offer)]


def on_offer(node: NodeState, event: ev.OfferReceived, now: Millis) -> list[Effect]:
    if node.membership.here(event.peer):
        node.membership.offers[event.peer] = (now, event.offer)
    return []


def on_tabs_offer(node: NodeState, event: ev.TabsOfferReceived, now: Millis) -> list[Effect]:
    if node.membership.here(event.peer):
        node.membership.tab_offers[event.peer] = (now, event.offer)
    return []
