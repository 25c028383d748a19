"""A job's execution budget, deadline and priority (``protocol/jobs.md``, *Effort*)."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from p2pfleet.core.model.ids import JobId, Millis, PeerId
from p2pfleet.core.model.permission import Permission

COLLECT_MS = 120_000
QUIET_MS = 30_000
"""Who comes back after the deadline gives others this long to tell what they know, and goes on
listening until nothing new came for that long."""


def part_of(budget: int, shards: int, shard: int) -> int:
    """How many of a budget's executions fall to one shard; the parts of all add up to it.

    So whoever serves a shard knows when to stop without hearing of the others.
    """
    return (shard + 1) * budget // shards - shard * budget // shards


def until(permission: Permission, deadline_at: Millis | None) -> Permission:
    """The same permission for a job whose answers are of no use after ``deadline_at``."""
    if deadline_at is None or (permission.ends_at is not None and permission.ends_at < deadline_at):
        return permission
    return msgspec.structs.replace(permission, ends_at=deadline_at)


def passed(
    deadline_at: Millis, now: Millis, *, since: Millis, quiet_since: Millis, company: bool
) -> bool:
    """Whether a publisher that is here ``since`` then may give up what has no answer.

    If it was away at the deadline, others may have answers that it does not know: it waits until
    it has ``company`` and has heard nothing new from them for a while.
    """
    if now < deadline_at:
        return False
    if since <= deadline_at:
        return True
    return company and now - since >= COLLECT_MS and now - quiet_since >= QUIET_MS


def outranked(
    jobs: Mapping[JobId, tuple[PeerId, int]], working: Mapping[JobId, bool]
) -> set[JobId]:
    """Which of ``jobs`` (publisher and priority of each) wait, because another one of the same
    publisher with a higher priority is ``working``, that is, has work for all cores here."""
    highest: dict[PeerId, int] = {}
    for job in working:
        publisher, priority = jobs[job]
        highest[publisher] = max(priority, highest.get(publisher, priority))
    return {
        job
        for job, (publisher, priority) in jobs.items()
        if priority < highest.get(publisher, priority)
    }
