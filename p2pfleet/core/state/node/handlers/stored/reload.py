"""Return a volunteer to an archived job once there is memory for its votes again.

The stored frames are read into a copy of the job, page by page, as at a restart. The job stays
archived until the copy is complete, so it goes on serving its frames and guarding its outputs.

A kept job (``expiry``) is read in the same way when its publisher connects, and becomes archived.
"""

from p2pfleet.core import events as ev
from p2pfleet.core.effects import Effect, LoadFrames
from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.state.job import archiving
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.node.handlers import halts, hosts
from p2pfleet.core.state.node.handlers.advance import advance
from p2pfleet.core.state.node.handlers.frames import votes_fit
from p2pfleet.core.state.node.handlers.stored.restart import replay, resume
from p2pfleet.core.state.node.job_registry import JOBS_MAX
from p2pfleet.core.state.node.parts import is_wanted
from p2pfleet.core.state.node.state import NodeState
from p2pfleet.core.state.volunteer.volunteer import Volunteer

PATIENCE_MS = 600_000
"""A store that delivers no page for so long has failed to read it."""


def begin(node: NodeState, now: Millis) -> list[Effect]:
    """Start to load the first archived job that has work and fits, unless one is being loaded."""
    if now < node.reload_at:
        return []
    node.reloading = None
    if recalled := recall(node, now):
        return recalled
    for job in node.jobs.values():
        if job.archive is not None and _has_work(node, job, now) and votes_fit(node, job):
            node.reloading, node.reload_at = _empty_copy(node, job, now), Millis(now + PATIENCE_MS)
            return [LoadFrames(job.id)]
    return []


def recall(node: NodeState, now: Millis) -> list[Effect]:
    """Start to load the oldest kept job of a connected publisher, unless a job is being loaded."""
    kept, here = node.registry.kept, node.membership.here
    due = [job for job, one in kept.items() if here(one.publisher) and job not in node.jobs]
    if not due or now < node.reload_at or len(node.jobs) >= JOBS_MAX:
        return []
    node.reloading, node.reload_at = None, Millis(now + PATIENCE_MS)
    return [LoadFrames(min(due, key=lambda job: (kept[job].until_ms, job)), kept=True)]


def _recalled(node: NodeState, job: Job, page: ev.FramesLoaded, now: Millis) -> list[Effect]:
    """Read a page of a kept job. Its publisher hears of it only once all frames are here."""
    for frame in page.frames:
        if job.admit(frame, node.wall_ms(now), bounded=False) is None:
            archiving.apply(job, frame, now)
    if not page.last:
        node.reloading, node.reload_at = job, Millis(now + PATIENCE_MS)
        return []
    if job.id not in node.registry.kept:  # it was closed meanwhile
        return recall(node, now)
    assert job.archive is not None
    job.archive.missing.clear()  # they may be on disk all the same, as under a host's new key
    node.registry.add(job)
    effects = hosts.tell(node, (job.manifest.publisher,), now)
    return effects + halts.list_frames(node, job) + recall(node, now)


def _has_work(node: NodeState, job: Job, now: Millis) -> bool:
    if job.expired:
        return False
    if not node.slots or job.dormant or node.parts.reason(job.id) or node.consent.to(job.manifest):
        return False
    return sum(job.settlement.decided.values()) < job.manifest.units or is_wanted(job, now)


def _empty_copy(node: NodeState, job: Job, now: Millis) -> Job:
    copy = Job.create(node.me, job.sealed, False, now, node.sampling_secret)
    copy.volunteer = Volunteer.create(node.me, node.slots)
    new, old = copy.settlement, job.settlement
    new.since, new.excluded, new.gateways = old.since, old.excluded, old.gateways
    return copy


def on_loaded(node: NodeState, event: ev.FramesLoaded, now: Millis) -> list[Effect]:
    job, copy = node.jobs.get(event.job), node.reloading
    if copy is None or copy.id != event.job:
        return []
    node.reloading, node.reload_at = None, now
    if copy.expired:
        return _recalled(node, copy, event, now)
    if job is None or job.archive is None or job.expired:
        return []
    assert copy.volunteer is not None
    copy.volunteer.answers.restore(event.seeds)
    for frame in event.frames:
        if copy.admit(frame, node.wall_ms(now), bounded=False) is None:
            replay(node, copy, frame, now)
    job.archive.units = max(job.archive.units, len(copy.settlement.units))
    if not votes_fit(node, job):
        return []
    # A volunteer that lacks an own frame could answer a unit twice, which is evidence against it.
    if not event.last or _own_frames(copy, node.me) != _own_frames(job, node.me):
        node.reloading, node.reload_at = None if event.last else copy, Millis(now + PATIENCE_MS)
        return []
    for page in job.snapshots:
        copy.settlement.weigh(page)
    job.settlement, job.custody, job.logs = copy.settlement, copy.custody, copy.logs
    job.archive, job.retired = None, copy.volunteer
    node.openings.active_at[job.id] = now
    node.parts.resting.discard(job.id)
    node.consents(job)
    return resume(node, job, now) + advance(node, job, now)


def _own_frames(job: Job, me: PeerId) -> set[tuple[int, int, int]]:
    """Return (shard, incarnation, number of frames) for all that this node has written."""
    ends = ((shard, *key, end) for shard, log in job.logs.items() for key, end in log.next.items())
    return {(shard, incarnation, end) for shard, author, incarnation, end in ends if author == me}
