"""Say why a node computes nothing."""

from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.state.node.job_registry import JOBS_A_PUBLISHER, JOBS_MAX
from p2pfleet.core.state.node.node import Node
from p2pfleet.core.wire.versions import is_ahead, upgrade_sentence
from p2pfleet.ports.replies.node import MORE_DISK
from p2pfleet.runtime.activity import NO_UNIT


def upgrade_reason(node: Node) -> str:
    """Return advice to upgrade if some peers speak only a newer protocol, else an empty string."""
    ahead = sum(map(is_ahead, node.membership.foreign.values()))
    return upgrade_sentence(ahead) if ahead else ""


def _host_text(node: Node) -> str:
    """Say what a host keeps, and why it lacks a job if it does."""
    text = f"this host runs no units; open jobs kept: {sum(j.joined for j in node.jobs.values())}"
    if archived := sum(job.archive is not None and job.joined for job in node.jobs.values()):
        text += f", {archived} of them only on disk, where browser tabs cannot help"
    if node.registry.kept:
        text += f"; expired jobs whose results wait: {len(node.registry.kept)}"
    if len(node.membership.connected) >= (places := node.hosts.places.own.places):
        text += f"; all its {places:,} places are taken"
    publishers = {job.manifest.publisher for job in node.jobs.values()}
    if len(node.jobs) >= JOBS_MAX or any(map(node.registry.full_for, publishers)):
        text += (
            f"; it has reached its limit of {JOBS_A_PUBLISHER} open jobs and parts for a "
            f"publisher, or {JOBS_MAX} in all, so collect or cancel some"
        )
    if node.rationed:
        text += "; its memory is full, so it refuses some votes until a job is collected"
    for job in (one for one in node.jobs.values() if not one.expired):
        table, why = job.custody.table, "" if job.joined else job.reason
        lacking = sum(n for one, n in table.inputs.items() if not job.custody.copies.is_here(one))
        if lacking and not node.has_room(job.manifest.publisher, lacking):
            why = "its inputs do not fit the disk quota"
        if why:
            remedy = f"; {MORE_DISK}" if "disk" in why else ""
            return f"{text}; job {job.id.hex()[:8]} is not kept: {why}{remedy}"
    return text


def _why_alone(node: Node) -> str:
    if node.membership.outdated():
        return "the peers that it has found must upgrade p2pfleet first"
    return "no peer until the clocks agree" if node.clock_fault else "no peer is connected yet"


def idle_reason(node: Node) -> str:
    """Return why the node computes nothing, or an empty string if it is working."""
    if node.permission.action != "run":
        return node.permission.reason
    if node.disk_trouble:
        return f"paused: {node.disk_trouble}"
    if node.is_host:
        return _host_text(node)
    if node.slots == 0:
        return "this node does not run units"
    if node.under_way:
        return ""
    if stopped := node.consent.stopped(wholly=True):
        return f"{stopped}; run 'p2pfleet upgrade'"
    refused = node.consent.strangers()
    if refused and not any(job.volunteer is not None for job in node.jobs.values()):
        return refused
    if not node.membership.present():
        return _why_alone(node)
    active = [job for job in node.jobs.values() if job.volunteer is not None]
    if any(node.me in job.participants.banned for job in active):
        return "a publisher has banned this node from its jobs; ask the project's contact why"
    if any(node.me in job.settlement.excluded for job in active):
        return (
            "a publisher has excluded this node from a job, usually for results that differed from "
            "its own; if that recurs, test this machine's memory, and undo any overclocking"
        )
    if no_room := next((job.no_room for job in active if job.no_room), ""):
        return no_room
    if all(job.reason and not job.joined for job in active):
        reasons = [job.reason for job in node.jobs.values() if job.reason and not job.own]
        if reasons:
            jobs = f"any of the {len(reasons)} jobs" if len(reasons) > 1 else "the open job"
            return f"this node cannot take {jobs} now: {reasons[0]}"
        last = next((job for job in reversed(node.ended.values()) if not job.own), None)
        if last is not None and last.state == "refused":
            return f"the last job, {last.id.hex()[:8]}, was skipped: {last.reason}"
        if node.consent.description is not None:
            return "the project's publishers have no job for this node"
        return "there is no job on the network"
    if any(job.volunteer.opening for job in active if job.volunteer is not None):
        return "a job's model is being fetched and loaded"
    if absent_key_holders(node):
        return "a private job needs a connection to its publisher, and this node has none"
    return NO_UNIT


def absent_key_holders(node: Node) -> list[PeerId]:
    """Return the publishers of the joined private jobs for which this node can get no keys."""
    return [
        job.manifest.publisher
        for job in node.jobs.values()
        if job.private is not None
        and job.joined
        and not (job.own or job.hosting)
        and job.private.who_has_keys(job.manifest.publisher, node.membership.here) is None
    ]
