"""Handle a job's life cycle: manifest, recovery, requests for more replicas, and closure."""

from collections.abc import Iterable

from msgspec.structs import replace

from p2pfleet.core import events as ev
from p2pfleet.core.effects import (
    CloseJob,
    DeleteJob,
    Effect,
    ForgetJob,
    Gossip,
    Report,
    SaveJob,
    SaveRecords,
    ShutJob,
)
from p2pfleet.core.errors import Accept, Ignore, Reject
from p2pfleet.core.model.ids import JobId, Millis, PeerId
from p2pfleet.core.model.job import uses_snapshot
from p2pfleet.core.rules import claims, custody, sortition
from p2pfleet.core.rules.admission import judge_closure, judge_manifest
from p2pfleet.core.state.job import archiving
from p2pfleet.core.state.job.job import REMOVED, Ended, Heard, Job
from p2pfleet.core.state.node import eviction, job_registry
from p2pfleet.core.state.node.handlers import hosts, models, shards
from p2pfleet.core.state.node.handlers.advance import (
    advance,
    announce,
    close,
    continue_series,
    sign_snapshot,
)
from p2pfleet.core.state.node.handlers.trust import weigh
from p2pfleet.core.state.node.rounds import counts, rows
from p2pfleet.core.state.node.state import NodeState
from p2pfleet.core.state.publisher.judge import Judge
from p2pfleet.core.state.publisher.publisher import REACH_MS, Publisher
from p2pfleet.core.state.voting import decision
from p2pfleet.core.wire.messages import Deliver, Sealed
from p2pfleet.core.wire.verified import VerifiedManifest

EXCLUDED_KEPT = 4_096
# Caches of hashes by unit, blob and peer of a job.
_CACHES = (sortition.eligible_after_ms, claims.rank, custody.rank)


def new_job(node: NodeState, sealed: VerifiedManifest, own: bool, now: Millis) -> Job:
    """Register a job, as its publisher or as a possible volunteer."""
    job = Job.create(node.me, sealed, own, now, node.sampling_secret)
    job.frame_sync.cursor = node.cursor  # so that nodes ask different peers
    if own:
        many = sealed.manifest.shards > 1  # not all volunteers will be connected
        judge = Judge.create(node.sampling_secret, sealed.manifest)
        job.publisher = Publisher(judge, REACH_MS if many else 0)
        node.record_at = now if many else node.record_at
        node.reputations.open(job.id, sealed.manifest.trust.model_class, sealed.manifest.issued_ms)
        node.ledger.begin(job.id, sealed.manifest)
    node.consents(job)
    node.registry.add(job)
    return job


def on_manifest(node: NodeState, event: ev.ManifestReceived, now: Millis) -> list[Effect]:
    source, sealed = event.source, event.manifest
    own = source == node.me
    recalled = sealed.manifest.publisher == node.me and not own
    if recalled and not node.directory.wants(sealed.job):
        # The store has all own jobs; this one would be mistaken for another publisher's.
        return [Report(source, Ignore("a job of this node's own"))]
    if node.registry.knows(sealed.job):
        return []
    verdict = judge_manifest(sealed.manifest, node.membership.terms, node.wall_ms(now))
    if not isinstance(verdict, Accept):
        return [] if own else [Report(source, verdict)]
    publisher = sealed.manifest.publisher
    if not node.admits(publisher) or node.registry.must_wait(sealed.job, now):
        return []  # no verdict: an honest sender may hold another description, or none
    if sealed.job in node.registry.abandoned and not node.membership.here(publisher):
        return []
    if not own and node.ban_lists.is_refused(publisher, now):
        return [Report(source, Ignore("its publisher is refused here"))]
    room: list[Effect] = []
    if not own and node.registry.full_for(publisher):
        return [Report(source, Ignore("too many jobs of its publisher are known already"))]
    if not own and len(node.jobs) >= job_registry.JOBS_MAX:
        other = eviction.victim(node, publisher, source, now)
        if other is None:
            return [Report(source, Ignore("too many jobs are known already"))]
        room = drop(node, other)
    if node.registry.needs_incarnation(sealed.job, now):
        node.outlive(node.incarnation)
    if recalled:
        return [*room, *_recall(node, source, sealed, now)]
    job = new_job(node, sealed, own, now)
    effects: list[Effect] = [*room, SaveJob(job.id, sealed.sealed, own)]
    if own:
        node.directory.changed(now)
        effects += [*announce(node, job, now), *_latest_trust(node, job, now)]
    else:
        node.registry.sources[job.id] = source
        job.heard = Heard(source, event.gossiped)
        effects.append(Report(source, Accept()))
        if node.membership.here(source):
            job.participants.join(source)
        effects += hosts.tell(node, (publisher,), now)
    return effects + advance(node, job, now)


