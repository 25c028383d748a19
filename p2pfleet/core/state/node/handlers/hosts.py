"""Send and receive a host's state (``protocol/hosts.md``)."""

from collections.abc import Iterable

from p2pfleet.core import events as ev
from p2pfleet.core.effects import Effect, Send
from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.node.fleet_rate import GAP_MS
from p2pfleet.core.state.node.handlers.advance import advance
from p2pfleet.core.state.node.outlook import undecided
from p2pfleet.core.state.node.parts import HostReport, is_wanted
from p2pfleet.core.state.node.state import NodeState
from p2pfleet.core.wire.messages import HostedJob, HostState

FORGET_MS = 300_000
"""Longer than a restart of the host, so that volunteers do not open finished parts again."""


def tell(node: NodeState, peers: Iterable[PeerId], now: Millis) -> list[Effect]:
    """As a host, send its state to ``peers``, or to all if the finished jobs have changed."""
    if not node.is_host:
        return []
    jobs = [job for job in node.jobs.values() if job.hosting]
    rows = tuple(HostedJob(job.id, _open_units(node, job, now)) for job in jobs)
    finished = {row.job for row in rows if not row.open}
    if finished != node.parts.told.intersection(node.jobs):
        peers = node.membership.present()
    node.parts.told = finished
    room = min(node.host_room(), node.free_bytes) - sum(map(_inputs_to_come, jobs))
    state = max(0, room), len(node.membership.candidates()), rows
    listed = tuple(peer for peer in peers if peer in node.consent.name_readers)
    groups = (
        (listed, node.hosts.health),
        (tuple(peer for peer in peers if peer not in listed), None),
    )
    return [Send(group, HostState(*state, health)) for group, health in groups if group]


def _inputs_to_come(job: Job) -> int:
    return 0 if job.expired else max(0, job.manifest.total_bytes - job.kept_bytes)


def _open_units(node: NodeState, job: Job, now: Millis) -> int:
    units = job.manifest.units - sum(job.settlement.decided.values())
    if units or is_wanted(job, now):
        return max(1, units)
    if job.id in node.parts.told:
        return 0
    if node.disk_trouble:  # its last votes may not be on disk
        return 1
    if job.archive is not None:  # an output that nobody delivers may be no certified one
        return int(any(not one.failures for one in job.archive.missing.values()))
    certified = (unit for unit in job.settlement.units.values() if unit.state == "certified")
    here = job.custody.copies.mine
    return int(any(one.certificate and one.certificate.digest not in here for one in certified))


def on_state(node: NodeState, event: ev.HostStateReceived, now: Millis) -> list[Effect]:
    """Take in a host's state, and open or close parts by it."""
    if event.peer not in node.connected_hosts():
        return []
    state, last = event.state, node.parts.reports.get(event.peer)
    if last is None or now - last.seen_at > GAP_MS:  # it brings the work of an absence
        node.rate.samples.clear()
    units = {row.job: row.open for row in state.jobs}
    node.parts.reports[event.peer] = HostReport(
        state.room_bytes, state.volunteers, units, now, state.health
    )
    node.parts.looked = (0, 0)
    return [effect for job in list(node.jobs.values()) for effect in advance(node, job, now)]


def on_disk_measured(node: NodeState, event: ev.DiskMeasured, now: Millis) -> list[Effect]:
    node.free_bytes = event.free_bytes
    return []


def on_health_measured(node: NodeState, event: ev.HealthMeasured, now: Millis) -> list[Effect]:
    node.hosts.health = event.health
    return tell(node, sorted(node.consent.name_readers), now)


def periodic(node: NodeState, now: Millis) -> list[Effect]:
    """Forget absent hosts, sample the rate of the own jobs, and as a host tell the publishers."""
    for host, report in list(node.parts.reports.items()):
        if host in node.connected_hosts():
            report.seen_at = now
        elif now - report.seen_at > FORGET_MS:
            del node.parts.reports[host]
    node.parts.resting = {job.id for job in node.jobs.values() if node.parts.rests(job)}
    left = {job.id: undecided(node, job) * job.unit_ms for job in node.jobs_of(node.me)}
    node.rate.sample(left, node.wall_ms(now))
    return tell(node, filter(node.consent.lists, node.membership.present()), now)
