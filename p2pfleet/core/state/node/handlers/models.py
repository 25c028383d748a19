"""Share the disk among the models of other publishers' jobs.

Models, weights and tables of open jobs take at most ``Node.model_bytes``. Beyond that, jobs are
suspended: the node stops working on them and unpins these. It keeps their outputs and what it has
in custody, so a flood of jobs can delay a job but cannot delete its results. The jobs of absent
publishers have a further limit (``abandoned``).
"""

from collections.abc import Iterable

from p2pfleet.core.effects import Effect, ShutJob
from p2pfleet.core.model.ids import Cid, Digest, Millis, PeerId, cid_sha256
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.node.state import NodeState

IDLE_MS = 60_000
REST_MS = 600_000
RETRY_MS = 10_000
NO_ROOM = "the models of other jobs fill this machine's disk quota"
QUOTA_FULL = "this machine's disk quota has no room for the job's data; raise disk_mb"


def _blobs(jobs: Iterable[Job]) -> dict[Cid, int]:
    blobs: dict[Cid, int] = {}
    for job in jobs:
        terms = job.manifest
        named = ((terms.model, terms.model_bytes), (terms.table, terms.table_bytes))
        for cid, length in (*named, *((blob.cid, blob.length) for blob in job.options.weights)):
            blobs[cid] = max(length, blobs.get(cid, 0))
    return blobs


def _bytes(jobs: Iterable[Job]) -> int:
    return sum(_blobs(jobs).values())


def _most_bytes(node: NodeState, jobs: Iterable[Job]) -> int:
    """Weights that fill the limit still leave room for the tables of their task's next parts."""
    weights = max(job.options.weights_bytes for job in jobs)
    return max(node.model_bytes, weights + node.model_bytes // 8)


def is_idle(node: NodeState, job: Job, now: Millis) -> bool:
    """Return whether this node has done nothing for a job lately."""
    if job.volunteer is not None and job.volunteer.held:
        return False
    return now - node.openings.active_at.get(job.id, job.first_seen) >= IDLE_MS


def _displaced(node: NodeState, new: Job, now: Millis) -> list[Job]:
    """Return the jobs to suspend if ``new`` is open; ``[new]`` if it has to wait itself.

    Idle jobs go first, then the newest job of the publisher that holds the most. Publishers whom
    the owner named are exempt, and a single job may exceed the limit. On a host all jobs are, since
    it must go on taking their results.
    """
    if node.is_host:
        return []
    jobs = [job for job in node.jobs.values() if job.joined and not job.own and job is not new]
    jobs.append(new)
    # A job that was suspended as idle would otherwise trade places with other idle ones for ever.
    rests = now < node.openings.rest_until.get(new.id, now)
    displaced: list[Job] = []
    while len(jobs) > 1 and _bytes(jobs) > _most_bytes(node, jobs):
        strangers = [job for job in jobs if not node.consent.names(job.manifest.publisher)]
        if not strangers:
            break
        theirs: dict[PeerId, list[Job]] = {}
        for job in strangers:
            theirs.setdefault(job.manifest.publisher, []).append(job)
        idle = [job for job in strangers if job is not new and is_idle(node, job, now)]
        # On a tie the new job loses, so that equal jobs do not displace each other in turn.
        most = max(theirs.values(), key=lambda each: (_bytes(each), each[-1] is new))
        loser = idle[0] if idle else most[-1]
        if loser is new or rests:
            return [new]
        displaced.append(loser)
        jobs = [job for job in jobs if job is not loser]
    return displaced


def unpin(job: Job) -> ShutJob:
    """Stop the runtime's work on a job and let its model and table be evicted."""
    cids = (cid for cid in _blobs((job,)) if Digest(cid_sha256(cid)) not in job.custody.copies.mine)
    return ShutJob(job.id, keep=True, unpin=tuple(cids))


def postpone(node: NodeState, job: Job, now: Millis) -> list[Effect] | None:
    """Make a job wait if its model has no room; return ``None`` if it may be opened."""
    assert job.volunteer is not None
    if not any(other is job for other in _displaced(node, job, now)):
        return None
    node.openings.end(job.manifest.publisher, job.id)
    job.volunteer.open_at = Millis(now + RETRY_MS)
    first, job.reason = job.reason != NO_ROOM, NO_ROOM
    return [unpin(job)] if first else []  # it may be pinned from before a restart


def make_room(node: NodeState, new: Job, now: Millis) -> list[Effect]:
    """Suspend jobs for one that has just opened. Not earlier: a manifest alone displaces nobody."""
    effects: list[Effect] = []
    node.openings.active_at[new.id] = now
    new.reason = ""
    for job in _displaced(node, new, now):
        if is_idle(node, job, now):
            node.openings.rest_until[job.id] = Millis(now + REST_MS)
        effects.extend(suspend(node, job, NO_ROOM, now))
    return effects


def suspend(node: NodeState, job: Job, reason: str, now: Millis) -> list[Effect]:
    """Release an open job's claims, reveal its commitments, and try to open it again later."""
    job.write(job.custody.copies.give_up(job.custody.copies.weights), now)
    left = job.leave(node.me, node.incarnation, now)
    effects = [unpin(job) if isinstance(one, ShutJob) else one for one in left]
    if node.consents(job) and job.volunteer is not None:
        job.volunteer.open_at = Millis(now + RETRY_MS)
        job.reason = reason
    return effects
