"""Build a gateway's offer, with the reasons why its tabs skip a job (``protocol/offers.md``).

The reasons are shown to visitors and publishers, so none quotes ``Job.reason`` or a pause's cause.
"""

from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.rules.tabs import beyond_tab, unfit_for_visitors
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.job.visitors import FAULTS_MAX
from p2pfleet.core.state.node.state import NodeState
from p2pfleet.core.wire.messages import SKIPPED_MAX, Skipped, TabsOffer

DECLINED = "the node that serves the tabs does not accept it"
BUSY = "the node that serves the tabs takes no new work now"
AWAY = "its publisher is not connected now"
FAILED = "it failed or was too slow in the browser"
EXCLUDED = "its publisher does not accept this browser's results"
REASON_CHARS = 200


def skipped_by_all(node: NodeState, job: Job, wall_ms: int) -> str:
    """Return why no visitor of this node gets a job, whatever its tab; empty if none is known."""
    terms = job.manifest
    if why := unfit_for_visitors(terms, job.needs, job.private is not None):
        return why
    if why := node.consent.tabs_outdated():
        return why
    if job.visitors is not None and job.visitors.refusal:
        return job.visitors.refusal
    deadline_ms = terms.effort.deadline_ms
    if deadline_ms is not None and deadline_ms <= wall_ms:
        return "its deadline has passed"
    if not job.own and job.volunteer is None and job.reason:
        return DECLINED
    if not (job.own or node.is_host or node.membership.here(terms.publisher)):
        return AWAY
    paused = node.still or not node.permission.takes_units
    return BUSY if node.disk_trouble or (paused and not job.joined) else ""


def skipped_by(job: Job, peer: PeerId, memory_bytes: int, download_bytes: int) -> str:
    """Return why one visitor does not get a job that others may get."""
    worker = None if job.visitors is None else job.visitors.workers.get(peer)
    if peer in job.settlement.excluded:
        return EXCLUDED
    if worker is not None and worker.faults >= FAULTS_MAX:
        return FAILED
    return beyond_tab(job.manifest, memory_bytes, download_bytes)


def possible_gateways(node: NodeState) -> tuple[PeerId, ...]:
    """Return the present peers that compute nothing themselves, and would answer with tabs."""
    return () if node.consent.description is None else tuple(sorted(node.membership.slotless()))


def tabs_offer(node: NodeState, publisher: PeerId, now: Millis) -> TabsOffer:
    """Describe this node's ready tabs to a publisher, which may be this node."""
    visits = node.gateway.visits if node.admits(publisher) else {}
    if not visits:
        return TabsOffer(0, 0, 0, ())
    reasons = {job.id: _skipped(node, job, now) for job in node.jobs_of(publisher)}
    for job, ended in reversed(node.ended.items()):
        if ended.state == "refused" and ended.manifest.publisher == publisher:
            reasons[job] = DECLINED
    skipped = [Skipped(job, _line(why)) for job, why in reasons.items() if why]
    return TabsOffer(
        min(len(visits), 2**16 - 1),
        max(visit.memory_bytes for visit in visits.values()),
        max(visit.download_bytes for visit in visits.values()),
        tuple(skipped[:SKIPPED_MAX]),
    )


def own_skips(node: NodeState, publisher: PeerId) -> TabsOffer:
    """Name the jobs of a publisher that this volunteer has found itself unable to compute."""
    jobs = [job.id for job in node.jobs_of(publisher) if job.skipped]
    for job, ended in reversed(node.ended.items()):
        if job in node.registry.refused and ended.manifest.publisher == publisher:
            jobs.append(job)
    return TabsOffer(0, 0, 0, tuple(Skipped(job, "") for job in jobs[:SKIPPED_MAX]))


def _skipped(node: NodeState, job: Job, now: Millis) -> str:
    """Return why none of the ready tabs gets a job."""
    if why := skipped_by_all(node, job, node.agreed_ms(now)):
        return why
    for peer, visit in node.gateway.visits.items():
        if not (why := skipped_by(job, peer, visit.memory_bytes, visit.download_bytes)):
            break
    return why


def _line(reason: str) -> str:
    """A refusal may quote a model, and a peer rejects a message with a control character."""
    return "".join(char if " " <= char <= "~" else "?" for char in reason[:REASON_CHARS])
