"""Keep the results of an expired job until its publisher collects them (``protocol/jobs.md``).

Expiry ends the work and deletes the inputs. For the publisher it is a halt: it collects and audits
as usual, and then closes the job. A host, and a volunteer with a last copy, **keep** the frames and
outputs on disk until then. Such a job is in memory only while its publisher is connected.
"""

from collections import Counter

from p2pfleet.core import events as ev
from p2pfleet.core.effects import KEPT, CloseJob, Effect, ShutJob
from p2pfleet.core.model.ids import Millis
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.node.handlers import halts, jobs
from p2pfleet.core.state.node.job_registry import Kept
from p2pfleet.core.state.node.last_copies import has_last_copy
from p2pfleet.core.state.node.state import NodeState
from p2pfleet.core.wire.messages import KeptManifest

KEPT_MAX = 8_192
ALONE_MS = 86_400_000
"""A node that has heard no peer's clock for so long goes by its own."""


def expire(node: NodeState, job: Job, now: Millis) -> list[Effect]:
    """Stop the work on a job whose time is up, or end one whose results have waited in vain."""
    waits = isinstance(job.manifest, KeptManifest) and not job.expired
    has_results = job.id not in node.registry.withheld if job.oversees else has_last_copy(node, job)
    if not (waits and has_results):
        return jobs.end(node, job, "expired", None, now)
    job.expired_at, job.custody.look_at = now, None  # nobody can answer a challenge for an input
    if job.own:
        return halts.on_requested(node, ev.HaltRequested(job.id), now)
    node.registry.kept[job.id] = Kept.of(job.manifest, now)
    node.consents(job)
    effects = [one for one in job.leave(node.me, node.incarnation, now) if type(one) is not ShutJob]
    effects += [CloseJob(job.id, KEPT, None), ShutJob(job.id, keep=False)]
    return effects + _unload(node, job, now)


def sweep(node: NodeState, now: Millis) -> list[Effect]:
    """Unload the kept jobs of absent publishers, and delete those that are due or too many."""
    kept, effects = node.registry.kept, list[Effect]()
    for job in [one for one in node.jobs.values() if one.id in kept]:
        effects += _unload(node, job, now)
    unloaded = [one for one in kept if one not in node.jobs]
    shares = Counter(one.publisher for one in kept.values())
    unloaded.sort(key=lambda one: (-shares[kept[one].publisher], kept[one].until_ms))
    for one in unloaded:
        if len(kept) > KEPT_MAX or _is_due(node, kept[one], now):
            effects += jobs.delete_kept(node, one)
    node.registry.rotate_kept()
    return effects


def _unload(node: NodeState, job: Job, now: Millis) -> list[Effect]:
    if node.membership.here(job.manifest.publisher):
        return []
    return jobs.delete(node, jobs.unregister(node, job, "expired", None, now))


def _is_due(node: NodeState, kept: Kept, now: Millis) -> bool:
    knows_time = node.skew.lead_ms is not None or now - kept.since >= ALONE_MS
    is_unwanted = kept.publisher in node.consent.choice.deny or not node.admits(kept.publisher)
    return is_unwanted or (knows_time and node.agreed_ms(now) > kept.until_ms)
