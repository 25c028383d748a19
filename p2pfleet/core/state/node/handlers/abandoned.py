"""Keep the jobs of absent publishers from locking out other jobs.

A detached job looks like an abandoned one, so nothing is given up before another job lacks room.
Even then such jobs keep half of the disk quota, of the custody quota and of the memory for frames.
Models and inputs go before results, since the publisher has those too. The last copy of a result
never goes: the node takes no more work instead. A host gives up nothing.
"""

from collections.abc import Callable, Mapping

from p2pfleet.core import events as ev
from p2pfleet.core.effects import Effect, ShutJob
from p2pfleet.core.model.ids import JobId, Millis, cid_from_sha256
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.node.handlers import jobs, models
from p2pfleet.core.state.node.last_copies import has_last_copy
from p2pfleet.core.state.node.state import NodeState

AGE_MS = 24 * 3_600_000
FULL_PAUSE_MS = 60_000
DORMANT = "its publisher is away, and other jobs need the disk space"
LAST_COPIES = (
    "this machine's disk quota is full of results that their publishers have not collected; "
    "raise disk_mb, or wait until those jobs end"
)


def _beyond(
    node: NodeState,
    sizes: Mapping[JobId, int],
    share: int,
    now: Millis,
    may_go: Callable[[Job], bool] = lambda job: True,
) -> list[Job]:
    """Return the abandoned jobs that must go, and ``may_go``, for the rest to fit ``share``.

    Those that cannot go on come first, then those of strangers, then the oldest.
    """
    found = [
        job
        for job in node.jobs.values()
        if sizes.get(job.id)
        and not job.hosting
        and job.long_away(now)
        and node.agreed_ms(now) - job.manifest.issued_ms >= AGE_MS
        and models.is_idle(node, job, now)
    ]

    def worth(job: Job) -> tuple[bool, bool, int]:
        starved = job.volunteer is not None and job.volunteer.starvation.failures > 0
        return not starved, node.consent.names(job.manifest.publisher), job.manifest.issued_ms

    excess, losers = sum(sizes[job.id] for job in found) - share, []
    for job in sorted(found, key=worth):
        if excess > 0 and may_go(job):
            losers.append(job)
            excess -= sizes[job.id]
    return losers


def _shelve(node: NodeState, job: Job, now: Millis) -> list[Effect]:
    """Keep only a job's outputs, and leave it closed until its publisher returns."""
    inputs = job.custody.table.inputs
    job.write(job.custody.copies.give_up(inputs), now)
    job.dormant = True
    node.openings.end(job.manifest.publisher, job.id)
    effects = models.suspend(node, job, DORMANT, now)
    return [*effects, ShutJob(job.id, True, tuple(map(cid_from_sha256, sorted(inputs))))]


def _delete(node: NodeState, job: Job) -> list[Effect]:
    node.registry.abandoned[job.id] = job.manifest.expires_ms
    return jobs.drop(node, job)


def on_quota_full(node: NodeState, event: ev.QuotaReached, now: Millis) -> list[Effect]:
    """Shelve abandoned jobs, or else delete them. If none can go, the job has to wait for room."""
    job, held = node.jobs.get(event.job), dict(event.held)
    # The store has evicted all their outputs, but their frames take room too.
    if empty := [one for one in node.registry.kept if not (held.get(one) or one in node.jobs)]:
        return [effect for one in empty for effect in jobs.delete_kept(node, one)]
    if job is None:
        return []
    if job.long_away(now) or not _beyond(node, held, node.model_bytes, now):
        _wait_for_room(job, event, models.QUOTA_FULL, now)
        return []
    awake = [one for one in _beyond(node, held, 0, now) if not one.dormant]
    losers = _beyond(node, held, node.model_bytes, now, lambda one: not has_last_copy(node, one))
    if not (awake or losers):
        _wait_for_room(job, event, LAST_COPIES, now)
        return []
    if now < node.reclaim_at:  # the sizes may predate the last unpinning
        return []
    node.reclaim_at = Millis(now + models.RETRY_MS)
    if awake:
        return [effect for one in awake for effect in _shelve(node, one, now)]
    return [effect for one in losers for effect in _delete(node, one)]


def _wait_for_room(job: Job, event: ev.QuotaReached, reason: str, now: Millis) -> None:
    """Note why a job is stuck, and claim none of its units for a while if an output was lost."""
    job.no_room = reason
    if event.lost_output and job.volunteer is not None:
        job.reason = models.QUOTA_FULL
        job.volunteer.listens_until = Millis(now + FULL_PAUSE_MS)


def free_custody(node: NodeState, leaving: Job, now: Millis) -> list[Effect]:
    """Make room for the inputs of a job whose publisher wants to go offline."""
    terms = leaving.manifest
    lacking = terms.model_bytes + terms.total_bytes - leaving.custody.copies.used
    if leaving.own or not leaving.joined or node.round_context(leaving).room(max(0, lacking)):
        return []
    sizes = {job.id: job.custody.copies.used for job in node.jobs.values() if not job.dormant}
    losers = _beyond(node, sizes, node.custody_bytes // 2, now)
    return [effect for job in losers for effect in _shelve(node, job, now)]


def free_memory(
    node: NodeState, sizes: Mapping[JobId, int], limit: int, now: Millis
) -> list[Effect]:
    """Archive or delete the abandoned jobs whose frames take more than half of the ``limit``."""
    effects: list[Effect] = []
    loaded = {job: size for job, size in sizes.items() if node.jobs[job].archive is None}
    for job in _beyond(node, loaded, limit // 2, now):
        keeps = jobs.must_keep(node, job) or has_last_copy(node, job)
        effects += jobs.free_votes(node, job, now) if keeps else _delete(node, job)
    return effects
