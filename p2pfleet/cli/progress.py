"""Job progress display: a bar on a terminal, otherwise a line every few seconds."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Mapping
from types import TracebackType
from typing import TYPE_CHECKING, Any

from p2pfleet.cli.output import Output, duration
from p2pfleet.jobs.results.throughput import Throughput
from p2pfleet.jobs.submit.no_volunteer_timeout import done_units, is_over

if TYPE_CHECKING:
    from rich.progress import Progress as Bar

LINE_EVERY_S = 5.0


class JobProgress:
    """Shows one job on standard error; silent when nothing changes.

    Attributes:
        rate: A rate to show, such as tokens a second.
    """

    def __init__(self, output: Output) -> None:
        self.rate = ""
        self._output = output
        self._pace = Throughput()
        self._bar: Bar | None = None
        self._line_at = 0.0
        self._line = ""

    def __enter__(self) -> JobProgress:
        if sys.stderr.isatty() and os.environ.get("TERM") != "dumb":
            from rich.console import Console
            from rich.progress import BarColumn, Progress, TextColumn
            from rich.table import Column

            self._bar = Progress(
                TextColumn("{task.completed:.0f}/{task.total:.0f} units"),
                BarColumn(20),
                TextColumn("{task.description}", markup=False, table_column=Column()),
                console=Console(stderr=True),
                transient=True,
            )
            self._bar.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if self._bar is not None:
            self._bar.stop()

    def update(self, job: Mapping[str, Any]) -> None:
        """Show the state in the job dictionary ``job``."""
        now = time.monotonic()
        units, final = int(job["units"]), done_units(job)
        done = min(units, final + int(job["certified"]))  # results are settled in a few large lots
        left = self._pace.update(done, units, now)
        waiting = job.get("waiting")
        # Volunteers that are about to join are not worth a mention.
        blocked = waiting["summary"] if waiting and waiting["able"] < waiting["needed"] else ""
        reason = job.get("reason", "") if not is_over(job) else ""
        if waiting and reason == waiting["summary"]:
            reason = ""
        audits = ", plus checks" if job["certified"] else ""
        facts = [
            f"{int(job['certified'])} awaiting checks" if job["certified"] else "",
            f"{int(job['contested'])} disputed" if job["contested"] else "",
            f"{int(job['failed'])} failed" if job["failed"] else "",
            f"{int(job['running'])} executions running" if job["running"] or not blocked else "",
            f"waiting ({blocked})" if blocked else f"{int(job['volunteers'])} volunteers",
            self.rate,
            f"about {duration(left)} left{audits}" if left is not None and done < units else "",
            "checking" if done == units and job.get("auditing") else "",
        ]
        text = ", ".join(fact for fact in facts if fact) + (reason and f": {reason}")
        if self._bar is not None:
            if not self._bar.task_ids:
                self._bar.add_task("", total=units)
            text = f"{int(job['settled'])} done, {text}"
            self._bar.update(self._bar.task_ids[0], completed=done, description=text)
            return
        line = f"{int(job['settled'])} of {units} units done, {text}"
        if line != self._line and (now >= self._line_at or final == units):
            self._output.note(line)
            self._line = line
            self._line_at = now + LINE_EVERY_S
