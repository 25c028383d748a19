"""Steps for jobs of several shards: choose shards, report on them, and pick peers to connect to."""

from collections.abc import Callable

from p2pfleet.core import events as ev
from p2pfleet.core.effects import Effect, PeerTarget, Send
from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.rules.claims import GROUP_MS
from p2pfleet.core.rules.shards import MATES_MAX, delivery_ms, meeting_key, reporters
from p2pfleet.core.state.job.aggregator import FED_SHARDS_MAX
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.job.shards import ANSWER_MS, UNIT_MS, ShardContext
from p2pfleet.core.state.node.handlers.advance import advance
from p2pfleet.core.state.node.state import NodeState

BEHIND_MS = 30_000


def look(node: NodeState, job: Job, now: Millis) -> list[Effect]:
    """Choose the shards to serve, and tell the members of those that are joined or left."""
    if job.volunteer is None or not job.volunteer.open or job.manifest.shards == 1:
        return []
    held = sum(len(one.volunteer.held) for one in node.jobs.values() if one.volunteer)
    joined, left = choose(job, now, has_free_slots=held < job.volunteer.slots)
    if joined or left:
        node.targets_at = now
    here = node.membership.present()
    effects: list[Effect] = []
    for shard in left:
        if mates := job.participants.mates(shard, here):
            effects.append(Send(mates, job.summary(shard)))
    for shard in joined:
        effects.extend(job.frame_sync.arrive(job, shard, here, now))
    return [*effects, *(advance(node, job, now) if joined or left else [])]


def choose(job: Job, now: Millis, has_free_slots: bool = False) -> tuple[list[int], list[int]]:
    """Choose the shards to serve; return those that this node joins, and those it leaves."""
    volunteer, settlement = job.volunteer, job.settlement
    assert volunteer is not None
    if job.hosting:  # it follows all shards, and is a member of none
        job.shards.look_at = None
        return [], []
    owing = volunteer.owing(settlement)
    starved = volunteer.idle and len(volunteer.held) < volunteer.slots
    begun = len(settlement.begun) >= sum(map(settlement.undecided, job.shards.served))
    # A shard of single prompts has many frames, which only a node without other work fetches.
    helps = job.manifest.lease_ms > GROUP_MS or (settlement.drafting and has_free_slots)
    near = ShardContext(
        need=settlement.at_first,
        undecided=settlement.undecided,
        free=lambda shard: shard not in owing,
        idle=volunteer.rescan_at is not None,
        unit_ms=UNIT_MS if volunteer.mean_ms is None else round(volunteer.mean_ms),
        spare_slots=volunteer.slots * (starved and begun and helps),
    )
    joined, left = job.shards.look(near, now)
    wanted = [
        shard
        for shard in job.shards.served
        if shard != job.shards.leaving and _knows(job, shard, now)
    ]
    if list(volunteer.selector.served) != wanted:
        volunteer.selector.serve(settlement, tuple(wanted))
        volunteer.rescan_at = None
    return joined, left


def _knows(job: Job, shard: int, now: Millis) -> bool:
    """Whether this node has caught up with the others' work in a shard that it serves."""
    undecided = job.settlement.undecided
    if not job.shards.settled_in(shard, now) or job.shards.lacks_reported(shard, undecided, now):
        return False
    return not job.frame_sync.behind(shard) or now - job.shards.since.get(shard, now) >= BEHIND_MS


def recalled(job: Job, numbers: tuple[int, ...], now: Millis) -> list[int]:
    """Return those wanted units whose shards are known here; recall finished or left shards."""
    if job.manifest.shards == 1:
        return list(numbers)
    mine = []
    for number in numbers:
        shard = job.settlement.shard(number) if number < job.manifest.units else -1
        if shard in job.shards.known:
            if shard not in job.shards.served or not job.settlement.undecided(shard):
                job.shards.recall(shard, now)
            mine.append(number)
    return mine


