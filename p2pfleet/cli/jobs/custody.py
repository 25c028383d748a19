"""Wait until a host or enough volunteers store a job's data that its publisher can go offline."""

import time

from p2pfleet.cli.jobs.waiting import warn_of_hosts
from p2pfleet.cli.output import CommandFailed, Output
from p2pfleet.core.errors import ExitCode, P2pfleetError
from p2pfleet.core.model.amounts import duration
from p2pfleet.ports.replies.jobs import CustodyView, DelegateView, JobView
from p2pfleet.publishing.command.host_room import check_results_fit, is_room_unknown, lacking_text
from p2pfleet.publishing.node.results.throughput import Throughput
from p2pfleet.publishing.node.submit.no_volunteer_timeout import NO_HOST, is_over, upload_summary
from p2pfleet.system.clocks import SleepWatch

CUSTODY_TIMEOUT_S = 60.0
LINE_EVERY_S = 5.0
REFUSALS = {
    "stranger": "its owner must first allow this publisher (there: p2pfleet work allow PEER)",
    "full": "it already holds the keys of too many jobs",
    "unable": "it does not volunteer for this job",
}
"""Why a key delegate refuses the keys."""


def _kept_text(custody: CustodyView) -> str:
    by = f"{custody['copies']} volunteers"
    if custody.get("hosts"):
        by = "the project's host" if custody.get("hosted") else f"the project's host or {by}"
    return f"{custody['kept']} of {custody['blobs']} files kept by {by}"


def custody_text(custody: CustodyView) -> str:
    """Describe in one line who stores the job's data."""
    if not custody["blobs"]:
        return "the list of its files has not been fetched yet"
    text = (
        f"{_kept_text(custody)} ({custody['keepers']} peers keep at least one, "
        f"{custody['mine']} files are kept here)"
    )
    return text if custody["recorded"] else f"{text}; its publisher has not recorded it yet"


class CustodyWait:
    """Tracks replication, and fails after ``timeout_s`` without progress (``None``: never).

    ``advice`` says how to keep a publisher running.
    """

    def __init__(self, output: Output, timeout_s: float | None, advice: str) -> None:
        self._output = output
        self._timeout_s = timeout_s
        self._advice = advice
        self._warned: set[str] = set()
        self._pace = Throughput()
        self._best = self._blobs = -1
        self._sent_bytes = 0
        self._better_at = time.monotonic()
        self._line_at = 0.0
        self._line = ""
        self._sleep = SleepWatch()

    def done(self, job: JobView) -> bool:
        """Show progress and return whether the publisher can leave. Raises UNKEPT on a timeout."""
        if is_over(job):
            return True
        warn_of_hosts(self._output, job, self._warned)
        custody, delegate = job["custody"], job["key_delegate"]
        if custody is None:  # it has ended, but the disk does not record that yet
            return False
        if delegate is not None and (reason := REFUSALS.get(delegate["answer"])):
            raise CommandFailed(
                f"the key delegate {delegate['peer']} refuses the keys: {reason}.",
                f"Until it accepts them, units run only while the publisher does: {self._advice}",
                ExitCode.UNKEPT,
                {"job": job},
            )
        entrusted = delegate is None or delegate["answer"] == "kept"
        kept = custody["blobs"] and custody["kept"] == custody["blobs"] and custody["recorded"]
        try:
            check_results_fit(job)
        except P2pfleetError as error:
            raise CommandFailed(
                error.message, error.suggestion, error.code, {"job": job}
            ) from error
        if kept and entrusted:
            waiting = "" if job.get("prepared", True) else "preparing more"
            waiting = "asking the host for its room" if is_room_unknown(job) else waiting
            self._better_at = time.monotonic()
            self._show(custody, None, not waiting, waiting)
            return not waiting
        now = time.monotonic()
        wanted = custody["blobs"] * custody["copies"]
        left = self._pace.update(custody["signed"], wanted, now)
        trouble = job.get("disk_trouble")
        self._show(custody, left, upload=trouble or lacking_text(job) or upload_summary(job))
        self._restart_on_progress(job, custody, now)
        if self._timeout_s is not None and now - self._better_at >= self._timeout_s:
            advice = f"The job needs its publisher online: {self._advice} (or submit with --wait)."
            if custody.get("hosts") and not kept:
                advice = (
                    "Start or repair the host and repeat this command. Until then, the job needs "
                    f"its publisher online: {self._advice}."
                )
            raise CommandFailed(
                self._delegate_missing(delegate) if kept else self._missing(job, custody),
                advice,
                ExitCode.UNKEPT,
                {"job": job},
            )
        return False

    def _restart_on_progress(self, job: JobView, custody: CustodyView, now: float) -> None:
        if self._sleep.slept() or job.get("disk_trouble"):
            self._better_at = now
        # Volunteers store nothing before they have the whole model.
        if (upload := job.get("upload")) and upload["sent_bytes"] != self._sent_bytes:
            self._sent_bytes, self._better_at = upload["sent_bytes"], now
        if custody["signed"] > self._best or custody["blobs"] != self._blobs:  # as parts change
            self._best, self._blobs, self._better_at = custody["signed"], custody["blobs"], now

    def _delegate_missing(self, delegate: DelegateView | None) -> str:
        peer = "" if delegate is None else f" {delegate['peer']}"
        return (
            f"the key delegate{peer} did not accept the keys in {duration(self._timeout_s or 0)}: "
            "it is not connected, or does not take part in the job."
        )

    def _missing(self, job: JobView, custody: CustodyView) -> str:
        volunteers, copies = job["volunteers"], custody["copies"]
        waited = duration(self._timeout_s or 0)
        if custody.get("hosts"):
            cause = NO_HOST
            if custody.get("hosts_connected"):
                cause = lacking_text(job) or (
                    "the project's host has not stored the whole job; 'p2pfleet status' there says "
                    "why, such as a full disk"
                )
            return f"nothing changed for {waited}: {cause}."
        if volunteers < copies:
            return (
                f"after {waited} there are {volunteers} volunteers, but {copies} must store the "
                "model and the inputs before the publisher can go offline."
            )
        lacking = custody["blobs"] - custody["kept"]
        return (
            f"{lacking} of {custody['blobs']} files of the job are kept by fewer than {copies} "
            f"volunteers, and nothing changed for {waited}: they may be out of disk space."
        )

    def _show(
        self, custody: CustodyView, left: float | None, last: bool = False, upload: str = ""
    ) -> None:
        line = _kept_text(custody)
        if upload:
            line += f"; {upload}"
        elif left and not last:
            line += f", about {duration(left)} left"
        now = time.monotonic()
        if line != self._line and (last or now >= self._line_at):
            self._output.note(line)
            self._line, self._line_at = line, now + LINE_EVERY_S
