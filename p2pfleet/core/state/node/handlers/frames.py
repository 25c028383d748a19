"""Handle frames, both received and this node's own: apply and forward them."""

from collections.abc import Sequence

from p2pfleet.core import events as ev
from p2pfleet.core.effects import Effect, Prove, Report, SaveFrame, Send
from p2pfleet.core.errors import Accept
from p2pfleet.core.model.ids import JobId, Millis, PeerId, sha256
from p2pfleet.core.rules.admission import judge_frame, weight
from p2pfleet.core.state.job import archiving, intake
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.job.relay import Route
from p2pfleet.core.state.node import access
from p2pfleet.core.state.node.handlers import abandoned
from p2pfleet.core.state.node.handlers.advance import advance
from p2pfleet.core.state.node.handlers.jobs import end, free_votes, must_keep
from p2pfleet.core.state.node.rounds import counts, rows
from p2pfleet.core.state.node.state import TOO_LARGE, NodeState
from p2pfleet.core.state.voting.settlement import Corner
from p2pfleet.core.wire.messages import DIRECT_MAX, Deliver, Endorse, Keep, Reveal
from p2pfleet.core.wire.verified import VerifiedFrame

CROSS_CHECK_ONE_IN = 4
UNIT_BYTES = 1_500
ENTRY_BYTES = 400
ROOM_BYTES = 2**30
HOST_ROOM_BYTES = 2**29
STEP_BYTES = 2**24
RATION_ENTRIES = 1_024
RATION_TIMES_OWN = 4
_VOTES = (Reveal, Endorse)


def on_frame(node: NodeState, event: ev.FrameReceived, now: Millis) -> list[Effect]:
    """Store a frame, pass it on, and apply it.

    Its source is a peer, or this node, which signs for itself and for its visitors. A peer can
    also return a frame that this node wrote before its last restart.
    """
    source, frame = event.source, event.frame
    job, told = node.registry.open.get(frame.frame.job), source != node.me
    if job is None or (told and not job.joined):
        return []
    verdict = judge_frame(frame.frame, job.sealed.manifest, node.membership.terms)
    if not isinstance(verdict, Accept):
        return [Report(source, verdict)]
    own = frame.author == node.me
    foreign = told and not own
    if foreign and (refusal := _refusal(node, job, source, frame, now)) is not None:
        return refusal
    before = 0 if job.own else room_taken(job)  # only others' jobs count against the limit
    taken = job.admit(frame, node.wall_ms(now), foreign, node.membership.here(frame.author)) is None
    if told:
        job.frame_sync.heard(taken)
    if not taken:
        return [] if own else _suspect_equivocation(job, frame)
    node.parts.resting.discard(job.id)
    job.readers.hear(frame.frame, lambda n: bool(job.archive) or access.is_open(job, n, now))
    effects: list[Effect] = [SaveFrame(job.id, frame.sealed)]
    effects += _pass_on(node, job, source, frame, now) if told else _send(node, job, frame, now)
    if job.archive is None:
        effects += _apply(node, job, source, frame, now)
    else:
        archiving.apply(job, frame, now)
    return effects + advance(node, job, now) + grown(node, job, before, now)


def _refusal(
    node: NodeState, job: Job, source: PeerId, frame: VerifiedFrame, now: Millis
) -> list[Effect] | None:
    """Return the reply if this node has no use or no room for another peer's frame."""
    author, shard = frame.author, frame.frame.shard
    if job.deferred and author not in job.participants.hosts:
        return []
    serves_inputs = node.me in job.custody.table.pack_keepers.get(shard, ())
    if not (job.takes(shard) or serves_inputs):  # it has just left the shard, or the sender errs
        was_member = shard in job.logs
        return job.frame_sync.tell(job, source, shard, now, whole=False) if was_member else []
    if job.id in node.rationed and not _within_ration(
        node, job, frame, node.membership.here(author)
    ):
        return []
    return None


def _suspect_equivocation(job: Job, frame: VerifiedFrame) -> list[Effect]:
    """Another frame at the same position proves a fault of its author."""
    body = frame.frame
    if not job.log(body.shard).differs(frame):
        return []
    return [Prove(job.id, frame.author, body.incarnation, body.sequence, frame.sealed, body.shard)]


def _send(node: NodeState, job: Job, frame: VerifiedFrame, now: Millis) -> list[Effect]:
    """Send a frame that was signed here to the members of its shard, and to its keepers."""
    node.openings.active_at[job.id] = now
    others = job.participants.mates(frame.frame.shard, node.membership.present())
    if job.manifest.shards > 1 and not job.oversees:  # a keeper may serve another shard by now
        keepers = job.custody.table.pack_keepers.get(frame.frame.shard, ())
        others = tuple(sorted({*others, *filter(node.membership.here, keepers)}))
    if not others:
        return []
    node.pace.left(len(others) if frame.author == node.me else 0, now)
    return [Send(others, Deliver(frame.sealed))]


