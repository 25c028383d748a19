"""Describe jobs: their terms, their progress, and why they wait."""

from collections.abc import Sequence
from typing import cast

from p2pfleet.core.model.audit import RowTally
from p2pfleet.core.model.ids import Millis, peer_text
from p2pfleet.core.model.job import PRIORITIES, Effort, FixedQuorum, QuorumOrOwn, StopRule
from p2pfleet.core.model.labels import Labels
from p2pfleet.core.rules.custody import COPIES
from p2pfleet.core.rules.energy.metering import UJ_A_J
from p2pfleet.core.rules.spending import energy_uj
from p2pfleet.core.state.job.job import Ended, Job
from p2pfleet.core.state.node import collecting
from p2pfleet.core.state.node.node import Node
from p2pfleet.core.state.node.survey import job_survey, tab_offers
from p2pfleet.core.state.publisher.stalls import STRANDED_MS
from p2pfleet.ports.replies.jobs import (
    CLOSED,
    INTERRUPTED,
    CoreView,
    CustodyView,
    DelegateView,
    EffortView,
    JobView,
    LabelView,
    RowsView,
    SourceView,
    SpentView,
    StopView,
    UncollectedView,
)
from p2pfleet.ports.replies.node import ForeignJob, JobReason
from p2pfleet.runtime.basis import basis_view
from p2pfleet.runtime.job_warnings import kept_field, notice_ms, silent_volunteers
from p2pfleet.runtime.waiting import waiting_view

HALTED = "its work is stopped, and its publisher collects the results"
CLOSED_ELSEWHERE = (
    "another copy of this data folder collected the job's results, as happens after a backup is "
    "restored; to compute the missing ones again, repeat the task's command or use 'job retry'"
)


def job_view(node: Node, job: Job, now: Millis, custody: CustodyView | None) -> JobView:
    """Describe an open job: its units by state, running replicas, and why it waits."""
    found = job_survey(node, job, now)
    limits, weights = job.manifest.limits, job.options.weights_bytes
    waiting = None if found is None else waiting_view(found, limits, weights_bytes=weights)
    reason = _job_reason(node, job) if waiting is None else waiting["summary"]
    not_for_tabs = "" if job.visitors is None else job.visitors.refusal
    if found is not None and found.tabs:  # the summary names them
        not_for_tabs = found.not_for_tabs
    elif waiting is not None and not_for_tabs:
        reason += f"; browser tabs skip the job, because {not_for_tabs}"
    if job.archive is not None and not job.expired:
        reason = (
            "its votes no longer fit this host's memory, so these counts stand still; "
            f"the disk has all votes and {job.archive.count:,} outputs"
        )
    ended = job.ended("active", None, now)
    waiting_rows = 0 if job.publisher is None else job.publisher.judge.rows_waiting()
    own = {} if job.publisher is None else _own_view(node, job, now)
    return {
        **cast("JobView", {**ended_view(ended), **own, **kept_field(job.manifest)}),
        "rows": _rows_view(ended.audits.rows, waiting_rows),
        "running": job.settlement.running(now),
        "volunteers": _volunteers(node, job, now),
        "auditing": _auditing(job),
        "reason": job.reason or (HALTED if job.halted else _stranded_reason(job) or reason),
        "waiting": None if job.halted else waiting,
        "not_for_tabs": not_for_tabs,
        "own_cores": 0 if job.halted else _own_cores(job),
        "expires_ms": job.manifest.expires_ms,
        "notice_ms": notice_ms(job.manifest),
        "custody": custody,
        "key_delegate": delegate_view(job),
        "batch": None,
        "upload": None,
    }


def _own_view(node: Node, job: Job, now: Millis) -> dict[str, object]:
    return {
        "uncollected": _uncollected_view(node, job),
        "silent": silent_volunteers(node, job, now),
    }


