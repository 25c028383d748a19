"""Handle the bans of this node, of publishers and of the project's owner (``protocol/bans.md``)."""

from collections.abc import Iterable

from p2pfleet.core import events as ev
from p2pfleet.core.effects import Effect, Report, ReviewBans, Send
from p2pfleet.core.errors import Reject
from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.rules.hosts import kept_before
from p2pfleet.core.state.node.bans import replace_bans
from p2pfleet.core.state.node.handlers.advance import advance
from p2pfleet.core.state.node.state import NodeState
from p2pfleet.core.wire.messages import Deliver, KeptBans

BANNED = "its publisher has banned this node"


def on_changed(node: NodeState, event: ev.BansChanged, now: Millis) -> list[Effect]:
    """Replace this node's bans. Each of its jobs applies them in its next round."""
    node.ban_lists.applied = event
    own = [job for job in node.jobs.values() if job.own]
    return [effect for job in own for effect in advance(node, job, now)]


def on_received(node: NodeState, event: ev.BannedReceived, now: Millis) -> list[Effect]:
    """Replace the peers that a job's publisher has banned."""
    job = node.jobs.get(event.job)
    if job is None:
        return []
    if event.peer != job.manifest.publisher:
        return [Report(event.peer, Reject("only its publisher bans peers from a job"))]
    if job.reason == BANNED:
        job.reason = ""
    effects = replace_bans(node, job, frozenset(event.peers), now)
    if (volunteer := job.volunteer) is not None:
        volunteer.rescan_at = None
        if node.me in event.peers:
            job.reason = BANNED
            released, withdrawn = volunteer.leases.give_back(job.settlement, volunteer.held)
            job.write(released, now)
            effects += withdrawn
    return effects + advance(node, job, now)


def on_list(node: NodeState, event: ev.BanListReceived, now: Millis) -> list[Effect]:
    """Keep a newer list by the project's owner, and forward it. The sender's copy confirms it."""
    offered, known = event.bans.bans, node.ban_lists.of_owner
    if offered.network != node.network:
        return [Report(event.source, Reject("the bans belong to another network"))]
    if event.before_ms:
        return _on_kept(node, event)
    # No verdict: the sender may hold another description, with another key or other readers.
    if offered.owner != node.consent.signer or node.me not in node.consent.name_readers:
        return []
    if event.source in node.consent.hosts:
        node.ban_lists.at_hosts[event.source] = offered.sequence
    if known is not None and offered.sequence <= known.bans.sequence:
        return []
    node.ban_lists.of_owner = event.bans
    return [ReviewBans(), *_deliver(node, node.membership.present())]


def _on_kept(node: NodeState, event: ev.BanListReceived) -> list[Effect]:
    """Take an earlier key's list only on a host's word that it arrived in time."""
    consent, known = node.consent, node.ban_lists.of_earlier_key
    if event.source not in consent.hosts or node.me not in (event.source, consent.signer):
        return []
    if event.before_ms != _cutoff(node) or event.bans.bans.owner not in consent.retired:
        return []
    if known is not None and event.bans.bans.sequence <= known.bans.sequence:
        return []
    node.ban_lists.of_earlier_key = event.bans
    return [ReviewBans(), *_deliver_kept(node, node.membership.present())]


def _cutoff(node: NodeState) -> int:
    known = node.consent.description
    return 0 if known is None else kept_before(known.description.addresses)


def on_blocks(node: NodeState, event: ev.BlocksReceived, now: Millis) -> list[Effect]:
    """As a host, tell the owner where the visitors come from; as the owner, note it."""
    owner = node.consent.signer
    if event.peer not in node.consent.hosts or node.me not in (event.peer, owner):
        return []
    if node.ban_lists.host_blocks.get(event.peer) == event.blocks:
        return []
    node.ban_lists.host_blocks[event.peer] = event.blocks
    return (
        _tell_blocks(node, node.membership.present()) if event.peer == node.me else [ReviewBans()]
    )


def follow_description(node: NodeState) -> list[Effect]:
    """Adapt the bans to a new description, and tell its new readers."""
    node.ban_lists.follow_description(node.consent.signer, node.consent.hosts)
    return [ReviewBans(), *tell(node, node.membership.present())]


def tell(node: NodeState, peers: tuple[PeerId, ...]) -> list[Effect]:
    """Send the owner's bans and a host's address blocks to those ``peers`` that may have them."""
    return _deliver(node, peers) + _deliver_kept(node, peers) + _tell_blocks(node, peers)


def _deliver_kept(node: NodeState, peers: tuple[PeerId, ...]) -> list[Effect]:
    owner, kept = node.consent.signer, node.ban_lists.of_earlier_key
    if kept is None or owner is None or owner not in peers:
        return []
    return [Send((owner,), KeptBans(_cutoff(node), kept.sealed))]


def _deliver(node: NodeState, peers: Iterable[PeerId]) -> list[Effect]:
    if node.ban_lists.of_owner is None:
        return []
    readers = node.consent.name_readers.intersection(peers)
    return (
        [Send(tuple(sorted(readers)), Deliver(node.ban_lists.of_owner.sealed))] if readers else []
    )


def _tell_blocks(node: NodeState, peers: tuple[PeerId, ...]) -> list[Effect]:
    owner, blocks = node.consent.signer, node.ban_lists.host_blocks.get(node.me)
    if blocks is None or owner is None or owner not in peers:
        return []
    return [Send((owner,), blocks)]