def peer_targets(job: Job, present: Callable[[PeerId], bool], now: Millis) -> list[PeerTarget]:
    """Return the peers that a job needs connections to."""
    if job.deferred:
        return []
    call = job.aggregator.calling = job.aggregator.calls(now)
    if job.publisher is not None:
        settlement, since = job.settlement, Millis(now - job.shards.overdue_ms)
        kept = job.custody.table.claimed
        lacking = job.publisher.lacking(settlement, present, since, kept)
        if job.manifest.shards > 1:
            undecided, final = settlement.undecided, settlement.all_final
            visits = job.shards.visit(job.id, undecided, final, now, lacking)
            suppliers = job.publisher.suppliers(settlement, present, kept)
            return visits + _lasting(job, [*_feeders(job), *suppliers])
        relayed = job.relay.routes.get(0, ())
        voters = tuple([peer for peer in lacking.get(0, ()) if peer in relayed][:MATES_MAX])
        return [PeerTarget(meeting_key(job.id, 0), 0, False, whom=voters)] if voters else []
    if job.private is not None and job.joined and not job.hosting:
        # Only the publisher and its delegate have the keys.
        holders = (job.manifest.publisher, job.private.delegation.peer)
        others = [peer for peer in holders if peer is not None and peer != job.shards.me]
        here = tuple(filter(present, others))
        whom = tuple(peer for peer in others if peer not in here)
        return [PeerTarget(meeting_key(job.id, 0), 0, False, here, whom)]
    if job.manifest.shards == 1 or not job.joined:
        return []
    call = _feeds(job, present, now) or call
    return job.shards.wants(job.id, job.settlement.undecided, job.manifest.publisher, call)


def _is_fed(job: Job) -> bool:
    """Whether a job's aggregators download the inputs for their shards."""
    terms = job.manifest
    return bool(delivery_ms(terms.shards)) and terms.shards <= FED_SHARDS_MAX


def _feeds(job: Job, present: Callable[[PeerId], bool], now: Millis) -> bool:
    """Whether this volunteer is to stay connected to the publisher."""
    if not _is_fed(job):
        return False
    me, undecided = job.shards.me, job.settlement.undecided
    ranked = [job.shards.aggregators(shard, present) for shard in job.shards.served]
    places = [peers.index(me) for peers in ranked if me in peers]
    left = sum(map(undecided, job.shards.served))
    return bool(places) and job.aggregator.feeds(min(places), left, now)


def _feeders(job: Job) -> list[PeerId]:
    """As the publisher, return the lowest-ranked connected member of each unfinished shard."""
    if not _is_fed(job):
        return []
    return [
        reporters(job.manifest.salt, shard, members)[0]
        for shard, members in sorted(job.shards.members.items())
        if members and job.settlement.undecided(shard)
    ]


def _lasting(job: Job, peers: list[PeerId]) -> list[PeerTarget]:
    """Keep the connections to ``peers``, which callers would otherwise displace."""
    kept = tuple(dict.fromkeys(peers))
    return [PeerTarget(meeting_key(job.id, 0), 0, False, kept)] if kept else []


def tell(job: Job, peer: PeerId, now: Millis, answer: bool = False) -> list[Effect]:
    """Send a peer a summary of the shards, and the publisher's record, unless it just had one.

    An answer is not answered, however late it comes: on a slow link that would never end.
    """
    if job.manifest.shards == 1 or not job.joined:
        return []
    if answer and job.shards.asked.pop(peer, False):
        return []
    if now - job.shards.told_at.get(peer, -ANSWER_MS) < ANSWER_MS:
        return []
    settlement, told_of = job.settlement, job.publisher_liveness.tell(peer, now)
    told = job.shards.tell(job.id, settlement.undecided, settlement.at_first, now)
    if told is None:
        return [*told_of]
    job.shards.told_at[peer], job.shards.asked[peer] = now, not answer
    return [*told_of, Send((peer,), told)]


def on_shards_summary(
    node: NodeState, event: ev.ShardsSummaryReceived, now: Millis
) -> list[Effect]:
    job = node.jobs.get(event.job)
    if job is None or not node.membership.here(event.peer):
        return []
    job.shards.hear(event.rows, now)
    return tell(job, event.peer, now, answer=True)