def _pass_on(
    node: NodeState, job: Job, source: PeerId, frame: VerifiedFrame, now: Millis
) -> list[Effect]:
    """Note who is active, ask for the frames that were skipped, and relay a received one."""
    author, shard = frame.author, frame.frame.shard
    effects: list[Effect] = []
    if node.membership.here(author):
        job.participants.join(author, shard if source == author else None)
    job.settlement.leases.heard_of(author, now)
    job.shards.delivered_at[shard] = now
    if job.logs[shard].ahead:
        effects += job.frame_sync.ask_back(job, source, frame, now)
    effects += _cross_check(node, job, frame)
    if author != node.me:
        effects += _relay(node, job, source, frame, now)
    if source != author:
        job.frame_sync.passed_on(source, shard, now)
    if author == node.me:
        node.outlive(frame.frame.incarnation)
    return effects


def _apply(
    node: NodeState, job: Job, source: PeerId, frame: VerifiedFrame, now: Millis
) -> list[Effect]:
    """Apply a frame's entries to the units, and then to each role that this node has."""
    body, own, told = frame.frame, frame.author == node.me, source != node.me
    counting, corner = counts(job, node.reputations), _subnet_limit(node)
    outcome = intake.apply(
        job.settlement, frame, now, counting, corner=corner, own=own, past=own and told
    )
    job.custody.applied(body, now)
    effects: list[Effect] = []
    if job.publisher is not None:
        node.ledger.seen(source, job.settlement, body, now)
        if told:
            effects += _unserved(node, job, frame.author)
        job.publisher.kept(
            digest for entry in body.entries if type(entry) is Keep for digest in entry.digests
        )
    if own or not told:
        effects += _confirm_written(job, frame, own, told, now)
    effects += rows(job, outcome)
    for fault in () if own else outcome.faults:
        at = fault.place
        effects.append(
            Prove(job.id, fault.author, at.incarnation, at.sequence, frame.sealed, at.shard)
        )
    return effects


def _confirm_written(
    job: Job, frame: VerifiedFrame, own: bool, returned: bool, now: Millis
) -> list[Effect]:
    """Tell the writer of a frame its hash. A ``returned`` one is from before a restart."""
    entries, volunteer = frame.frame.entries, job.volunteer or job.retired
    effects: list[Effect] = []
    if own and volunteer is not None:
        volunteer.written(job.settlement, frame.hash, entries, now)
        if returned:
            due, effects = volunteer.taken_back(job.settlement, entries)
            job.write(due, now)
    if not own and job.visitors is not None:
        job.visitors.written(job.settlement, frame.author, frame.hash, entries, now)
    if not returned and job.private is not None and job.volunteer is not None:
        effects += job.private.claimed(job.settlement, entries, job.volunteer.started(), now)
    return effects


def grown(node: NodeState, job: Job, before: int, now: Millis) -> list[Effect]:
    """Count the memory that a job has taken beyond ``before``, and check the limit in steps."""
    if not job.own:
        node.frames_grown += max(0, room_taken(job) - before)
    return make_room(node, now) if node.frames_grown >= STEP_BYTES else []


def _unserved(node: NodeState, job: Job, author: PeerId) -> list[Effect]:
    """Announce an author that this publisher caught in an earlier job as excluded.

    Otherwise it computes in vain, and the others leave it the units that are assigned to it.
    """
    terms, caught = job.manifest, job.settlement.excluded.get(author)
    served = node.reputations.served(author, terms.trust.model_class, terms.issued_ms)
    if author in job.participants.unserved or (served and not caught):
        return []
    job.participants.unserved[author] = True
    return job.participants.tell_excluded(
        job.settlement, job.participants.others(node.membership.present())
    )


def _within_ration(node: NodeState, job: Job, frame: VerifiedFrame, connected: bool) -> bool:
    """Whether to take a frame while memory is short.

    Only the publisher's are taken, and those of connected authors that have not written far more
    than this node.
    """
    if frame.author == job.manifest.publisher:
        return True
    if not node.rationed[job.id]:
        return False
    entries = job.log(frame.frame.shard).entries
    count = entries.get(frame.author, 0) + sum(map(weight, frame.frame.entries))
    return connected and count <= RATION_ENTRIES + RATION_TIMES_OWN * entries.get(node.me, 0)


def room_taken(job: Job) -> int:
    """Estimate the bytes of memory that the frames of a job take."""
    if job.archive is not None:
        authors = sum([len(log.next) + len(log.ahead) for log in job.logs.values()])
        return job.archive.memory_bytes + ENTRY_BYTES * authors
    return _votes_bytes(job, len(job.settlement.units))


