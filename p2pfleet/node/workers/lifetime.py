"""Decide when a node ends by itself: after a time, when idle, or as a worker that is useless."""

from __future__ import annotations

import logging
import math
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NamedTuple

from p2pfleet.core.errors import ExitCode, P2pfleetError, suggest
from p2pfleet.core.model.ids import JobId
from p2pfleet.system.clocks import elapsed_ns

if TYPE_CHECKING:
    from p2pfleet.core.state.job.job import Job
    from p2pfleet.node.machine import Machine
    from p2pfleet.node.notices import Notices

log = logging.getLogger(__name__)

LOOK_S: Final = 0.5
CONNECT_S: Final = 300.0
"""How long a node may take to reach its first peer, and a worker to be admitted."""
NEWS_S: Final = 12.0
"""After its first peer, a node stays for one exchange of job summaries."""
COLLECT_S: Final = 30.0
"""A publisher that is connected and has fetched nothing for this long has the results it wants."""
TRANSFER_BYTES_S: Final = 16_384
"""More traffic than this is taken for a transfer."""
WIND_DOWN_S: Final = 120.0


class OpenJob(NamedTuple):
    """A job that the node has opened.

    Attributes:
        results: The node's results that no host has declared to keep.
        attended: Whether the publisher is connected.
    """

    results: int
    attended: bool


class Sample(NamedTuple):
    """What a machine is doing. ``busy`` covers units, models that load, and its own jobs."""

    connected: bool
    busy: bool
    executed: int
    traffic_bytes: int
    jobs: dict[JobId, OpenJob]


class IdleTimer:
    """Measures the time without work.

    Only progress resets it, so that endless attempts at an unavailable job keep no node running.
    """

    def __init__(self) -> None:
        self._last = Sample(False, False, 0, 0, {})
        self._age_s = self._idle_s = self.connected_s = 0.0
        self._quiet_s: dict[JobId, float] = {}

    def add(self, now: Sample, seconds: float) -> None:
        """Account for the ``seconds`` since the last sample."""
        before, self._last = self._last, now
        self._age_s += seconds
        self.connected_s += seconds if now.connected or self.connected_s else 0
        if now.executed != before.executed or now.jobs.keys() - before.jobs.keys():
            self._idle_s = 0.0
        elif not now.busy:
            self._idle_s += seconds
        transfers = now.traffic_bytes - before.traffic_bytes > TRANSFER_BYTES_S * seconds
        known, self._quiet_s = self._quiet_s, {}
        for key, job in now.jobs.items():
            quiet_s = known.get(key, 0.0) + seconds * job.attended
            grown = job.results > before.jobs.get(key, job).results
            collects = transfers and job.attended and job.results
            self._quiet_s[key] = 0.0 if grown or collects else quiet_s

    @property
    def awaited(self) -> list[JobId]:
        """The jobs whose publisher may yet fetch results, or is about to close them."""
        jobs = self._last.jobs.items()
        return [key for key, job in jobs if any(job) and self._quiet_s[key] < COLLECT_S]

    def reached(self, limit_s: float) -> bool:
        """Whether the node was idle for ``limit_s``, and has had time to hear of jobs."""
        informed = self.connected_s >= NEWS_S or self._age_s >= CONNECT_S
        return informed and not self._last.busy and self._idle_s >= limit_s


