"""Merge the summaries of a job's parts and retries."""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from p2pfleet.evidence.summary import DISPUTES_TOLD, POINTS_MAX, Account, Course, JobSummary, Share
from p2pfleet.publishing.records.group import JobGroup, Member


def joint_energy(found: Sequence[Mapping[str, Any] | None]) -> dict[str, Any] | None:
    """Sum the energy of several jobs, whose volunteers are taken to be the same."""
    return merged_fields(found, volunteers=max, earned=max, measured=max)


def merged_fields(found: Sequence[Mapping[str, Any] | None], **rules: Any) -> dict[str, Any] | None:
    """Sum each field of those that are there, unless ``rules`` has another function for it."""
    known = [one for one in found if one is not None]
    if not known:
        return None
    return {name: rules.get(name, sum)(one[name] for one in known) for name in known[0]}


def joint_summary(members: Sequence[Member], summaries: Sequence[JobSummary]) -> JobSummary:
    """Merge the votes and disputes of a group's ``members``."""
    if len(summaries) == 1:
        return summaries[0]
    replicas, votes, against = Counter[int](), Counter[str](), Counter[str]()
    unjudged = Counter[str]()
    for summary in summaries:
        replicas.update(summary.replicas)
        votes.update({share.peer: share.votes for share in summary.shares})
        against.update({share.peer: share.against for share in summary.shares})
        unjudged.update({share.peer: share.unjudged for share in summary.shares})
    peers = sorted(votes, key=lambda peer: (-votes[peer], against[peer], peer))
    disputes = [
        replace(dispute, unit=member.items[dispute.unit])
        for member, summary in zip(members, summaries, strict=True)
        for dispute in summary.disputes
    ]
    return JobSummary(
        replicas=dict(sorted(replicas.items())),
        shares=tuple(Share(peer, votes[peer], against[peer], unjudged[peer]) for peer in peers),
        disputed=sum(summary.disputed for summary in summaries),
        disputes=tuple(disputes[:DISPUTES_TOLD]),
    )


def joint_account(group: JobGroup, accounts: Sequence[Account], prepared: bool) -> Account:
    """Merge the accounts of a group's members."""
    made = joint_summary(group.members, accounts)
    course = joint_course(group, [account.course for account in accounts], prepared)

    def total(field: str) -> dict[str, int]:
        counts = Counter[str]()
        for account in accounts:
            counts.update(getattr(account, field))
        return dict(counts)

    executed, readers, claimed = map(total, ("executed", "readers", "claimed"))
    summary = made.replicas, made.shares, made.disputed, made.disputes
    return Account(*summary, executed, course, readers, claimed)


def joint_course(group: JobGroup, courses: Sequence[Course], prepared: bool) -> Course:
    """Merge the timelines of a group's members."""
    if len(courses) == 1 and prepared:
        return courses[0]
    items = sum(len(part.items) for part in group.parts)
    points = sorted(
        (point, part) for part, course in enumerate(courses) for point in course["progress"]
    )
    latest: dict[int, list[int]] = {}
    progress = []
    for point, part in points:
        latest[part] = point
        sums = (sum(one[at] for one in latest.values()) for at in (1, 2))
        progress.append([point[0], *(min(items, one) for one in sums)])  # a retried item ends twice
    firsts = filter(None, (course["first_certified_ms"] for course in courses))
    lasts = filter(None, (course["last_over_ms"] for course in courses))
    closed = [course["closed_ms"] for course in courses]
    return {
        "published_ms": courses[0]["published_ms"],
        "first_certified_ms": min(firsts, default=None),
        "last_over_ms": max(lasts, default=None),
        "closed_ms": max(filter(None, closed)) if prepared and all(closed) else None,
        "executions": sum(course["executions"] for course in courses),
        "progress": progress[:: -(len(progress) // POINTS_MAX + 1)][::-1],
    }
