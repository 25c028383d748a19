"""Forget peers that have disconnected, or that a closed network no longer admits."""

from p2pfleet.core.effects import Effect, Reconsider
from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.state.node.state import NodeState
from p2pfleet.core.state.voting.leases import GRACE_MS


def gone(node: NodeState, peer: PeerId, now: Millis) -> None:
    """Forget a disconnected peer. Its leases last for a grace period."""
    node.membership.disconnect(peer)
    node.hosts.places.reports.pop(peer, None)
    if peer in node.consent.hosts:
        node.targets_at = now
    node.skew.left(peer)
    node.repair.forget(peer)
    node.roster.forget(peer)
    for known in node.jobs.values():
        known.left(peer)
        known.settlement.leases.vanished(peer, Millis(now + GRACE_MS))


def drop_strangers(node: NodeState, now: Millis) -> list[Effect]:
    """Disconnect from the peers that a change of the roster has removed."""
    for peer in [one for one in node.membership.connected if not node.roster.knows(one)]:
        gone(node, peer, now)
    return [Reconsider()]