def _latest_trust(node: NodeState, job: Job, now: Millis) -> list[Effect]:
    """Give a new own job the latest trust snapshot, which a running job may have replaced."""
    if not uses_snapshot(job.manifest.stop):
        return []
    name = job.manifest.trust.model_class
    pages = node.reputations.signed.get(name, ())
    effects = [effect for page in pages for effect in weigh(node, job, page, now)]
    if node.reputations.own_machines():
        effects.extend(sign_snapshot(node, name, now))
    return effects


def _recall(node: NodeState, source: PeerId, sealed: VerifiedManifest, now: Millis) -> list[Effect]:
    """Resume an own job that only other peers remember."""
    job = new_job(node, sealed, own=True, now=now)
    job.settlement.since = Millis(now - max(0, node.wall_ms(now) - sealed.manifest.issued_ms))
    node.directory.changed(now)
    if node.membership.here(source):
        job.participants.join(source)
    effects: list[Effect] = [SaveJob(job.id, sealed.sealed, True), Report(source, Accept())]
    effects.extend(job.frame_sync.introduce(job, node.membership.present(), now))
    return effects + advance(node, job, now)


def on_refused(node: NodeState, event: ev.PeerRefused, now: Millis) -> list[Effect]:
    """Note or lift a ban, and end the jobs of a banned publisher. A host keeps them."""
    peer = event.peer
    for_ms = 0 if peer == node.me else event.for_ms
    node.ban_lists.refuse(peer, for_ms, now)
    if for_ms <= 0:
        return []
    jobs = [job for job in node.jobs_of(peer) if not job.hosting]
    return [effect for job in jobs for effect in end(node, job, "refused", None, now)]


def on_wanted(node: NodeState, event: ev.WantedReceived, now: Millis) -> list[Effect]:
    job = node.jobs.get(event.job)
    if job is None or (job.volunteer is None and job.archive is None):
        return []
    if event.peer != job.manifest.publisher:
        return [Report(event.peer, Reject("only its publisher says what a job wants"))]
    job.wanted_at = now
    if job.archive is not None or job.volunteer is None:
        return []
    wanted = shards.recalled(job, event.units, now)
    reopened = rows(job, job.settlement.ask(wanted))
    if job.settlement.excluded:  # their votes may be all that certifies a unit here
        reopened += node.decide_again(job, wanted, now)
    job.volunteer.wanted(job.settlement, wanted)
    return [*reopened, *advance(node, job, now)]


def on_excluded(node: NodeState, event: ev.ExcludedReceived, now: Millis) -> list[Effect]:
    job = node.jobs.get(event.job)
    if job is None:
        return []
    if event.peer != job.manifest.publisher:
        return [Report(event.peer, Reject("only its publisher excludes peers from a job"))]
    if job.volunteer is None or len(job.settlement.excluded) >= EXCLUDED_KEPT:
        return []
    outcome = decision.exclude(job.settlement, event.peers, now, counts(job, node.reputations))
    job.volunteer.rescan_at = None
    if node.me in event.peers and node.me not in job.participants.banned:
        job.reason = "its publisher excluded this node: its answers differed from the publisher's"
    return [*rows(job, outcome), *advance(node, job, now)]


def on_cancel(node: NodeState, event: ev.CancelRequested, now: Millis) -> list[Effect]:
    job = node.jobs.get(event.job)
    if job is None or job.publisher is None:
        return []
    return close(node, job, completed=False, now=now)


def on_remove(node: NodeState, event: ev.RemovalRequested, now: Millis) -> list[Effect]:
    """Delete an ended own job, but keep its closure for peers that lack it."""
    ended = node.ended.get(event.job)
    if event.job in node.jobs or (ended is not None and not ended.own):
        return []
    if ended is not None:
        node.ended[event.job] = replace(ended, state=REMOVED)
    return [ForgetJob(event.job)]


def on_closure(node: NodeState, event: ev.ClosureReceived, now: Millis) -> list[Effect]:
    closure = event.closure.closure
    own = event.source == node.me
    job, kept = node.jobs.get(closure.job), node.registry.kept.get(closure.job)
    if job is None:
        if kept is None or (closure.network, closure.publisher) != (node.network, kept.publisher):
            return []
        state = "completed" if closure.completed else "expired"
        return delete_kept(node, closure.job, state, event.closure.sealed)
    verdict = judge_closure(closure, job.manifest)
    if not isinstance(verdict, Accept):
        return [Report(event.source, verdict)]
    state = "completed" if closure.completed else "expired" if job.expired else "cancelled"
    effects = end(node, job, state, event.closure.sealed, now)
    if not job.own:
        effects.extend(node.ledger.spent(job.id, job.manifest))
    if own:
        effects.append(Gossip(event.closure.sealed))
        effects.extend(node.broadcast(Deliver(event.closure.sealed)))
    else:
        effects.append(Report(event.source, Accept()))
    return effects


