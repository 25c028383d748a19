"""Stop the unfinished tasks that a new one replaces, and collect their rows for it."""

from dataclasses import dataclass
from typing import Final

from p2pfleet.core.model.ids import JobId
from p2pfleet.core.model.notes import AT_STAKE, STOPPED_JOB, Note
from p2pfleet.evidence.row_text import at_stake_text, counted
from p2pfleet.ports.replies.jobs import unsettled_rows, with_retries
from p2pfleet.publishing.node.parts.job_groups import JobGroups
from p2pfleet.publishing.node.parts.stopping import Stopper
from p2pfleet.publishing.records.task_record import Origin, Record

_KEPT_OPEN: Final = "They are not deleted, and are collected as soon as that is possible"


def replaces(origin: Origin, record: Record) -> bool:
    """Whether a new task takes the place of an abandoned one. A trial of fewer rows does not."""
    before = record.origin
    is_trial = origin.limit is not None and (before.limit is None or before.limit > origin.limit)
    return origin.output == before.output != "" and not (is_trial or record.is_held())


@dataclass(frozen=True)
class Replacer:
    """Works in two steps, so that no lock is held while rows are collected."""

    groups: JobGroups
    stopper: Stopper

    async def stop(self, origin: Origin, collect: bool) -> dict[JobId, int]:
        """Cancel the tasks that ``origin`` replaces. Hold ``groups.changing``.

        Returns:
            Each such task, and the most rows that were given up by not collecting them.
        """
        stopped = {}
        for task, record in list(self.groups.records.items()):
            if not replaces(origin, record):
                continue
            running = self.stopper.open_among(self.groups.own_members(task))
            is_over = record.cancelled or (record.prepared and not (record.paused or record.redo))
            if is_over and (not running or (collect and record.cancelled)):
                continue
            await self.groups.refresh(task)
            stopped[task] = 0 if collect else unsettled_rows(self.groups.view(task))
            await self.stopper.cancel(task, collect)
        return stopped

    async def collect(self, stopped: dict[JobId, int], model: str = "") -> list[Note]:
        """Wait for the rows of the ``stopped`` tasks, and of other halted ones of ``model``."""
        records = self.groups.records
        tasks = {*stopped, *(task for task in records if records[task].origin.model == model != "")}
        await self.stopper.collected(job for one in tasks for job in self.groups.own_members(one))
        notes = []
        for task in filter(records.__contains__, stopped):
            await self.groups.refresh(task)
            view, name = with_retries(self.groups.view(task)), task.hex()
            kept = counted(view["rows"]["settled"] if view["rows"] else 0, "finished row")
            text = f"stopped the unfinished job {name[:12]}, which had the same output"
            notes.append(Note(f"{text}; it keeps {kept} for reuse", STOPPED_JOB, job=name))
            if rows := stopped[task]:
                text = f"{at_stake_text(rows)}: the job {name[:12]} was not collected"
                notes.append(Note(text, AT_STAKE, job=name, rows=rows))
            elif (left := view.get("uncollected")) and left["obstacle"]:
                text = f"{at_stake_text(left['at_stake'])} in the job {name[:12]}, because"
                text += f" {left['obstacle']}. {_KEPT_OPEN}"
                notes.append(Note(text, AT_STAKE, job=name, rows=left["at_stake"]))
        return notes
