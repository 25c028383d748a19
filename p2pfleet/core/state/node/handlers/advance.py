"""The step that follows every change to a job, and the snapshots and closures that it signs."""

from p2pfleet.core.effects import Effect, Gossip, SaveRecords, Sign
from p2pfleet.core.model.ids import Millis
from p2pfleet.core.model.job import Confidence
from p2pfleet.core.rules.terms import trusted_checks
from p2pfleet.core.state.job import neighbours
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.node import collecting
from p2pfleet.core.state.node.bans import enforce_bans
from p2pfleet.core.state.node.gateway import gateway_round
from p2pfleet.core.state.node.handlers import models
from p2pfleet.core.state.node.open_queue import AT_ONCE, DISTANT
from p2pfleet.core.state.node.parts import EARLIER_PARTS, FINISHED
from p2pfleet.core.state.node.rounds import (
    RoundContext,
    counts,
    deferred_round,
    publisher_round,
    volunteer_round,
)
from p2pfleet.core.state.node.state import NodeState
from p2pfleet.core.state.peers.reputation import pages_of
from p2pfleet.core.state.volunteer.volunteer import Volunteer
from p2pfleet.core.wire.messages import Closure, Deliver, Snapshot

SNAPSHOT_EVERY_MS = 2_000
SNAPSHOT_MS_A_PEER = 100
"""Keeps snapshots below 400 bytes a second, whatever their size."""
CATCH_UP_MS = 60_000
CALM_MS = 30_000
"""A group of prompts takes cores from the checks for minutes, so a gap in those starts none."""
ENOUGH_VOLUNTEERS = "volunteers that are connected to its publisher go first"


def advance(node: NodeState, job: Job, now: Millis) -> list[Effect]:
    """Run this node's round of a job, and then that of its visitors."""
    if not node.restored or node.stopping or job.id not in node.registry.open:
        return []
    job.participants.slotless = node.membership.slotless()
    if job.visitors is None and not node.gateway.visits:
        return _own_round(node, job, now)
    if job.visitors is not None and job.visitors.suits:
        job.visitors.touch({**job.settlement.touched, **job.settlement.dirty})
    return _own_round(node, job, now) + gateway_round(node, job, now)


def open_next(node: NodeState, now: Millis) -> list[Effect]:
    """Start opening the jobs of distant publishers whose turn has come."""
    effects: list[Effect] = []
    for _ in range(AT_ONCE):  # each opening changes the order
        for job in node.openings.next_up(DISTANT)[:1]:
            effects.extend(advance(node, node.jobs[job], now))
    return effects


def _own_round(node: NodeState, job: Job, now: Millis) -> list[Effect]:
    """Run the publisher's or the volunteer's round of a job, or start opening the job."""
    around = node.round_context(job)
    node.parts.look(node.jobs, node.openings.active_at, now)
    if job.publisher is not None:
        return _as_publisher(node, job, around, now) + _collect(node, job, now)
    job.note_presence(around.present, now)
    volunteer = job.volunteer
    if volunteer is None:
        return []
    if not volunteer.open:
        # Commitments from before a restart must be revealed even so.
        job.write(volunteer.answers.reveal(job.settlement, now, counts(job, node.reputations)), now)
        return _open(node, job, volunteer, now) if _wants_to_open(node, job, volunteer, now) else []
    if job.id in node.parts.finished:
        return models.suspend(node, job, FINISHED, now)
    return volunteer_round(job, around, now)


def _as_publisher(node: NodeState, job: Job, around: RoundContext, now: Millis) -> list[Effect]:
    """Judge and settle units, credit them, and close the job when all are final."""
    assert job.publisher is not None
    if job.deferred:  # it has not stalled meanwhile
        job.settlement.active_at = now
    job.deferred = job.id in node.parts.deferred
    if job.deferred:
        return enforce_bans(node, job, now) + deferred_round(job, around, now)
    judge = job.publisher.judge
    _rank_own_share(node, job, now)
    filled = judge.share.fills_cores(job.settlement)
    effects = enforce_bans(node, job, now) + publisher_round(job, around, now)
    if filled and not judge.share.fills_cores(job.settlement):  # the next job takes the cores
        for other in node.jobs_of(node.me):
            if other.publisher is not None and other.publisher.judge.share.waits:
                effects.extend(advance(node, other, now))
    kinds, wall_ms = node.reputations.updates[job.id], node.wall_ms(now)
    effects.extend(node.ledger.settled(job.settlement, judge, kinds, effects, now, wall_ms))
    job.prune(node.ledger.open[job.id].settled)
    effects.extend(snapshot_due(node, job, now))
    effects.extend(_drop_caught(node, job, effects, now))
    awaits_delegate = job.private is not None and job.private.delegation.awaited
    if job.publisher.complete(job.settlement) and not (awaits_delegate and awaits_delegate(now)):
        effects.extend(job.flush(node.me, node.incarnation))
        effects.extend(close(node, job, completed=True, now=now))
    return effects


