"""Job progress display: a bar on a terminal, otherwise a line every few seconds."""

from __future__ import annotations

import os
import sys
import time
from functools import partial
from typing import TYPE_CHECKING

from p2pfleet.cli.output import Output
from p2pfleet.core.model.amounts import duration
from p2pfleet.evidence.row_text import ROW, counted
from p2pfleet.evidence.task_summary import count_text, summary_of
from p2pfleet.ports.replies.jobs import JobView, Summary, cores_here
from p2pfleet.publishing.command.host_room import LIMITS, lacking_text
from p2pfleet.publishing.node.parts.course import PAUSED
from p2pfleet.publishing.node.submit.no_volunteer_timeout import (
    NO_HOST,
    WITHHELD,
    done_units,
    is_held_up,
    is_over,
    is_summary,
    lacks_host,
    upload_summary,
    works_alone,
)

if TYPE_CHECKING:
    from rich.progress import Progress as Bar

LINE_EVERY_S = 5.0


class JobProgress:
    """Shows one job on standard error; silent when nothing changes.

    It counts the rows of a job that has rows, and calls each a ``noun``. Otherwise, or if ``noun``
    is ``None``, it counts units.

    Attributes:
        rate: A rate to show, such as tokens a second.
    """

    def __init__(self, output: Output, noun: str | None = ROW) -> None:
        self._noun = noun
        self.rate = ""
        self._output = output
        self._bar: Bar | None = None
        self._line_at = 0.0
        self._line = ""

    def __enter__(self) -> JobProgress:
        if sys.stderr.isatty() and os.environ.get("TERM") != "dumb":
            from rich.console import Console
            from rich.progress import BarColumn, Progress, TextColumn
            from rich.table import Column

            self._bar = Progress(
                TextColumn("{task.fields[count]}"),
                BarColumn(20),
                TextColumn("{task.description}", markup=False, table_column=Column()),
                console=Console(stderr=True),
                transient=True,
            )
            self._bar.start()
            self._output.above_bar = partial(self._bar.console.out, highlight=False)
        return self

    def __exit__(self, *_: object) -> None:
        if self._bar is not None:
            self._output.above_bar = None
            self._bar.stop()

    def update(self, job: JobView) -> None:
        """Show the state in ``job``."""
        now, summary = time.monotonic(), summary_of(job if self._noun else {**job, "rows": None})
        done, total = summary["done"] or 0, summary["total"]
        if summary["noun"] == ROW:
            if is_over(job):  # the summary follows, with the same count
                if self.rate:
                    self._output.note(f"speed: {self.rate}")
                return
            count, last = count_text(summary, self._noun or ROW), False
            text = self._row_facts(job, summary)
            line = f"{count}, {text}"
        else:
            count, text = f"{done}/{total} units", self._unit_facts(job, summary)
            line = f"{summary['final']} of {total} units done, {text}"
            text, last = f"{summary['final']} done, {text}", done_units(job) == total
        if self._bar is not None:
            if not self._bar.task_ids:
                self._bar.add_task("", total=total, count=count)
            task = self._bar.task_ids[0]
            self._bar.update(task, completed=done, total=total, count=count, description=text)
        elif line != self._line and (now >= self._line_at or last):
            self._output.note(line)
            self._line = line
            self._line_at = now + LINE_EVERY_S

    def _row_facts(self, job: JobView, summary: Summary) -> str:
        if is_held_up(job):
            return "paused" if job["reason"] == PAUSED else job["reason"]
        left, volunteers = summary["left_s"], summary["volunteers"]
        is_checking = summary["activity"] == "checking"
        explained = upload_summary(job) or _here(job) or job.get("disk_trouble")
        nobody = "" if explained or job.get("republishing") else "waiting for volunteers"
        present = counted(volunteers, "volunteer") if volunteers else nobody
        if job.get("preparing") and all(part["state"] != "active" for part in job["parts"]):
            present = "reading the input"
        return _joined(
            job,
            _here(job),
            _blocked(job) or present,
            self.rate if _here(job) or not _blocked(job) else "",
            "some have failed" if job["failed"] and not job.get("withdrawn") else "",
            f"about {duration(max(1, left))} left" if left else "",
            "checking the results" if is_checking else _ahead(job),
        )

    def _unit_facts(self, job: JobView, summary: Summary) -> str:
        blocked, here, left = _blocked(job), _here(job), summary["left_s"]
        claims, volunteers = job["running"], summary["volunteers"]
        if is_over(job) and not volunteers:
            here = "no volunteer took part"
        audits = ", plus checks" if job["certified"] else ""
        return _joined(
            job,
            f"{job['certified']} awaiting checks" if job["certified"] else "",
            f"{job['contested']} disputed" if job["contested"] else "",
            f"{job['failed']} failed" if job["failed"] else "",
            f"{counted(claims, 'execution')} claimed" if claims else "",
            here,
            blocked or (counted(volunteers, "volunteer") if volunteers or not here else ""),
            self.rate if here or not blocked else "",
            f"about {duration(left)} left{audits}" if left else "",
            "checking" if summary["activity"] == "checking" and job["auditing"] else "",
        )


def _blocked(job: JobView) -> str:
    """Say why too few volunteers can take the job. Those that are about to join do not count."""
    found = job["waiting"]
    if works_alone(job):
        return NO_HOST if lacks_host(job) else ""
    if not found or found["able"] >= found["needed"]:
        return ""
    return f"{'too few volunteers' if _here(job) else 'waiting'} ({found['summary']})"


def _ahead(job: JobView) -> str:
    """In a project with a host, say for how long the work lasts if this machine sleeps."""
    found, custody = job.get("outlook"), job.get("custody")
    if not (found and custody and custody.get("hosts")) or job["reason"] == WITHHELD:
        return ""
    if later := job.get("postponed"):
        text = (
            f"this machine must be awake to publish {counted(later, 'long row')} after the others"
        )
    elif job.get("prepared", True):  # the time left is shown already
        text = "all rows are published"
    elif found["work_s"] is not None:
        text = f"volunteers have work for about {duration(max(1, found['work_s']))}"
    else:  # a continued task has more than it has read again
        text = f"at least {job['rows']['total'] if job['rows'] else 0:,} rows are published"
    if not custody.get("hosted"):
        text += ", but the host does not have all inputs yet"
    limit = LIMITS.get(found["limit"], "") if job.get("preparing") else ""
    limit = lacking_text(job) or limit
    return text + (limit and f" ({limit})")


def _here(job: JobView) -> str:
    cores = cores_here(job)
    return f"{counted(cores, 'core')} here" if cores else ""


def _joined(job: JobView, *facts: str) -> str:
    """Join the facts that are not empty, and add the model's upload and why the job is stalled."""
    reason = "" if is_over(job) or is_summary(job) else job["reason"]
    return ": ".join(filter(None, (", ".join(filter(None, (*facts, upload_summary(job)))), reason)))
