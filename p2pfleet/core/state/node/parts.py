"""Keep a node to a few parts of a task, however many are published (``protocol/hosts.md``)."""

from collections.abc import Callable, Iterable, Mapping

import msgspec

from p2pfleet.core.model.ids import JobId, Millis, PeerId
from p2pfleet.core.rules.terms import OPEN_PARTS, PART_LABEL
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.wire.messages import HostHealth

LOOK_MS = 1_000
IDLE_MS = 20_000
"""A part without work for so long lets a volunteer open a further one."""
WANTED_MS = 120_000
LOADED_PARTS, LOADED_UNITS = 3, 32_768
EARLIER_PARTS = "earlier parts of the task go first"
FINISHED = "all units are computed, and wait for the publisher"


class HostReport(msgspec.Struct):
    """A host's last ``HostState``, and when the host was last ``seen_at``."""

    room_bytes: int
    volunteers: int
    open: dict[JobId, int]
    seen_at: Millis
    health: HostHealth | None = None


def by_task(jobs: Iterable[Job]) -> list[list[Job]]:
    """Group the jobs that are parts by their task, each task's in order."""
    tasks, latest = list[list[Job]](), dict[tuple[PeerId, int, str], list[Job]]()
    for job in sorted(jobs, key=lambda one: (one.manifest.issued_ms, one.id)):
        name, label, number = job.manifest.name.rpartition(PART_LABEL)
        if label:
            task = job.manifest.publisher, job.manifest.effort.priority, name
            if number == "1)" or task not in latest:  # another task of this name may begin
                tasks.append([])
                latest[task] = tasks[-1]
            latest[task].append(job)
    return tasks


def later_parts(jobs: Iterable[Job], has_work: Callable[[Job], int]) -> set[JobId]:
    """Return the parts that follow ``OPEN_PARTS`` with work. One may count for several."""
    found = set()
    for parts in by_task(jobs):
        earlier = 0
        for job in parts:
            if earlier >= OPEN_PARTS:
                found.add(job.id)
            earlier += has_work(job)
    return found


def is_wanted(job: Job, now: Millis) -> bool:
    """Whether the publisher has lately asked for further replicas."""
    return job.wanted_at is not None and now - job.wanted_at < WANTED_MS


class PartQueue(msgspec.Struct):
    """The parts that wait, as of the last :meth:`look`.

    Attributes:
        finished: Those whose units are all decided, by the hosts' ``reports``.
        unopened: Those that a volunteer does not open yet.
        deferred: Own ones whose votes stay at a host for now.
        resting: Those with nothing to do. They get a tick only every 10 s, or until a frame comes.
        told: On a host, the jobs that it last announced as finished.
        busy_at: When a volunteer last found units to claim in each.
        looked: The time of the next look, and the number of jobs at the last.
    """

    reports: dict[PeerId, HostReport] = {}
    finished: set[JobId] = set()
    unopened: set[JobId] = set()
    deferred: set[JobId] = set()
    resting: set[JobId] = set()
    told: set[JobId] = set()
    busy_at: dict[JobId, Millis] = {}
    looked: tuple[int, int] = (0, 0)

    def open_units(self, job: JobId) -> list[int]:
        """Return a job's undecided units at each host that has it."""
        return [one.open[job] for one in self.reports.values() if job in one.open]

    def look(
        self,
        jobs: Mapping[JobId, Job],
        active_at: Mapping[JobId, Millis],
        now: Millis,
    ) -> None:
        """Choose the parts that wait, unless that was just done."""
        if now < self.looked[0] and len(jobs) == self.looked[1]:
            return
        self.looked = now + LOOK_MS, len(jobs)
        parts = [one for one in jobs.values() if PART_LABEL in one.manifest.name]
        parts = [one for one in parts if not one.hosting]
        self.finished = {
            job.id for job in parts if 0 in self.open_units(job.id) and not is_wanted(job, now)
        }

        self.busy_at = {job: at for job, at in self.busy_at.items() if job in jobs}

        def has_work(job: Job) -> bool:
            volunteer = job.volunteer
            if volunteer is None or job.id in self.finished or job.dormant:
                return False
            if not (volunteer.open and volunteer.idle and job.id in self.busy_at):
                self.busy_at[job.id] = now
            since = self.busy_at if volunteer.slots else active_at  # a gateway's tabs claim for it
            return job.skipped != "" or now - since.get(job.id, now) < IDLE_MS

        self.unopened, self.deferred = later_parts(parts, has_work), set()
        # Without a host, volunteers must copy the inputs of all parts before a publisher leaves.
        self.unopened -= {job.id for job in parts if job.custody.repair.pacing.is_leaving(now)}
        kept = {job for one in self.reports.values() for job in one.open}
        for task in by_task(job for job in parts if job.own):
            units = 0
            for earlier, job in enumerate(task):
                if earlier >= LOADED_PARTS and units >= LOADED_UNITS and job.id in kept:
                    self.deferred.add(job.id)
                units += job.manifest.units
        self.resting = {one for one in self.resting if one in jobs and self.rests(jobs[one])}

    def rests(self, job: Job) -> bool:
        """Whether a job is a part that waits for earlier ones, or only for its publisher."""
        if job.own:
            return job.deferred and job.id in self.deferred and not job.halted
        if job.hosting:
            untouched = not (job.settlement.units or job.archive or job.visitors)
            is_part = PART_LABEL in job.manifest.name
            return is_part and job.joined and (untouched or job.id in self.told)
        return not job.joined and bool(self.reason(job.id))

    def awake(self, jobs: Mapping[JobId, Job]) -> list[Job]:
        """Return the jobs that do not rest."""
        resting = self.resting
        return [job for one, job in jobs.items() if one not in resting]

    def reason(self, job: JobId) -> str:
        """Return why a volunteer does not open a job; empty if it may."""
        return FINISHED if job in self.finished else EARLIER_PARTS if job in self.unopened else ""