def _rank_own_share(node: NodeState, job: Job, now: Millis) -> None:
    """Decide whether the publisher's cores may compute units of this job. Checks go first."""
    assert job.publisher is not None
    judge, awake = job.publisher.judge, node.parts.awake(node.jobs)
    share = judge.share
    share.waits = bool(share.cores) and any(_goes_first(other, job) for other in awake)
    behind = judge.repeats.behind = _is_behind(node, awake)
    share.waits |= judge.settling.follows in node.parts.deferred
    if behind and job.settlement.drafting:
        share.calm_at = Millis(now + CALM_MS)
    share.waits |= behind or now < share.calm_at or _is_catching_up(node, job, now)
    share.followed = any(_continues(other, job) for other in awake)


def _wants_to_open(node: NodeState, job: Job, volunteer: Volunteer, now: Millis) -> bool:
    """Whether this node has a use for the job's model now. If not, note when to ask again."""
    if job.dormant or (job.halted and not job.hosting and not volunteer.opening):
        volunteer.open_at = None
        return False
    if volunteer.opening:
        return False
    if reason := node.parts.reason(job.id):
        node.openings.end(job.manifest.publisher, job.id)
        volunteer.open_at, job.reason = None, reason
        return False
    begins = node.permission.takes_units and not node.still
    # A delegate must see the job's claims, so it opens the job even while paused.
    delegated = job.private is not None and bool(job.private.delegation.box)
    return (begins or delegated) and (volunteer.open_at or 0) <= now


def _open(node: NodeState, job: Job, volunteer: Volunteer, now: Millis) -> list[Effect]:
    """Open a job, unless it waits for the publisher's neighbours, for other jobs or for room."""
    publisher = job.manifest.publisher
    turn_at = job.first_seen + neighbours.standby_ms(job.manifest, node.me)
    if now < turn_at and not (job.hosting or _is_neighbour(node, job)):
        volunteer.open_at, job.reason = Millis(turn_at), ENOUGH_VOLUNTEERS
        return []
    if job.reason in (ENOUGH_VOLUNTEERS, EARLIER_PARTS, FINISHED):
        job.reason = ""
    distant = not (job.hosting or node.prefers(publisher))
    if node.openings.wait(publisher, job.id, now, node.waits_to_open, distant):
        volunteer.open_at = None
        return []
    if (postponed := models.postpone(node, job, now)) is not None:
        return postponed
    begun = volunteer.start_opening(job.settlement, node.sources(job))
    if begun:
        node.openings.begin(publisher, job.id, distant)
        if distant:
            node.openings.pass_turn(node.registry.sources, job.id)
    else:
        node.openings.end(publisher, job.id)
    return begun


def _collect(node: NodeState, job: Job, now: Millis) -> list[Effect]:
    """Take the next step of a halted own job, and close it once its results are settled."""
    if job.collection is None:
        return []
    effects = collecting.advance(node, job, now)
    if collecting.is_complete(node, job, now):
        # Its own queued votes go first and bring another round: they may complete the job.
        return effects + (job.flush(node.me, node.incarnation) or close(node, job, False, now))
    if job.collection.obstacle:  # it may stay open for days, and the next job samples after it
        effects += continue_series(node, job, now)
    return effects


def continue_series(node: NodeState, ended: Job, now: Millis) -> list[Effect]:
    """Let the job that follows an own job, which samples no more, start sampling."""
    assert ended.publisher is not None
    earlier = ended.publisher.judge.settling
    effects: list[Effect] = []
    for job in node.jobs_of(node.me):
        if job.publisher is not None and job.publisher.judge.settling.follows == ended.id:
            job.publisher.judge.settling.take_over(earlier.tally)
            job.publisher.judge.settling.follows = earlier.follows  # it was cancelled while waiting
            effects += advance(node, job, now)
    return effects


def _is_behind(node: NodeState, jobs: list[Job]) -> bool:
    """Whether the publisher's checks cannot keep up with the results of its jobs."""
    return not node.parts.finished.isdisjoint(node.parts.deferred) or any(
        job.publisher.judge.is_behind()
        for job in jobs
        if job.publisher is not None and not job.deferred
    )


def _is_catching_up(node: NodeState, job: Job, now: Millis) -> bool:
    """Whether the votes of a finished part are arriving, so that its units only look untouched."""
    return job.id in node.parts.finished and now - job.settlement.active_at < CATCH_UP_MS