def _uncollected_view(node: Node, job: Job) -> UncollectedView:
    """Count rows by the mean size of a unit. A job without rows counts its items."""
    assert job.publisher is not None
    settling, found = job.publisher.judge.settling, collecting.uncollected(node, job)
    total, units, rows = settling.lots.units, job.manifest.units, settling.tally.rows
    unsettled = total - rows.settled if rows else total
    undecided = units - job.settlement.count("settled") - job.settlement.count("failed")

    def in_rows(count: int) -> int:
        if rows and count == undecided:
            return unsettled
        return min(unsettled, -(-count * total // units))

    return {
        "rows": in_rows(found.elsewhere),
        "at_stake": min(unsettled, found.at_stake * settling.lots.largest),
        "out_of_reach": collecting.out_of_reach(node, job),
        "halted": job.halted,
        "expired": job.expired,
        "obstacle": "" if job.collection is None else job.collection.obstacle,
    }


def _volunteers(node: Node, job: Job, now: Millis) -> int:
    """Count the nodes and visitors that are not excluded.

    A visitor of an own job counts only while it holds a claim or is still on offer.
    """
    excluded = {*job.settlement.excluded, *job.participants.unserved}
    nodes = job.participants.volunteers(without=excluded)
    seen, leases = job.settlement.gateways.keys() - excluded, job.settlement.leases
    if not (job.own and seen):
        return nodes + len(seen)
    claiming = sum(
        any(peer in leases.claimants(unit, now) for unit in leases.holding.get(peer, ()))
        for peer in seen
    )
    offered = sum(offer.tabs for _, offer in tab_offers(node, now))
    return nodes + min(len(seen), max(claiming, offered))


def stalled_view(job: JobView, trouble: str) -> JobView:
    """Show a job, and its retries, as waiting for nothing but the disk."""
    stalled = {"state": "active", "reason": trouble, "disk_trouble": trouble, "waiting": None}
    joint = {"with_retries": {**job["with_retries"], **stalled}} if "with_retries" in job else {}
    return cast("JobView", {**job, **stalled, **joint})


def delegate_view(job: Job) -> DelegateView | None:
    """Describe a private job's key delegate; ``None`` if none is known."""
    delegation = None if job.private is None else job.private.delegation
    if delegation is None or delegation.peer is None:
        return None
    return {"peer": peer_text(delegation.peer), "answer": delegation.answer}


def custody_view(node: Node, job: Job, now: Millis) -> CustodyView:
    """Describe the replication of a job's blobs, as this node sees it."""
    found = node.kept(job, now)
    outputs, outputs_kept = node.kept_outputs(job, now)
    record = node.directory.records.get(job.manifest.publisher)
    return {
        "copies": COPIES,
        "blobs": len(found),
        "kept": sum(count >= COPIES for count in found.values()),
        "signed": sum(min(COPIES, count) for count in found.values()),
        "outputs": outputs,
        "outputs_kept": outputs_kept,
        "keepers": len(job.custody.table.custodians),
        "mine": len(job.custody.copies.mine) + (job.archive.count if job.archive else 0),
        "recorded": record is not None and any(row.job == job.id for row in record.record.jobs),
        "hosts": len(node.consent.hosts),
        "hosts_connected": len(node.connected_hosts()),
        "hosted": job.custody.table.host_has_inputs(
            lambda peer: peer == node.me or node.membership.here(peer)
        ),
    }


def ended_view(job: Ended) -> CoreView:
    """Describe a job that has ended."""
    units, settled = job.manifest.units, job.counts.get("settled", 0)
    state, reason = (CLOSED, CLOSED_ELSEWHERE) if job.closed_elsewhere else (job.state, job.reason)
    reason = "the key that published it is missing" if state == INTERRUPTED else reason
    seen, completed = sum(job.counts.values()), state == "completed"
    decided = seen - job.counts.get("contested", 0)
    rows = job.audits.rows
    items = settled if rows is None else max(settled, rows.items)  # more than units, in batches
    return {
        "id": job.id.hex(),
        "name": job.manifest.name,
        **label_view(job.manifest.labels),
        "state": state,
        "own": job.own,
        "publisher": peer_text(job.manifest.publisher),
        "units": units,
        "counted": job.own,
        "done": units if completed else decided if job.own else None,
        "open": 0 if completed else units - seen,
        "certified": job.counts.get("certified", 0),
        "settled": settled,
        "contested": job.counts.get("contested", 0),
        "failed": job.counts.get("failed", 0),
        "running": 0,
        "auditing": False,
        "votes": job.votes,
        "volunteers": job.volunteers,
        **stop_view(job.manifest.stop),
        **effort_view(job.manifest.effort),
        "replicas_max": job.manifest.stop.replicas_max,
        "seconds": round(job.lasted_ms / 1000, 3),
        "published_ms": job.manifest.issued_ms,
        "reason": reason,
        "waiting": None,
        "failures": [{"unit": unit, "reason": reason} for unit, reason in job.failures],
        "basis": basis_view(job.manifest, job.audits, items) if job.own else None,
        "rows": _rows_view(rows, 0),
        "custody": None,
        "key_delegate": None,
        "energy": None,
        **_source_view(job),
    }


def _source_view(job: Ended) -> SourceView:
    """Say how another publisher's job first reached this node.

    Outside gossip, only its publisher pushes a manifest. Other peers send it to repair a summary.
    """
    if job.own:
        return {}
    if job.heard is None:
        return {"heard": {"from": None, "by": "disk"}}
    sent = "publisher" if job.heard.source == job.manifest.publisher else "repair"
    by = "gossip" if job.heard.gossiped else sent
    return {"heard": {"from": peer_text(job.heard.source), "by": by}}


def _rows_view(rows: RowTally | None, waiting: int) -> RowsView | None:
    """Count the rows of an own task or table. ``waiting`` have a result that is not final yet."""
    if rows is None:
        return None
    return {"total": rows.total, "computed": rows.settled + waiting, "settled": rows.settled}


def spent_view(told: Sequence[tuple[int, bool]], earned: int) -> SpentView:
    """Sum the energy that a job's volunteers have reported.

    ``told`` holds each report's step and whether it was measured; ``earned`` is the number of
    volunteers that earned credit in the job.
    """
    return {
        "joules": float(f"{sum(energy_uj(step) for step, _ in told) / UJ_A_J:.3g}"),
        "volunteers": len(told),
        "earned": earned,
        "measured": sum(measured for _, measured in told),
    }


def label_view(labels: Labels) -> LabelView:
    """Describe a job's labels, which its publisher declares and nobody verifies."""
    return {
        "purpose": labels.purpose,
        "subject": labels.known_subject,
        "licence": labels.licence,
    }


def work_view(node: Node, job: Job) -> ForeignJob:
    """Describe another publisher's job, and whether this node works on it or why not."""
    reason = job.reason or job.skipped or (HALTED if job.halted else "")
    if node.slots == 0:
        reason = "this node does not run units"
    return {
        "id": job.id.hex(),
        "name": job.manifest.name,
        **label_view(job.manifest.labels),
        "publisher": peer_text(job.manifest.publisher),
        "works": not reason and job.volunteer is not None,
        "claimed": 0 if job.volunteer is None else len(job.volunteer.held),
        "reason": reason,
    }


def skipped_view(node: Node) -> list[JobReason]:
    """Describe the last five jobs that this node refused for good, the newest first."""
    refused = [job for job in node.ended.values() if job.state == "refused"]
    return [
        {"id": job.id.hex(), "name": job.manifest.name, "reason": job.reason}
        for job in refused[:-6:-1]
    ]


def works_on(node: Node) -> list[ForeignJob]:
    """Describe the jobs in which this node holds claims."""
    held = [job for job in node.jobs.values() if job.volunteer is not None and job.volunteer.held]
    return [work_view(node, job) for job in held]


def _own_cores(job: Job) -> int:
    """Return the cores of the own share; once the model is open, those that memory allows."""
    if job.publisher is None:
        return 0
    judge = job.publisher.judge
    return min(judge.cores, judge.executions.slots) if judge.executions.opened else judge.cores


def _auditing(job: Job) -> bool:
    """Whether the publisher is checking results. To wait for a part or an output is not that."""
    if job.publisher is None:
        return False
    judge = job.publisher.judge
    checking = judge.auditing if judge.share.taken else judge.busy
    return bool(judge.settling.drawn) or (checking and not judge.stalls.stranded)


def _stranded_reason(job: Job) -> str:
    stranded = () if job.publisher is None else job.publisher.judge.stalls.stranded
    if not stranded:
        return ""
    count = sum(len(job.options.items_of(number)) for number in stranded)
    return (
        f"no connected peer delivers the output of {count:,} of its units, and this node lacks "
        f"their input or cannot run them. They fail after {STRANDED_MS // 60_000} minutes; while a "
        "volunteer that may have them is offline, they wait until the job expires"
    )


def _job_reason(node: Node, job: Job) -> str:
    """Return why a job that does not lack volunteers makes no progress, if that is known."""
    if job.publisher is None:
        private, publisher = job.private, job.manifest.publisher
        if private is not None and not private.who_has_keys(publisher, node.membership.here):
            also = "" if private.delegation.peer is None else ", and so is its delegate"
            return f"the job is private, and its publisher, who has the keys, is away{also}"
        if job.volunteer is not None and job.volunteer.starvation.failures:
            return "its publisher is away, and no connected peer delivers its inputs"
        return ""
    priority = job.manifest.effort.priority
    for other in node.jobs.values():
        if other.own and other.manifest.effort.priority > priority:
            return f"job {other.id.hex()[:12]} has a higher priority: volunteers do it first"
    return ""


def stop_view(stop: StopRule) -> StopView:
    """Describe a stop rule: a quorum, or a confidence with the assumed share of faulty peers."""
    if isinstance(stop, FixedQuorum):
        view: StopView = {"quorum": stop.quorum, "confidence": None, "assume_faulty": None}
        return {**view, "or_own": True} if isinstance(stop, QuorumOrOwn) else view
    return {
        "quorum": None,
        "confidence": 1 - stop.error_ppb / 1_000_000_000,
        "assume_faulty": stop.faulty_ppm / 1_000_000,
    }


def effort_view(effort: Effort) -> EffortView:
    """Describe a job's priority, budget and deadline (wall-clock milliseconds)."""
    return {
        "priority": PRIORITIES[effort.priority],
        "deadline_ms": effort.deadline_ms,
        "budget": effort.budget,
    }
