"""Pause and resume a task, and change its priority and expiry. No finished row is lost by that.

A manifest is signed, and so cannot change. The open parts are therefore stopped and collected
(``stopping``), and their missing rows are published under the new terms (``republisher``).
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from msgspec.structs import replace

from p2pfleet.core.errors import Advice, ForeignJob, P2pfleetError, option, suggest, usage_error
from p2pfleet.core.model.ids import JobId
from p2pfleet.ports.replies.jobs import with_retries
from p2pfleet.publishing.node.parts.job_groups import JobGroups
from p2pfleet.publishing.node.parts.republisher import Republisher
from p2pfleet.publishing.node.parts.stopping import Stopper
from p2pfleet.publishing.records.request import TERMS
from p2pfleet.publishing.records.task_record import Record

_SAME_COMMAND = "Run its command again: that computes only the missing rows."


@dataclass(frozen=True)
class Steering:
    """Changes the course of own tasks. Methods raise :class:`P2pfleetError`."""

    groups: JobGroups
    stopper: Stopper
    republisher: Republisher

    async def pause(self, task: JobId, collect: bool) -> None:
        """Stop the work on a task until it is resumed. A paused task does not expire."""
        async with self.groups.changing:
            record = await self._running(task)
            await self.groups.records.keep(replace(record, paused=True, redo=()))
            await self.stopper.stop(record.own_jobs, collect)

    async def resume(self, task: JobId, collect: bool) -> None:
        """Publish the missing rows of a task that is paused or expired, or has withdrawn rows."""
        async with self.groups.changing:
            record = self._steerable(task)
            if record.cancelled:
                raise usage_error(f"The job {record.task[:12]} was cancelled.", _SAME_COMMAND)
            await self.groups.refresh(task)
            record = await self.groups.adopt_retries(record)
            halted = self.stopper.halted(set(record.own_jobs).__contains__)
            if not collect:
                await self.stopper.stop(halted, collect=False)
            running = set(self.stopper.open_among(record.own_jobs)) - set(halted)
            stopped = [part.job for part in record.parts if part.id not in running]
            await self._redo(record, replace(record, paused=False, closed=False), stopped)

    async def change(self, task: JobId, terms: Mapping[str, Any]) -> None:
        """Give a task another ``priority`` or ``expires_h``. An expired task then goes on."""
        for name, value in terms.items():
            TERMS[name].check(value)
        async with self.groups.changing:
            record = await self._running(task, "expired")
            changed = replace(record, steered={**record.steered, **terms}, closed=False)
            outdated = [] if record.paused else self.groups.outdated(record, terms)
            if self.groups.view(task)["state"] == "expired":
                outdated = [part.job for part in record.parts]
            await self._redo(record, changed, outdated)

    async def _redo(self, before: Record, record: Record, jobs: list[str]) -> None:
        """Add ``jobs`` to the ``redo``. The first step is taken here, so its error is told."""
        records = self.groups.records
        self.groups.trouble.pop(record.id, None)
        await records.keep(replace(record, redo=tuple(dict.fromkeys((*record.redo, *jobs)))))
        self.republisher.wake()
        try:
            await self.republisher.step(record.id)
        except P2pfleetError:
            if before.paused or not self.stopper.open_among(before.own_jobs):
                as_before = {"paused": before.paused, "redo": before.redo}
                await records.keep(replace(records[record.id], **as_before))
            raise

    async def _running(self, task: JobId, *also: str) -> Record:
        """Return the record of a task that is active or in a state of ``also``.

        Its retries become parts.
        """
        record = self._steerable(task)
        await self.groups.refresh(task)
        state = with_retries(view := self.groups.view(task))["state"]
        goes_on = state in ("active", *also) or (state == "completed" and "awaits_pass" in view)
        if record.cancelled or not goes_on:
            resume = suggest(
                "To publish its missing rows again: {}", f"job resume {record.task[:12]}"
            )
            advice: dict[str, str | Advice] = {
                "completed": "Nothing is left to compute.",
                "expired": resume,
            }
            state = "cancelled" if record.cancelled and state != "completed" else state
            raise P2pfleetError(
                f"The job {record.task[:12]} has already ended ({state}).",
                advice.get(state, _SAME_COMMAND),
            )
        return await self.groups.adopt_retries(record)

    def _steerable(self, task: JobId) -> Record:
        self.groups.check_whole(task)
        record, name = self.groups.records.get(task), task.hex()[:12]
        other_way = suggest(
            "'{}' stops it and keeps its results. '{}' then computes the rest.",
            f"job cancel {name}", f"job retry {name}",
        )  # fmt: skip
        if not self.groups.view(task)["own"]:
            raise ForeignJob(task.hex(), "Only its publisher can steer a job.")
        if record is None or not record.has_keys:
            raise usage_error(
                f"The job {name} is not a task whose rows can be reused, as those of embed or "
                "generate. Only those can be paused, resumed or changed.",
                other_way,
            )
        if self.groups.view(task)["budget"] is not None:
            raise usage_error(
                f"The job {name} has a {option('budget')}, which a further part would exceed.",
                other_way,
            )
        return record
