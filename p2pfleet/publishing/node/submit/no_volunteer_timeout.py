"""Say what a job waits for, and time out when nobody computes it."""

import time

from p2pfleet.core.errors import ExitCode, P2pfleetError, find_commands
from p2pfleet.ports.replies.jobs import TABS, JobView, cores_here
from p2pfleet.system.clocks import SleepWatch

VOLUNTEER_TIMEOUT_S = 30.0
WITHHELD = "this machine computes the job alone, since its audits would repeat every result"
NO_HOST = "the project's host is not connected"


def is_over(job: JobView) -> bool:
    """Whether the job will not change any more."""
    return job["state"] != "active"


def is_held_up(job: JobView) -> bool:
    """Whether nobody is meant to work on an active job, because its owner has stopped it."""
    return bool(job.get("paused") or job.get("collecting"))


def done_units(job: JobView) -> int:
    """Units that need no more work: settled or failed."""
    return job["settled"] + job["failed"]


def upload_summary(job: JobView) -> str:
    """Say how much of the model has been sent, or that a host lacks the job; else nothing."""
    return upload["summary"] if (upload := job.get("upload")) else ""


def works_alone(job: JobView) -> bool:
    """Whether the publisher computes the job while no volunteer is connected."""
    return bool(cores_here(job) and job["waiting"] and not job["waiting"]["connected"])


def lacks_host(job: JobView) -> bool:
    """Whether the project has hosts, and the publisher of this open job reaches none."""
    custody = job.get("custody")
    return bool(custody and custody.get("hosts") and not custody.get("hosts_connected"))


def cores_text(cores: int) -> str:
    """Write a number of cores, in the singular or the plural."""
    return "1 core" if cores == 1 else f"{cores} cores"


def alone_text(job: JobView, link: str | None) -> str:
    """Say that the publisher :func:`works_alone`, and give the project's link if it can work."""
    more = f"; volunteers can join at {link}" if link else ""
    if lacks_host(job):
        more = f"; {NO_HOST}, and this machine keeps trying to reach it"
    cores = cores_text(cores_here(job))
    return f"no volunteer is connected, so this machine computes the job on {cores}{more}"


def says_alone(job: JobView) -> bool:
    """Whether the job's reason is the :func:`alone_text`."""
    return job.get("alone", False) and works_alone(job)


def lone_text(job: JobView) -> str:
    """Say what the only volunteer of a task gains, if it has only one and that needs a second."""
    return job["waiting"].get("lone", "") if job["waiting"] else ""


def is_summary(job: JobView) -> bool:
    """Whether the job's reason only describes its volunteers or its upload."""
    if says_alone(job):
        return True
    return job["reason"] in (job["waiting"] and job["waiting"]["summary"], upload_summary(job))


def _is_skipped(job: JobView) -> bool:
    """Whether a volunteer has given the job up, and no other that is connected may yet take it."""
    waiting = job["waiting"]
    causes = {one["cause"] for one in waiting["causes"]} if waiting and not waiting["able"] else ()
    return "skips" in causes and "unavailable" not in causes


def _waits_for_tabs(job: JobView) -> bool:
    waiting = job["waiting"]
    return any(one["cause"] == TABS for one in waiting["causes"]) if waiting else False


class NoVolunteerTimeout:
    """Fail a job that no volunteer joins within ``timeout_s``; ``None`` waits forever.

    The time starts again whenever more of the model has been sent, after a sleep, while the
    disk stalls the job, and while tabs that it suits wait for their gateway to fetch it. A job
    that its publisher computes too has no limit.
    """

    def __init__(self, timeout_s: float | None) -> None:
        self._timeout_s = timeout_s
        self._deadline = None if timeout_s is None else time.monotonic() + timeout_s
        self._sent_bytes, self._sleep = 0, SleepWatch()
        self._joined, self._votes = False, 0

    def restart(self) -> None:
        """Start the time again, unless it has ended for good."""
        if self._deadline is not None:
            self._deadline = time.monotonic() + (self._timeout_s or 0)

    def _has_volunteers(self, job: JobView) -> bool:
        """A volunteer that reaches only the host shows by its claims and votes."""
        has_voted, self._votes = job["votes"] > self._votes, job["votes"]
        return has_voted or bool(job["running"]) or (self._joined and not _is_skipped(job))

    def check(self, job: JobView, advice: str) -> None:
        """Check the view of an active job.

        Once a volunteer has joined, the time runs only while those connected skip the job.

        Args:
            job: The job's view.
            advice: What becomes of the job, and how to wait longer.

        Raises:
            P2pfleetError: The time is up (NO_PEERS). It counts the connected volunteers by cause.
        """
        self._joined |= bool(job["volunteers"])
        if done_units(job) or job["certified"]:
            self._deadline = None
        if self._deadline is None or cores_here(job):
            return
        if is_held_up(job) or self._has_volunteers(job):
            self.restart()
            return
        sent = upload["sent_bytes"] if (upload := job.get("upload")) else 0
        tabs = _waits_for_tabs(job)
        if self._sleep.slept() or sent != self._sent_bytes or job.get("disk_trouble") or tabs:
            self._sent_bytes = sent
            self.restart()
        if time.monotonic() < self._deadline:
            return
        from p2pfleet.runtime.waiting import NOBODY_ADVICE  # imports the core, which is slow

        within, waiting = f"in {self._timeout_s or 0:.0f} s", job["waiting"]
        if sent:
            within += f" since the model's upload stopped, after {sent / 1e6:,.1f} MB"
        problem, remedy = f"no volunteer answered {within}.", NOBODY_ADVICE
        if waiting and waiting["connected"]:
            problem = f"no volunteer took the job {within}; {waiting['summary']}."
            remedy = waiting["advice"]
        elif waiting:
            remedy = waiting["advice"] or remedy
        reason = job["reason"]
        if reason and not is_summary(job):
            problem += f" The job waits: {reason}."
        suggestion = (
            find_commands(
                remedy, "reputation", "identity show", "doctor", "project (?:show|bans|unban)"
            )
            + f" {advice}"
        )
        raise P2pfleetError(problem, suggestion, ExitCode.NO_PEERS)