def end(node: NodeState, job: Job, state: str, closure: Sealed | None, now: Millis) -> list[Effect]:
    """Stop work on a job. Of another publisher's job, the store keeps manifest and closure."""
    effects = node.settle_last_lot(job, now)
    if node.registry.kept.pop(job.id, None):
        job.reason = ""
    evicted = unregister(node, job, state, closure, now)
    if job.publisher is not None:
        judge, kinds = job.publisher.judge, node.reputations.updates.get(job.id, {})
        wall_ms = node.wall_ms(now)
        effects.extend(node.ledger.end(job.settlement, judge, kinds, now, wall_ms))
    effects.append(CloseJob(job.id, state, closure))
    if job.own:
        if job.private is not None:
            effects.extend(job.private.delegation.over(job.id))
        node.directory.changed(now)
        totals = node.reputations.end(job.id)
        # No job of this class may be left to clear the timer.
        node.snapshot_at.pop(job.manifest.trust.model_class, None)
        if totals:
            effects.append(SaveRecords(tuple(totals)))
            effects.extend(sign_snapshot(node, job.manifest.trust.model_class, now))
        effects.extend(continue_series(node, job, now))
    else:
        effects.append(ForgetJob(job.id))
    return [*effects, *delete(node, evicted), ShutJob(job.id, keep=job.own)]


def unregister(
    node: NodeState, job: Job, state: str, closure: Sealed | None, now: Millis
) -> list[Ended]:
    """Replace an open job by its summary in memory, and return the summaries that made room."""
    evicted = node.registry.end(job.ended(state, closure, now))
    _release(node, job)
    return evicted


def delete_kept(
    node: NodeState, job: JobId, state: str = "expired", closure: Sealed | None = None
) -> list[Effect]:
    """Delete the results of a kept job that is not loaded."""
    del node.registry.kept[job]
    effects: list[Effect] = [CloseJob(job, state, closure), ForgetJob(job), ShutJob(job, False)]
    if job not in node.ended:
        return [*effects, DeleteJob(job)]
    node.ended[job] = replace(node.ended[job], state=state, reason="", closure=closure)
    return effects


def free_votes(node: NodeState, job: Job, now: Millis) -> list[Effect]:
    """Archive another publisher's job. A volunteer leaves it, and a host goes on collecting."""
    effects: list[Effect] = []
    if node.restored:  # or else later frames may have the reveals
        effects = (job.release if job.hosting else job.leave)(node.me, node.incarnation, now)
    if job.visitors is not None:
        job.visitors.shut()
    archiving.archive(job, node.sampling_secret, now)
    if not node.consents(job):
        node.openings.end(job.manifest.publisher, job.id)
    return [models.unpin(job) if isinstance(one, ShutJob) else one for one in effects]


def must_keep(node: NodeState, job: Job) -> bool:
    """Whether to archive a job rather than delete it: this node may have its only results."""
    volunteer = job.volunteer or job.retired
    kept = job.custody.copies.mine.keys() - job.custody.table.inputs.keys()
    has_results = bool(kept or (volunteer and volunteer.answers.outputs))
    return job.archive is None and (job.hosting or has_results or not node.restored)


def drop(node: NodeState, job: Job) -> list[Effect]:
    """Delete another publisher's open job. It leaves no tombstone, so it may return."""
    node.registry.drop(job)
    for visit in node.gateway.visits.values():
        if visit.job == job.id:
            visit.job = None
    node.ledger.forget((job.id,))
    _release(node, job)
    return discard(job.id)


def discard(job: JobId) -> list[Effect]:
    """Return the effects that delete another publisher's job that the store has as active."""
    closed = CloseJob(job, "refused", None)
    return [closed, ForgetJob(job), DeleteJob(job), ShutJob(job, keep=False)]


def delete(node: NodeState, evicted: Iterable[Ended]) -> list[Effect]:
    """Delete what is left of jobs that are no longer in ``node.ended``, except for own jobs."""
    jobs = [one.id for one in evicted if not one.own]
    node.ledger.forget(jobs)
    return [DeleteJob(job) for job in jobs]


def drop_unlisted(node: NodeState) -> list[Effect]:
    """Delete the open and ended jobs of publishers that this node no longer admits."""
    others = (one for one in node.ended.values() if not one.own)
    ended = [one for one in others if not node.admits(one.manifest.publisher)]
    effects = delete(node, [node.ended.pop(one.id) for one in ended])
    for job in list(node.jobs.values()):
        if not node.admits(job.manifest.publisher):
            effects.extend(drop(node, job))
    return effects


def _release(node: NodeState, job: Job) -> None:
    node.repair.forget_job(job.id)
    node.registry.withheld.pop(job.id, None)
    node.openings.end(job.manifest.publisher, job.id)
    for known in _CACHES:  # else its entries stay until thousands of others evict them
        known.cache_clear()
