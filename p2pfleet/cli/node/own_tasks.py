"""The part of ``status`` about the data folder's own unfinished tasks, with or without a node."""

import time
from typing import Any, NamedTuple

from p2pfleet.cli import stakes
from p2pfleet.cli.hints import command
from p2pfleet.evidence.task_summary import count_text, summary_of
from p2pfleet.local.own_jobs import local_jobs, own_jobs
from p2pfleet.node.data_dir import DataDir
from p2pfleet.ports.replies.jobs import INTERRUPTED, NO_NODE, JobView, fold_retries

SHOWN = 10
_FIELDS = (
    "id", "name", "input", "output", "expires_ms", "notice_ms", "kept_ms", "steerable",
    "uncollected", "local",
)  # fmt: skip


class OwnTasks(NamedTuple):
    """The ``fields`` for the JSON document, and the ``lines``. Both are empty without a task."""

    fields: dict[str, Any]
    lines: list[str]


def own_tasks(place: DataDir) -> OwnTasks:
    """Describe the unfinished ones, the first to expire first."""
    now_ms = time.time_ns() // 10**6
    jobs = sorted(
        filter(_is_unfinished, fold_retries(own_jobs(place.folder) + local_jobs(place))),
        key=lambda job: (job.get("expires_ms", 2**63), job["id"]),
    )
    listed, blocks = [], []
    for job in jobs:
        summary, notice = summary_of(job), "; ".join(stakes.notice_lines(job, place, now_ms))
        fields = {name: value for name, value in job.items() if name in _FIELDS}
        listed.append({**fields, "state": summary["state"], "summary": summary, "notice": notice})
        head = f"{'task':<10}{job['id'][:12]} {job['name']}: {summary['state']}"
        details = stakes.stake_lines(job, stakes.uncollected_text(job), place, now_ms)
        blocks.append([head, *(f"{'':<10}{line}" for line in (count_text(summary), *details))])
    lines = [line for block in blocks[:SHOWN] for line in block]
    ask = command(place, "job", "list", "--own")
    if len(blocks) > SHOWN:
        lines.append(f"{'tasks':<10}and {len(blocks) - SHOWN} more: {ask}")
    if any(job["uncollected"]["out_of_reach"] == NO_NODE for job in jobs if "uncollected" in job):
        lines.append(f"{'to do':<10}to ask the host and the volunteers for their results: {ask}")
    return OwnTasks({"unfinished": listed} if listed else {}, lines)


def _is_unfinished(job: JobView) -> bool:
    """Whether other nodes may hold results of a job, or a task has rows still to compute."""
    if job["state"] == "completed":
        return False
    is_waiting_task = (job.get("steerable") or "prepared" in job) and not job.get("fetched")
    can_go_on = is_waiting_task and job["state"] in ("expired", INTERRUPTED)
    return bool(job["state"] == "active" or "uncollected" in job or can_go_on)
