"""Decide whether a task publishes a further part, for real tasks and the simulator alike."""

from collections.abc import Collection, Mapping
from functools import partial
from itertools import islice
from typing import NamedTuple

from p2pfleet.core.model.ids import JobId
from p2pfleet.core.rules.terms import HOSTED_PART_UNITS, OPEN_PARTS, PART_BYTES
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.node.job_registry import JOBS_A_PUBLISHER
from p2pfleet.core.state.node.state import NodeState

DAY_MS = 24 * 3_600_000
AHEAD_DAYS = 1.5
ASSUMED_CORES = 200
"""The least rate while it is unknown. Eight cores finish a day of it before the parts expire."""
VOLUNTEER_CORES = 4
AHEAD_JOBS = JOBS_A_PUBLISHER * 3 // 4
PARTS_A_DISK = 8
VOTE_BYTES = 2_000
"""The frames and ledger rows of one vote, on disk."""
SAMPLED_OUTPUTS = 64
SPARE_BYTES = 2**30


class Outlook(NamedTuple):
    """The published work of a task.

    Attributes:
        wants_part: Whether to publish a further part now.
        part_items: The most items in such a part; 0 for no further bound.
        work_s: For how long its undecided units last; ``None`` while the rate is unknown.
        limit: What keeps it from having a day's work at a host; empty if nothing does.
        lacking_bytes: What the fullest connected host lacks for the results of all own jobs.
        at_host: Whether a connected host has the inputs of any of its parts.
        need_bytes: What its parts take at a host, with all their results.
    """

    wants_part: bool
    part_items: int = 0
    work_s: int | None = None
    limit: str = ""
    lacking_bytes: int = 0
    at_host: bool = False
    need_bytes: int = 0


def undecided(node: NodeState, job: Job) -> int:
    """Count an own job's undecided units. A host may know of more votes than this node."""
    here = job.manifest.units - sum(job.settlement.decided.values())
    return min([here, *node.parts.open_units(job.id)])


def outlook(node: NodeState, task: Collection[JobId]) -> Outlook:
    """Return the outlook of the task whose parts are ``task``."""
    own = node.jobs_of(node.me)
    parts = [job for job in own if job.id in task]
    work_ms, rate = sum(undecided(node, job) * job.unit_ms for job in parts), node.rate
    work_s = round(work_ms / rate.cores / 1000) if rate.cores else None
    found = Outlook(len(parts) < OPEN_PARTS, work_s=work_s)
    if _runs_dry(parts):
        found = found._replace(wants_part=True)
    if not (node.consent.hosts and parts):
        return found
    hosts, last = node.connected_hosts(), parts[-1]
    batch = last.options.batch or 1
    reports = [node.parts.reports[host] for host in hosts if host in node.parts.reports]
    to_come = partial(_to_come, dict.fromkeys(task, _item_bytes(parts)))
    rooms = (
        one.room_bytes - sum(to_come(job, one.open.get(job.id)) for job in own) for one in reports
    )
    room = min(rooms, default=0)
    found = found._replace(
        part_items=HOSTED_PART_UNITS * batch,
        lacking_bytes=max(0, -room),
        at_host=any(job.custody.table.host_has_inputs(node.membership.here) for job in parts),
        need_bytes=sum(map(to_come, parts)),
    )
    if not reports:
        return found._replace(limit="no_host")
    # A further part has up to twice the rows of the last, as far as several such fit the disk.
    times = max(1.0, (room + found.need_bytes) / PARTS_A_DISK / to_come(last))
    need, items = min(2.0, times) * to_come(last), times * last.manifest.units * batch
    found = found._replace(part_items=min(found.part_items, int(items)))
    assumed = max(ASSUMED_CORES, VOLUNTEER_CORES * sum(one.volunteers for one in reports))
    if work_ms >= DAY_MS * max(AHEAD_DAYS * rate.cores, 0 if rate.steady else assumed):
        return found
    unsettled = (to_come(job, job.manifest.units - job.settlement.count("settled")) for job in own)
    if room < need:
        return found._replace(limit="host_disk")
    if node.free_bytes - SPARE_BYTES - sum(unsettled) < need:
        return found._replace(limit="own_disk")
    if len(own) >= AHEAD_JOBS:
        return found._replace(limit="jobs")
    return found._replace(wants_part=True)


def _runs_dry(parts: list[Job]) -> bool:
    """Whether volunteers would soon have nothing to begin, while small parts await their checks."""
    units, size = sum(j.manifest.units for j in parts), sum(j.manifest.total_bytes for j in parts)
    small = len(parts) < 2 * OPEN_PARTS and units < 2 * HOSTED_PART_UNITS and size < PART_BYTES // 8
    untouched = [len(job.settlement.units) * 10 < job.manifest.units * 9 for job in parts]
    behind = any(job.publisher and job.publisher.judge.repeats.behind for job in parts)
    return small and behind and sum(untouched) < OPEN_PARTS


def _item_bytes(parts: list[Job]) -> float:
    """Return the mean size of an item's output in the latest part with enough results; else 0."""
    for job in reversed(parts):
        here = () if job.publisher is None else job.publisher.judge.outputs.here.values()
        if len(sizes := list(islice(filter(None, here), SAMPLED_OUTPUTS))) == SAMPLED_OUTPUTS:
            return sum(sizes) / len(sizes) / (job.options.batch or 1)
    return 0.0


def _to_come(item_bytes: Mapping[JobId, float], job: Job, units: int | None = None) -> int:
    """Estimate the bytes of results for ``units`` of a job; by default all, with the inputs."""
    output = round(item_bytes.get(job.id, 0) * (job.options.batch or 1)) or job.output_bytes
    each = job.settlement.of_newcomers * (output + VOTE_BYTES)
    return job.manifest.total_bytes + job.manifest.units * each if units is None else units * each
