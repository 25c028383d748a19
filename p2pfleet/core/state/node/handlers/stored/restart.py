"""Restore state from the store at start-up, and resume work once that is complete."""

from p2pfleet.core import events as ev
from p2pfleet.core.effects import KEPT, DeleteJob, Effect
from p2pfleet.core.model.ids import Millis
from p2pfleet.core.model.network import CLOCK_SKEW_MS
from p2pfleet.core.state.job import archiving, intake
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.job.private import Private
from p2pfleet.core.state.node.handlers.advance import advance, sign_snapshot
from p2pfleet.core.state.node.handlers.frames import grown, room_taken
from p2pfleet.core.state.node.handlers.jobs import delete, discard, new_job
from p2pfleet.core.state.node.handlers.trust import proved
from p2pfleet.core.state.node.handlers.visitors import remember
from p2pfleet.core.state.node.job_registry import Kept
from p2pfleet.core.state.node.rounds import counts, rows
from p2pfleet.core.state.node.state import RESULTS_WAIT, NodeState
from p2pfleet.core.state.voting import decision
from p2pfleet.core.state.voting.leases import HEARSAY_MS
from p2pfleet.core.wire.verified import VerifiedFrame


def on_records_restored(node: NodeState, event: ev.RecordsRestored, now: Millis) -> list[Effect]:
    for row in event.rows:
        node.reputations.restore(row)
    return []


def on_proof_restored(node: NodeState, event: ev.ProofRestored, now: Millis) -> list[Effect]:
    proved(node, event.first, event.second)
    return []


def on_job_restored(node: NodeState, event: ev.JobRestored, now: Millis) -> list[Effect]:
    if event.state == KEPT and node.restored:
        node.reloading = _kept_job(node, event, now)
        return []
    return _restore_job(node, event, now)


def _restore_job(node: NodeState, event: ev.JobRestored, now: Millis) -> list[Effect]:
    # A refused job is judged again, since the cause may be gone.
    unwanted = event.state == "refused" or not node.admits(event.manifest.manifest.publisher)
    if unwanted and not event.own:
        known = event.manifest.job
        return discard(known) if event.state in ("active", KEPT) else [DeleteJob(known)]
    job = new_job(node, event.manifest, event.own, now)
    job.earlier_ms = event.earlier_ms
    lasted = node.wall_ms(now) - event.manifest.manifest.issued_ms
    lasted -= 0 if event.own else CLOCK_SKEW_MS
    job.settlement.since = Millis(now - max(0, lasted))
    job.restore(event.units, event.snapshots)
    for statement in event.visitors:
        remember(node, job, statement)
    if event.own:
        node.reputations.apply(job.id, list(event.moves))
        node.ledger.open[job.id].restore(event.units, event.earnings, event.receipts, now)
    for receipt in () if event.own else event.receipts:
        node.ledger.keep(receipt.receipt)
    if job.volunteer is not None:
        job.volunteer.answers.restore(event.seeds)
    if job.publisher is not None:
        judge = job.publisher.judge
        judge.settling.restore(event.audits)
        waiting = [u.certificate for u in job.settlement.units.values() if u.state == "certified"]
        job.publisher.stored = {each.digest: True for each in waiting if each is not None}
        exposed = [move.peer for move in event.moves if judge.conduct.note(move.peer, move.kind)]
        job.settlement.excluded.update(dict.fromkeys(exposed, True))
    if event.keys_given or event.delegation is not None:
        _restore_keys(job, event, now)
    return grown(node, job, 0, now) if event.state == "active" else _end(node, job, event, now)


def _restore_keys(job: Job, event: ev.JobRestored, now: Millis) -> None:
    job.private = Private()
    job.private.restore(event.keys_given)
    for row in event.keys_given:
        job.readers.charge(row.peer, row.unit, now)
    if event.delegation is not None:
        job.private.delegation.restore(event.delegation, event.keys_given)


def _end(node: NodeState, job: Job, event: ev.JobRestored, now: Millis) -> list[Effect]:
    state, closure = event.state, None if event.closure is None else event.closure.sealed
    node.reputations.drop(job.id)
    node.ledger.open.pop(job.id, None)
    if state == KEPT:
        node.registry.kept[job.id] = Kept.of(job.manifest, now)
        state, job.reason = "expired", RESULTS_WAIT
    return delete(node, node.registry.end(job.ended(state, closure, now), restored=True))


def _kept_job(node: NodeState, event: ev.JobRestored, now: Millis) -> Job:
    """Return a kept job as an archived one, whose frames are yet to be read."""
    job = Job.create(node.me, event.manifest, False, now, node.sampling_secret)
    job.expired_at = now
    node.consents(job)
    job.restore(event.units, ())
    for statement in event.visitors:
        remember(node, job, statement)
    archiving.archive(job, node.sampling_secret, now)
    return job


def on_frame_restored(node: NodeState, event: ev.FrameRestored, now: Millis) -> list[Effect]:
    frame = event.frame
    job = node.jobs.get(frame.frame.job)
    before = 0 if job is None or job.own else room_taken(job)
    if job is None or job.admit(frame, node.wall_ms(now), bounded=False) is not None:
        return []
    if frame.author == node.me:
        node.outlive(frame.frame.incarnation)
    if job.archive is not None:
        job.readers.hear(frame.frame)
        archiving.apply(job, frame, now)
        return []
    replay(node, job, frame, now)
    return grown(node, job, before, now)


def replay(node: NodeState, job: Job, frame: VerifiedFrame, now: Millis) -> None:
    """Apply a stored frame. Its units are decided later, by :func:`resume`."""
    own = frame.author == node.me
    job.readers.hear(frame.frame)
    intake.apply(job.settlement, frame, now, counts(job, node.reputations), decide=False, own=own)
    job.custody.applied(frame.frame, now)
    if own and job.volunteer is not None:
        job.volunteer.written(job.settlement, frame.hash, frame.frame.entries, now)
    if job.visitors is not None and job.settlement.gateways.get(frame.author) == node.me:
        job.visitors.written(job.settlement, frame.author, frame.hash, frame.frame.entries, now)


def on_restore_finished(node: NodeState, event: ev.RestoreFinished, now: Millis) -> list[Effect]:
    node.restored = True
    effects: list[Effect] = [node.sign_record(now)]
    node.tell_jobs_later(now)
    for name in sorted({name for name, _ in node.reputations.current}):
        effects.extend(sign_snapshot(node, name, now))
    for job in node.jobs.values():
        if job.publisher is not None:
            node.announce_later(now)
        effects.extend(resume(node, job, now))
        effects.extend(advance(node, job, now))
    return effects


def resume(node: NodeState, job: Job, now: Millis) -> list[Effect]:
    """Decide the units of a job whose stored frames have all been applied."""
    for peer in job.settlement.leases.holding:  # peers that are still online will reconnect
        if peer != node.me and peer not in node.membership.connected:
            job.settlement.leases.vanished(peer, Millis(now + HEARSAY_MS))
    if job.volunteer is not None:
        job.volunteer.answers.restored()
    return rows(job, decision.restored(job.settlement, now, counts(job, node.reputations)))
