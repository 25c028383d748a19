"""Find what a job's owner should be warned of: a near expiry, and silent volunteers.

Both are only displayed. The protocol has its own rules for late claims (``protocol/claims.md``).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from p2pfleet.core.model.ids import Millis, PeerId, peer_text
from p2pfleet.core.state.node.collecting import out_of_reach
from p2pfleet.core.state.voting.leases import Leases
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.ports.replies.jobs import SilentView

if TYPE_CHECKING:
    from p2pfleet.core.state.job.job import Job
    from p2pfleet.core.state.node.state import NodeState

NOTICE_MS: Final = 3 * 86_400_000
SILENT_LEASES: Final = 2
SILENT_TURNAROUNDS: Final = 4


def notice_ms(manifest: Manifest) -> int:
    """Return when the expiry is near: three days before it, or for a short life's last quarter."""
    return manifest.expires_ms - min(NOTICE_MS, (manifest.expires_ms - manifest.issued_ms) // 4)


def kept_field(*manifests: Manifest) -> dict[str, int]:
    """Return ``kept_ms``, if the results of all these jobs outlast their expiry."""
    if not all(one.last_ms > one.expires_ms for one in manifests):
        return {}
    return {"kept_ms": min(one.last_ms for one in manifests)}


def silent_volunteers(node: NodeState, job: Job, now: Millis) -> list[SilentView]:
    """List the volunteers that hold units of an own job, and should have answered by now."""
    if job.halted or job.deferred:  # nobody is meant to work, or the answers stay at a host
        return []
    leases, hears_all, found = job.settlement.leases, not out_of_reach(node, job), []
    for peer, held in sorted(leases.holding.items()):
        is_heard = hears_all or node.membership.here(peer)
        if not held or not is_heard or peer == node.me or peer in job.settlement.excluded:
            continue
        claims = [leases.units[unit][peer] for unit in held]
        has_lapsed = all(one.until <= now for one in claims)
        waited_ms = now - max(min(one.since for one in claims), _last_active(node, peer))
        if waited_ms >= (leases.lease_ms if has_lapsed else _patience_ms(leases, peer)):
            found.append(
                SilentView(peer=peer_text(peer), units=len(held), seconds=waited_ms // 1000)
            )
    return found


def _last_active(node: NodeState, peer: PeerId) -> int:
    """Return when a peer last answered or began to work in any job, since jobs share its cores."""
    paces = (job.settlement.leases.paces.get(peer) for job in node.jobs.values())
    return max(pace.since for pace in paces if pace is not None)


def _patience_ms(leases: Leases, peer: PeerId) -> float:
    """Return how long a peer that renews its claims may take.

    Only its own pace tells a hung machine from a slow one. Until its first answer it therefore
    has all the time for which a claim can be renewed.
    """
    pace = leases.paces[peer]
    if not pace.done:
        return leases.hold_ms
    return max(SILENT_LEASES * leases.lease_ms, SILENT_TURNAROUNDS * pace.turnaround_ms)
