"""Choose the peers that a volunteer asks for an input before the publisher.

The voters of a unit pass its input on to each other, so that it leaves the publisher once
(``protocol/inputs.md``). ``access`` decides at each of them whether the asker may have it.
"""

from collections.abc import Callable
from typing import NamedTuple

from p2pfleet.core.model.ids import Digest, JobId, Millis, PeerId
from p2pfleet.core.rules import claims, shards
from p2pfleet.core.rules.custody import SMALL_BYTES
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.node.rounds import counts
from p2pfleet.core.state.node.state import NodeState

HOLDERS_MAX = 2


class Route(NamedTuple):
    """Whom to ask for an input, in this order.

    Attributes:
        holders: Other claimants and voters of the unit, then the hosts and keepers of its pack.
        proxies: Volunteers that may download it from a publisher to which this node has no link.
        direct: Whether the publisher can be asked.
    """

    holders: tuple[PeerId, ...] = ()
    proxies: tuple[PeerId, ...] = ()
    direct: bool = False


def route(node: NodeState, job_id: JobId, unit: int, pack: Digest, now: Millis) -> Route:
    """Return the route to the input of a unit in ``pack``, by the claims that are known now."""
    if (job := node.jobs.get(job_id)) is None:
        return Route()
    settlement, usable, shard = job.settlement, _usable(node, job), job.settlement.shard(unit)
    voted = settlement.units.get(unit)
    earlier = settlement.nodes_of(
        [*(voted.commits if voted else ()), *job.readers.claims.get(unit, ())]
    )
    stores = _stores(node, job, pack)
    holders = tuple(dict.fromkeys([*[*filter(usable, earlier)][:HOLDERS_MAX], *stores]))
    if node.membership.here(job.manifest.publisher):
        return Route(holders, direct=not (stores and _is_handing_over(job, now)))
    members = () if node.connected_hosts() else filter(usable, job.members_of(shard))
    proxies = sorted(members, key=lambda peer: shards.rank(job.manifest.salt, shard, peer))
    return Route(holders, tuple(proxies))


def is_awaited(node: NodeState, job_id: JobId, unit: int) -> bool:
    """Whether this node or one of its visitors still holds a unit."""
    if (job := node.jobs.get(job_id)) is None:
        return False
    workers = () if job.visitors is None else job.visitors.workers.values()
    return any(one is not None and unit in one.held for one in (job.volunteer, *workers))


def downloads_for(
    node: NodeState, job_id: JobId, peer: PeerId, unit: int, pack: Digest, as_proxy: bool
) -> bool:
    """Whether to download an absent input from the publisher now, because ``peer`` asks for it.

    Of two claimants that ask each other, the one with the lower rank does.
    """
    job = node.jobs.get(job_id)
    if job is None or job.volunteer is None or node.still or not node.custody_bytes:
        return False
    ahead = claims.ahead_of(job.manifest.salt, job.settlement.run(unit), peer, [node.me])
    goes_first = unit in job.volunteer.held and bool(ahead) and not _stores(node, job, pack)
    return node.membership.here(job.manifest.publisher) and (as_proxy or goes_first)


def _stores(node: NodeState, job: Job, pack: Digest) -> list[PeerId]:
    return [*node.upstream(), *job.custody.table.sources(pack, _usable(node, job))]


def _is_handing_over(job: Job, now: Millis) -> bool:
    """Whether a leaving publisher needs its line for the packs, so that only keepers serve."""
    return job.custody.repair.pacing.is_leaving(now) and job.manifest.total_bytes > SMALL_BYTES


def _usable(node: NodeState, job: Job) -> Callable[[PeerId], bool]:
    here, counting = node.membership.here, counts(job, node.reputations)
    return lambda peer: here(peer) and peer != job.manifest.publisher and counting(peer)