@dataclass(frozen=True)
class Lifetime:
    """The options ``--for`` and ``--exit-when-idle``. The first counts from ``began_ns``."""

    for_ms: int | None = None
    idle_ms: int | None = None
    began_ns: int = field(default_factory=elapsed_ns)

    @property
    def limited(self) -> bool:
        """Whether either option was given."""
        return bool(self.for_ms or self.idle_ms)

    async def wait(self, machine: Machine, notices: Notices) -> str | P2pfleetError:
        """Return why the node should end now; an error if that is a failure."""
        import trio

        if not (self.limited or machine.config.worker):
            await trio.sleep_forever()
        timer, said, started_s = IdleTimer(), False, trio.current_time()
        for_s, idle_s = ((one or math.inf) / 1000 for one in (self.for_ms, self.idle_ms))
        while True:
            before_s = trio.current_time()
            await trio.sleep(LOOK_S)
            # A process that was suspended has had no chance to find work.
            timer.add(now := _sample(machine), min(trio.current_time() - before_s, 10 * LOOK_S))
            left_s = for_s - (elapsed_ns() - self.began_ns) / 1e9
            if left_s <= min(WIND_DOWN_S, for_s / 10):
                await machine.wind_down()
            idle = timer.reached(idle_s)
            ends = left_s <= 0 or (idle and not timer.awaited)
            if machine.config.worker:
                late = ends or trio.current_time() - started_s >= CONNECT_S
                alone, collected = ends and not timer.connected_s, ends or not timer.awaited
                error = _failure(machine, notices, late, alone, collected)
                if error := error or (_too_small(machine) if ends else None):
                    return error
            stranded = [key.hex()[:8] for key in timer.awaited if not now.jobs[key].attended]
            if stranded and (ends or (idle and not said)):
                then = "the next start offers them again" if ends else "the node waits for it"
                log.warning(
                    "the publisher of job %s is not connected, and may lack results from here; %s",
                    stranded[0], then,
                )  # fmt: skip
            said = idle and bool(stranded)
            if left_s <= 0:
                return "the time of --for is over"
            if ends:
                return f"no work for the time of --exit-when-idle ({machine.state()['sentence']})"


def _failure(
    machine: Machine, notices: Notices, late: bool, alone: bool, collected: bool
) -> P2pfleetError | None:
    """Return why a worker is of no use. ``late`` says that it has waited long enough."""
    node = notices.node
    if cause := notices.refused():
        return P2pfleetError(f"this worker is not admitted: {cause}")
    if alone or (late and not node.roster.member(node.me)):
        what = "was not admitted" if notices.outside() else "computed nothing"
        for one in machine.nodes[0].notices():
            if one["kind"] == "places":
                text = f"this worker {what}. {one['text']}"
                return P2pfleetError(text, one["remedy"], ExitCode.NO_PEERS)
        return P2pfleetError(
            f"this worker {what}: {node.clock_fault or 'it reached no node of the project'}.",
            suggest("Check that the owner's node or a host runs, and see '{}'.", "doctor"),
            ExitCode.NO_PEERS,
        )
    consent = node.consent
    if (cause := consent.strangers()) and not (consent.trusted or consent.native):
        return P2pfleetError(f"this worker can compute nothing: {cause}.")
    # Not at once: a stored requirement may have been lifted, and results may await collection.
    if late and collected and (cause := consent.stopped(wholly=True)):
        return P2pfleetError(f"this worker has stopped: {cause}.", "Run 'p2pfleet upgrade'.")
    return None


def _too_small(machine: Machine) -> P2pfleetError | None:
    if machine.executed or machine.state()["setting"] != "memory_mb":
        return None
    return P2pfleetError(
        "this worker computed nothing: the project's job needs more than the "
        f"{machine.config.memory_mb:,} MiB that it has for a unit.",
        "A worker uses three quarters of its memory at most. Give its job or container more, and "
        "check the limits in the workers' node.toml.",
    )


def _sample(machine: Machine) -> Sample:
    connected, busy, jobs = False, False, {}
    # Somebody who uses a worker's machine for a while must not end it in the middle of a job.
    gives_way = machine.config.worker and machine.controller.decision.reason.code == "others_cpu"
    for one in machine.nodes:
        node = one.driver.node
        connected |= bool(node.membership.present()) and node.roster.member(node.me)
        busy |= bool(node.under_way and not node.still) or (gives_way and bool(node.jobs))
        for job in node.jobs.values():
            busy |= job.own or bool(job.volunteer and job.volunteer.opening)
            if (results := _results(job)) or job.joined:
                jobs[job.id] = OpenJob(results, node.membership.here(job.manifest.publisher))
    return Sample(connected, busy, machine.executed, machine.traffic.total_bytes, jobs)


def _results(job: Job) -> int:
    volunteer, table = job.volunteer or job.retired, job.custody.table
    if volunteer is None:
        return 0
    outputs, hosts = volunteer.answers.outputs, set(table.hosts)
    if not hosts or volunteer.held:  # a node at work need not go through them
        return len(outputs)
    return sum(hosts.isdisjoint(table.claimed.get(digest, ())) for digest in outputs)
