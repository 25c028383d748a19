"""The part of ``status`` about the data folder's own unfinished tasks, with or without a node."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from typing import Any, NamedTuple

from p2pfleet.cli import stakes
from p2pfleet.cli.hints import command
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.node.data_dir import DataDir
from p2pfleet.ports.control import BlockingLink
from p2pfleet.ports.replies.jobs import JOBS, JobView, UnfinishedView, fold_retries

SHOWN = 10
_LIVE = ("expires_ms", "notice_ms", "kept_ms", "steerable", "uncollected")


class OwnTasks(NamedTuple):
    """The ``fields`` for the JSON document, and the ``lines``. Both are empty without a task."""

    fields: dict[str, Any]
    lines: list[str]


def own_tasks(place: DataDir, node: BlockingLink | None) -> OwnTasks:
    """Describe the stored tasks. Only a running ``node`` knows what other nodes hold of them."""
    if not os.path.isdir(place.folder / "submitted"):  # spare a volunteer the imports
        return OwnTasks({}, [])
    from p2pfleet.client.stored_tasks import unfinished_tasks

    now_ms = time.time_ns() // 10**6
    stored = unfinished_tasks(place.folder, now_ms)
    live = _live_views(node) if node and stored else {}
    listed, blocks, is_unasked = [], [], False
    for before in stored:
        task, held = before, ""
        if job := live.get(task["id"]):
            task, held = _updated(task, job, stakes.state_word(job)), stakes.uncollected_text(job)
        elif "kept_ms" in task or ("expires_ms" in task and task["state"] != "expired"):
            held, is_unasked = "unknown, because no other node was asked", True
        if task["state"] == "completed":
            continue
        listed.append({**task, "notice": "; ".join(stakes.notice_lines(task, place, now_ms))})
        details = stakes.stake_lines(task, held, place, now_ms)
        head = f"{'task':<10}{task['id'][:12]} {task['name']}: {task['state']}"
        blocks.append([head, *(f"{'':<10}{line}" for line in details)])
    lines = [line for block in blocks[:SHOWN] for line in block]
    ask = command(place, "job", "list", "--own")
    if len(blocks) > SHOWN:
        lines.append(f"{'tasks':<10}and {len(blocks) - SHOWN} more: {ask}")
    if is_unasked:
        lines.append(f"{'to do':<10}to ask the host and the volunteers for their results: {ask}")
    return OwnTasks({"unfinished": listed} if listed else {}, lines)


def _live_views(node: BlockingLink) -> dict[str, JobView]:
    with suppress(P2pfleetError):  # a node of another release does not serve this
        return {job["id"]: job for job in fold_retries(JOBS.call_sync(node))}
    return {}


def _updated(task: UnfinishedView, job: JobView, state: str) -> UnfinishedView:
    found: Any = {name: value for name, value in task.items() if name not in _LIVE}
    found |= {name: value for name, value in job.items() if name in _LIVE}
    updated: UnfinishedView = found | {"state": state}
    return updated
