"""Choose the job that leaves a full table of jobs for a new one (``protocol/jobs.md``).

Keys are free and connections are not. Places are therefore shared first between the peers that
delivered the jobs, and then between each peer's publishers.
"""

from collections import Counter

from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.node.job_registry import worked_for
from p2pfleet.core.state.node.last_copies import has_last_copy
from p2pfleet.core.state.node.state import NodeState

TURN_MS = 60_000
"""A job without work for so long gives its place to any new one."""
RESERVE = 8
"""One place in so many stays within reach of new jobs, even if the node works for all others."""


def victim(node: NodeState, publisher: PeerId, source: PeerId, now: Millis) -> Job | None:
    """Return the job to drop for a job of ``publisher`` that ``source`` delivered, if any."""
    names = node.consent.names
    others = [job for job in node.jobs.values() if not _must_stay(node, job)]
    jobs = [job for job in others if not names(job.manifest.publisher)]
    entitled = names(publisher) and bool(jobs)
    if names(publisher) and not jobs:
        jobs = others
    waiting: list[Job] = []
    worked: list[Job] = []
    for job in jobs:
        (worked if worked_for(job) else waiting).append(job)
    pools = [waiting]
    if RESERVE * len(waiting) < len(jobs):
        newer = worked[len(worked) // 2 :]
        pools.append(waiting + ([job for job in newer if _had_turn(node, job, now)] or newer))
    for pool in filter(None, pools):
        larger = _larger_share(node, pool, publisher, _sender(node, publisher, source), entitled)
        if larger:
            sizes = Counter(job.manifest.publisher for job in larger)
            return min(
                reversed(larger),
                key=lambda job: (_progress(node, job, now), -sizes[job.manifest.publisher]),
            )
        for job in pool:
            if _had_turn(node, job, now):
                return job
    return None


def _must_stay(node: NodeState, job: Job) -> bool:
    """Whether a job never gives way. A stranger's results do, or four keys could fill the table."""
    publisher, consent = job.manifest.publisher, node.consent
    known = consent.names(publisher) or (consent.description and consent.lists(publisher))
    return job.own or job.hosting or bool(known and has_last_copy(node, job))


def _sender(node: NodeState, publisher: PeerId, source: PeerId | None) -> PeerId | None:
    """Return whose share a job counts against. All peers that have left have one share."""
    here = node.membership.here
    return publisher if here(publisher) else source if source and here(source) else None


def _larger_share(
    node: NodeState, pool: list[Job], publisher: PeerId, sender: PeerId | None, entitled: bool
) -> list[Job]:
    """Return the jobs of the largest share, if the new job's share would still be smaller."""
    by_sender: dict[PeerId | None, list[Job]] = {}
    for job in pool:
        key = _sender(node, job.manifest.publisher, node.registry.sources.get(job.id))
        by_sender.setdefault(key, []).append(job)
    most, same = max(by_sender.values(), key=len), by_sender.get(sender, [])
    if entitled or len(most) > len(same) + 1:
        return most
    sizes = Counter(job.manifest.publisher for job in same)
    return [job for job in same if sizes[job.manifest.publisher] > sizes[publisher] + 1]


def _had_turn(node: NodeState, job: Job, now: Millis) -> bool:
    """Whether the node has tried a job or will not run it, and has long had no work in it."""
    volunteer = job.volunteer
    if now - node.openings.active_at.get(job.id, job.first_seen) < TURN_MS:
        return False
    if volunteer is None:
        return True
    untried = job.waits_to_open and not volunteer.open_failures
    return not (untried or volunteer.opening or volunteer.held)


def _progress(node: NodeState, job: Job, now: Millis) -> tuple[bool, bool, bool]:
    """Rank a job by what dropping it would lose."""
    begun = job.volunteer is not None and (job.volunteer.open or job.volunteer.opening)
    return worked_for(job), not _had_turn(node, job, now), begun
