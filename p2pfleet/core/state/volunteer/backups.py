"""Backup executions: at the end of a job, idle slots repeat the units that late peers hold.

This is BitTorrent's endgame mode, or MapReduce's backup tasks (``protocol/claims.md``). It is a
local decision: a late peer's claims stay valid, and its answers count.
"""

from p2pfleet.core.model.decoding import GROUP_UNITS
from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.rules import claims as rule
from p2pfleet.core.state.voting import budget
from p2pfleet.core.state.voting.settlement import Counts, Settlement


def late_peers(
    settlement: Settlement, me: PeerId, slots: int, mean_ms: float, now: Millis
) -> frozenset[PeerId]:
    """Return the peers whose claims take much longer than this volunteer would."""
    leases = settlement.leases
    at_once = slots * GROUP_UNITS if settlement.drafting else slots
    own_ms = max(mean_ms, leases.paces[me].needs_ms(at_once) if me in leases.paces else 0)
    if settlement.drafting:  # checking a draft is quick, and says little about generating one
        own_ms = max(own_ms, leases.lease_ms / rule.LATE_TIMES)
    return frozenset(
        peer
        for peer, held in leases.holding.items()
        if held
        and peer != me
        and rule.is_late(now - (pace := leases.paces[peer]).since, pace.needs_ms(len(held)), own_ms)
    )


def wanted(
    settlement: Settlement, number: int, late: frozenset[PeerId], now: Millis, counts: Counts
) -> bool:
    """Whether a unit needs a replica if the claims of the ``late`` peers are left out."""
    leases = settlement.leases
    claimants = leases.claimants(number, now)
    if late.isdisjoint(claimants) or not budget.ample(settlement, settlement.shard(number)):
        return False
    unit = settlement.units.get(number)
    workers = {*claimants, *(unit.commits if unit else ()), *(unit.failures if unit else ())}
    begun = sum(map(counts, workers)) + leases.stopped.get(number, 0)
    if begun >= rule.executions_max(settlement.of_newcomers, settlement.manifest.stop.replicas_max):
        return False
    return settlement.missing(number, settlement.flying(number, now, counts, late), now) > 0
