"""A job's execution budget, deadline and priority (``protocol/jobs.md``, *Effort*)."""

from collections.abc import Mapping

import msgspec

from p2pfleet.core.model.ids import JobId, Millis, PeerId
from p2pfleet.core.model.permission import Permission

COLLECT_MS = 120_000
QUIET_MS = 30_000
"""A publisher that returns after the deadline listens for at least ``COLLECT_MS``, and until
nothing new has come for ``QUIET_MS``.
"""


def part_of(budget: int, shards: int, shard: int) -> int:
    """Return a shard's part of the budget, so that shards can stop without coordination."""
    return (shard + 1) * budget // shards - shard * budget // shards


def until(permission: Permission, deadline_at: Millis | None) -> Permission:
    """Return ``permission`` with ``ends_at`` capped at a job's deadline."""
    if deadline_at is None or (permission.ends_at is not None and permission.ends_at < deadline_at):
        return permission
    return msgspec.structs.replace(permission, ends_at=deadline_at)


def passed(
    deadline_at: Millis, now: Millis, *, since: Millis, quiet_since: Millis, company: bool
) -> bool:
    """Whether a publisher that has been running ``since`` may give up the unanswered units.

    If it was away at the deadline, it first waits for peers (``company``) to deliver their answers.
    """
    if now < deadline_at:
        return False
    if since <= deadline_at:
        return True
    return company and now - since >= COLLECT_MS and now - quiet_since >= QUIET_MS


def outranked(
    jobs: Mapping[JobId, tuple[PeerId, int]], working: Mapping[JobId, bool]
) -> set[JobId]:
    """Return the ``jobs`` (publisher, priority) that wait for their publisher's higher priority.

    Only ``working`` jobs, which have work for all cores, make others wait.
    """
    highest: dict[PeerId, int] = {}
    for job in working:
        publisher, priority = jobs[job]
        highest[publisher] = max(priority, highest.get(publisher, priority))
    return {
        job
        for job, (publisher, priority) in jobs.items()
        if priority < highest.get(publisher, priority)
    }
