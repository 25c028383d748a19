"""Choose the peers that a volunteer asks for an input before the publisher.

Volunteers form a cooperative cache (``protocol/inputs.md``). All of them try the members of a
unit's shard in the same order, and the first one that is connected to the publisher downloads the
input. So it does not matter which voter comes first, or whether they know of each other.
"""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from p2pfleet.core.effects import Effect, Execute, ForVisitor
from p2pfleet.core.model.ids import Digest, Millis, PeerId
from p2pfleet.core.rules import claims
from p2pfleet.core.rules.custody import SMALL_BYTES
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.node.rounds import OPENING_MS, counts
from p2pfleet.core.state.node.state import NodeState

HOLDERS_MAX = 2
KEEPERS_MAX = 3
ALLOWANCE_FIRST = 32

Route = tuple[tuple[PeerId, ...], tuple[PeerId, ...]]


def attach(node: NodeState, job: Job, effects: list[Effect], now: Millis) -> list[Effect]:
    """Return ``effects`` with the holders and proxies of each execution."""
    if job.own or not effects:
        return effects
    routes: dict[tuple[int, int], Route] = {}

    def routed(execute: Execute) -> Execute:
        settlement, unit = job.settlement, execute.unit
        key = (settlement.shard(unit), settlement.run(unit))
        if _is_handed_over(job, key[0], now):
            sources = tuple(peer for peer in execute.sources if peer != job.manifest.publisher)
            return replace(execute, sources=sources)
        if key not in routes:
            routes[key] = route(node, job, unit, now)
        return replace(execute, holders=routes[key][0], proxies=routes[key][1])

    for index, effect in enumerate(effects):
        if type(effect) is Execute:
            effects[index] = routed(effect)
        elif type(effect) is ForVisitor and type(effect.act) is Execute:
            effects[index] = replace(effect, act=routed(effect.act))
    return effects


def _is_handed_over(job: Job, shard: int, now: Millis) -> bool:
    """Whether the publisher is leaving and has uploaded a shard's packs, so only keepers serve."""
    table = job.custody.table
    if not job.custody.repair.pacing.is_leaving(now) or job.manifest.total_bytes <= SMALL_BYTES:
        return False
    return all(table.claimed.get(pack) for pack in table.packs if shard in table.shards[pack])


def route(node: NodeState, job: Job, unit: int, now: Millis) -> Route:
    """Return the peers that may have a unit's input, and those to ask for its download."""
    terms, settlement = job.manifest, job.settlement
    usable, membership = _usable(node, job), node.membership
    connected, whole = membership.here(terms.publisher), terms.total_bytes <= SMALL_BYTES
    if whole:  # such packs are fetched whole, so all units share one route
        run, earlier, members = 0, list(settlement.leases.holding), set(job.participants.peers)
    else:
        voted = settlement.units.get(unit)
        run = settlement.run(unit)
        earlier = [*(voted.commits if voted else ()), *settlement.leases.claimants(unit, now)]
        shard = job.shards.members.get(settlement.shard(unit), ())
        members = set(job.participants.peers if terms.shards == 1 else shard)
    if (whole or terms.shards == 1) and now - job.first_seen < OPENING_MS:
        members.update(membership.volunteers())
    holders = [settlement.gateways.get(peer, peer) for peer in earlier]
    holders = list(dict.fromkeys(filter(usable, holders)))[:HOLDERS_MAX]
    proxies = sorted(filter(usable, members), key=lambda peer: claims.rank(terms.salt, run, peer))
    if connected:  # then this node is the proxy for all that rank behind it
        proxies = list(claims.ahead_of(terms.salt, run, node.me, proxies))
        if settlement.at_first == 1 and not whole:
            proxies = []
    if proxies and proxies[0] in holders and len(holders) == 1:
        holders = []  # saves a round trip
    return tuple(holders), tuple(proxies)


def keepers(node: NodeState, job: Job, pack: Digest) -> list[PeerId]:
    """Return the peers to ask for the inputs in a pack, because they host or keep it."""
    declared = job.custody.table.sources(pack, _usable(node, job))
    return list(dict.fromkeys((*node.upstream(), *declared)))[:KEEPERS_MAX]


def _usable(node: NodeState, job: Job) -> Callable[[PeerId], bool]:
    here, counting = node.membership.here, counts(job, node.standing)
    return lambda peer: here(peer) and peer != job.manifest.publisher and counting(peer)


def proxy_allowance(node: NodeState, job: Job, peer: PeerId) -> int:
    """Return how many of a job's inputs this node downloads for ``peer``, in all.

    The allowance grows with the peer's votes, so a key that does not work gets few.
    """
    settlement = job.settlement
    willing = node.custody_bytes and not node.still and node.membership.here(job.manifest.publisher)
    known = peer in job.participants.peers or peer in node.membership.volunteers()
    if not (willing and known and counts(job, node.standing)(peer)):
        return 0
    voters = [peer, *(one for one, gateway in settlement.gateways.items() if gateway == peer)]
    return sum(ALLOWANCE_FIRST + 2 * len(settlement.answered.get(one, ())) for one in voters)