def _is_neighbour(node: NodeState, job: Job) -> bool:
    """Whether the publisher is connected, unless that began later and may be only a visit.

    A job with aggregators brings most of its volunteers to the publisher for a moment.
    """
    publisher = job.manifest.publisher
    visits = job.reason == ENOUGH_VOLUNTEERS and any(
        other.joined and other.shards.overdue_ms for other in node.jobs_of(publisher)
    )
    return node.membership.here(publisher) and not visits


def _continues(other: Job, job: Job) -> bool:
    """Whether an own job is the next of a series, and has work for the publisher's cores."""
    if other.publisher is None:
        return False
    judge = other.publisher.judge
    return judge.settling.follows == job.id and judge.share.fills_cores(other.settlement)


def _goes_first(other: Job, job: Job) -> bool:
    """Whether an own job has the publisher's cores: by its priority, or its place in a series."""
    assert job.publisher is not None
    if other.publisher is None or not other.publisher.judge.share.fills_cores(other.settlement):
        return False
    higher = other.manifest.effort.priority > job.manifest.effort.priority
    lower = other.manifest.effort.priority < job.manifest.effort.priority
    return higher or (not lower and other.id == job.publisher.judge.settling.follows)


def announce(node: NodeState, job: Job, now: Millis) -> list[Effect]:
    """Tell the peers of an own job, unless it is withheld."""
    if job.id in node.registry.withheld:
        return []
    node.announce_later(now)
    sealed, present = job.sealed.sealed, node.membership.present()
    return [
        Gossip(sealed),
        *node.broadcast(Deliver(sealed)),
        *job.frame_sync.introduce(job, present, now),
    ]


def release(node: NodeState, job: Job, now: Millis) -> list[Effect]:
    """Announce a withheld job, because its publisher now wants volunteers to compute it."""
    return announce(node, job, now) if node.registry.withheld.pop(job.id, False) else []


def close(node: NodeState, job: Job, completed: bool, now: Millis) -> list[Effect]:
    """Sign the closure of an own job, once."""
    assert job.publisher is not None
    if job.publisher.closing:
        return []
    job.publisher.closing = True
    return [Sign(Closure(node.network, job.id, node.me, completed, node.wall_ms(now)))]


def sign_snapshot(node: NodeState, model_class: str, now: Millis) -> list[Effect]:
    """Sign a trust snapshot for a class of models, unless no record has changed."""
    known = node.snapshots.get(model_class)
    records = node.reputations.snapshot(model_class)
    node.snapshot_at.pop(model_class, None)
    if records == node.reputations.listed(model_class):
        return []
    wall = node.wall_ms(now)
    number = wall if known is None else max(wall, known.snapshot.number + 1)
    return [
        Sign(Snapshot(node.network, node.me, model_class, number, wall, page))
        for page in pages_of(records)
    ]


def _drop_caught(node: NodeState, job: Job, effects: list[Effect], now: Millis) -> list[Effect]:
    """After a catch in ``job``, sign snapshots without that peer, unless one is due anyway."""
    saved = {row.model_class for one in effects if type(one) is SaveRecords for row in one.rows}
    periodic = {job.manifest.trust.model_class} if isinstance(job.manifest.stop, Confidence) else ()
    names = sorted(saved.difference(periodic))
    return [effect for name in names for effect in sign_snapshot(node, name, now)]


def _changes_trust(node: NodeState, model_class: str) -> bool:
    """Whether a new snapshot matters. In tasks, further checks of trusted voters do not."""
    jobs = [job for job in node.jobs_of(node.me) if isinstance(job.manifest.stop, Confidence)]
    needed = [trusted_checks(j.manifest.stop) if j.settlement.vets_voters else 0 for j in jobs]
    known = node.snapshots.get(model_class)
    if known is None or not min(needed, default=0):
        return True
    before, after = (
        {one.peer: min(one.checks, max(needed)) for one in records}
        for records in (
            node.reputations.listed(model_class),
            node.reputations.snapshot(model_class),
        )
    )
    return before != after


def snapshot_due(node: NodeState, job: Job, now: Millis) -> list[Effect]:
    """Sign a new trust snapshot every few seconds while a job that weighs votes runs."""
    name = job.manifest.trust.model_class
    at = node.snapshot_at.get(name)
    if at is not None and at <= now:
        if _changes_trust(node, name):
            return sign_snapshot(node, name, now)
        del node.snapshot_at[name]
    if at is None and isinstance(job.manifest.stop, Confidence) and job.settlement.begun:
        pause_ms = SNAPSHOT_MS_A_PEER * len(job.settlement.weights)
        node.snapshot_at[name] = Millis(now + max(SNAPSHOT_EVERY_MS, pause_ms))
    return []
