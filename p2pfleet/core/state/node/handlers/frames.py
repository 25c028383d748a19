"""Handle frames, both received and this node's own: apply and forward them."""

from __future__ import annotations

from collections.abc import Sequence

from p2pfleet.core import events as ev
from p2pfleet.core.effects import Effect, Prove, Report, SaveFrame, Send
from p2pfleet.core.errors import Accept
from p2pfleet.core.model.ids import JobId, Millis, PeerId, sha256
from p2pfleet.core.rules.admission import judge_frame, weight
from p2pfleet.core.state.job import archiving, intake
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.job.relay import Route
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
    source, frame = event.source, event.frame
    job = node.book.open.get(frame.frame.job)
    told = source != node.me
    if job is None or (told and not job.joined):
        return []
    verdict = judge_frame(frame.frame, job.sealed.manifest, node.membership.terms)
    if not isinstance(verdict, Accept):
        return [Report(source, verdict)]
    body = frame.frame
    author, shard = body.author, body.shard
    own = author == node.me
    hosted = not told and not own  # signed here, for a visitor
    if job.deferred and told and not own and author not in job.participants.hosts:
        return []
    if not (own or hosted or job.takes(shard)):  # it has just left the shard, or the sender errs
        return (
            []
            if shard not in job.logs
            else job.frame_sync.tell(job, source, shard, now, whole=False)
        )
    before = 0 if job.own else room_taken(job)  # only others' jobs count against the limit
    connected = node.membership.here(author)
    bounded = not (own or hosted)
    if job.id in node.rationed and bounded and not _within_ration(node, job, frame, connected):
        return []
    taken = job.admit(frame, node.wall_ms(now), bounded, connected) is None
    if told:
        job.frame_sync.heard(taken)
    if not taken:
        if own or not job.log(shard).differs(frame):
            return []
        place = (frame.frame.incarnation, frame.frame.sequence)
        return [Prove(job.id, frame.author, *place, frame.sealed, shard)]
    node.parts.resting.discard(job.id)
    effects: list[Effect] = [SaveFrame(job.id, frame.sealed)]
    if not told:
        node.openings.active_at[job.id] = now
        others = job.participants.mates(shard, node.membership.present())
        if others:
            effects.append(Send(others, Deliver(frame.sealed)))
            node.pace.left(len(others) if own else 0, now)
    else:
        if connected:
            job.participants.join(author, shard if source == author else None)
        job.settlement.leases.heard_of(author, now)
        job.shards.delivered_at[shard] = now
        if job.logs[shard].ahead:
            effects.extend(job.frame_sync.ask_back(job, source, frame, now))
        effects.extend(_cross_check(node, job, frame))
        if not own:
            effects.extend(_relay(node, job, source, frame, now))
        if source != author:
            job.frame_sync.passed_on(source, shard, now)
    past = own and told
    if past:
        node.outlive(frame.frame.incarnation)
    if job.archive is not None:
        archiving.apply(job, frame, now)
        return effects + advance(node, job, now) + grown(node, job, before, now)
    counting = counts(job, node.standing)
    outcome = intake.apply(
        job.settlement, frame, now, counting, corner=_subnet_limit(node), own=own, past=past
    )
    job.custody.applied(frame.frame, now)
    if job.publisher is not None:
        node.ledger.seen(source, job.settlement, body, now)
        if told:
            effects.extend(_unserved(node, job, author))
        job.publisher.kept(
            d for entry in body.entries if type(entry) is Keep for d in entry.digests
        )
    volunteer = (job.volunteer or job.retired) if own else None
    if volunteer is not None:
        volunteer.written(job.settlement, frame.hash, body.entries, now)
    if hosted and job.visitors is not None:
        job.visitors.written(job.settlement, author, frame.hash, body.entries, now)
    if past and volunteer is not None:
        entries, more = volunteer.taken_back(job.settlement, frame.frame.entries)
        job.write(entries, now)
        effects.extend(more)
    if not told and job.private is not None and job.volunteer is not None:
        held = job.volunteer.started()
        effects.extend(job.private.claimed(job.settlement, body.entries, held, now))
    if outcome.rows:
        effects.extend(rows(job, outcome))
    for one in () if own else outcome.faults:
        place = (one.place.incarnation, one.place.sequence)
        effects.append(Prove(job.id, one.author, *place, frame.sealed, one.place.shard))
    effects.extend(advance(node, job, now))
    return effects + grown(node, job, before, now)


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
    served = node.standing.served(author, terms.trust.model_class, terms.issued_ms)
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
    if node.places.spread and job.hosting and source not in job.participants.hosts:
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