def _votes_bytes(job: Job, units: int) -> int:
    return UNIT_BYTES * units + ENTRY_BYTES * sum([log.written for log in job.logs.values()])


def votes_fit(node: NodeState, job: Job) -> bool:
    """Whether a volunteer could load an archived job's votes without being short of memory."""
    assert job.archive is not None
    others = sum(size for one, size in _sizes(node).items() if one != job.id)
    return 4 * (others + _votes_bytes(job, job.archive.units)) <= 3 * ROOM_BYTES


def make_room(node: NodeState, now: Millis) -> list[Effect]:
    """Bound the memory for others' jobs: a few MB of frames about a million units take a GB.

    From three quarters of the limit on, finished jobs are archived, and on a host then the others.
    If that is not enough, jobs of at least average size are rationed. Beyond the limit a volunteer
    leaves the largest job of the publisher whose jobs take the most, and a host takes no votes.
    """
    node.frames_grown, effects = 0, []
    room = HOST_ROOM_BYTES if node.is_host else ROOM_BYTES
    if 4 * sum((sizes := _sizes(node)).values()) > 3 * room:
        effects = abandoned.free_memory(node, sizes, room, now)
    while True:
        total = sum((sizes := _sizes(node)).values())
        short = 4 * total > 3 * room
        large = [job for job in sizes if short and sizes[job] * len(sizes) >= total]
        node.rationed = dict.fromkeys(large, total <= room)
        loaded = [node.jobs[job] for job in sizes if short and must_keep(node, node.jobs[job])]
        finished = [one for one in loaded if _is_finished(one)]
        if finished or (loaded and node.is_host):
            job = max(finished or loaded, key=lambda one: sizes[one.id])
        elif total > room and not node.is_host:
            job = _largest(node, sizes)
        else:
            return effects
        if must_keep(node, job):
            effects += free_votes(node, job, now)
        else:
            job.reason = TOO_LARGE
            effects += end(node, job, "refused", None, now)


def _is_finished(job: Job) -> bool:
    """Whether all shards that this node follows or has followed are decided."""
    shards = (not job.hosting and job.logs) or range(job.manifest.shards)
    return not any(map(job.settlement.undecided, shards))


def _sizes(node: NodeState) -> dict[JobId, int]:
    return {job.id: size for job in node.jobs.values() if not job.own and (size := room_taken(job))}


def _largest(node: NodeState, sizes: dict[JobId, int]) -> Job:
    """Return the largest job of the publisher whose jobs take the most."""
    by_publisher: dict[PeerId, list[JobId]] = {}
    for job in sizes:
        by_publisher.setdefault(node.jobs[job].manifest.publisher, []).append(job)
    theirs = max(by_publisher.values(), key=lambda jobs: sum(sizes[job] for job in jobs))
    return node.jobs[max(theirs, key=sizes.__getitem__)]


def _subnet_limit(node: NodeState) -> Corner | None:
    return node.membership.corner if node.membership.terms.votes_a_subnet else None


def _relay(
    node: NodeState, job: Job, source: PeerId, frame: VerifiedFrame, now: Millis
) -> list[Effect]:
    """Follow an author that is not connected, and pass its frame on to those who follow it here."""
    terms, author, shard = job.manifest, frame.author, frame.frame.shard
    if source == author or not node.membership.here(author):
        route = Route(source, now, frame.frame.incarnation)
        job.relay.heard(shard, author, route, terms.lease_ms)
    peers: Sequence[PeerId] = job.relay.following(shard, author)
    sparse = terms.shards == 1 and 2 * len(node.membership.present()) < terms.trust.crowd
    if sparse and frame.frame.sequence == 0 and len(job.logs[shard].next) <= DIRECT_MAX:
        peers = job.participants.mates(
            shard, node.membership.present()
        )  # nobody follows a new author yet
    if node.hosts.places.spread and job.hosting and source not in job.participants.hosts:
        peers = list({*peers, *node.connected_hosts()})  # the author has only one of them
    others = tuple(sorted([peer for peer in peers if peer not in (source, author)]))
    return [Send(others, Deliver(frame.sealed))] if others else []


def _cross_check(node: NodeState, job: Job, frame: VerifiedFrame) -> list[Effect]:
    """Forward a secretly chosen sample of the frames with votes to the next peer in a ring.

    Otherwise an author that sends different frames to different peers goes undetected: each has a
    frame of that number and asks for no other.
    """
    for entry in frame.frame.entries:
        if type(entry) in _VOTES:
            break
    else:
        return []
    if sha256(node.sampling_secret + frame.hash)[0] % CROSS_CHECK_ONE_IN:
        return []
    mates = job.participants.mates(frame.frame.shard, node.membership.present())
    others = [peer for peer in mates if peer != frame.author]
    if not others:
        return []
    following = next((peer for peer in others if peer > node.me), others[0])
    return [Send((following,), Deliver(frame.sealed))]
