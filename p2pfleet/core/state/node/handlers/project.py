"""Spread a project's description and key changes, and tell a volunteer's name.

See ``protocol/projects.md`` and ``protocol/succession.md``.
"""

from collections.abc import Iterable

from p2pfleet.core import events as ev
from p2pfleet.core.effects import DropAcceptance, Effect, KeepDescription, KeepName, Report, Send
from p2pfleet.core.errors import Accept
from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.state.node.handlers import bans
from p2pfleet.core.state.node.handlers.consent import look_again
from p2pfleet.core.state.node.handlers.departures import drop_strangers
from p2pfleet.core.state.node.state import NodeState
from p2pfleet.core.wire.messages import MachineNamed, Named

TELLINGS = 3
"""How often one connection carries one description. It is too large to repeat for ever."""


def tell_all(node: NodeState, peers: tuple[PeerId, ...]) -> list[Effect]:
    """Send the description, and then the requirement, which may need its key changes."""
    return [*tell(node, peers), *node.consent.tell(peers), *_machine(node, peers)]


def _machine(node: NodeState, peers: tuple[PeerId, ...]) -> list[Effect]:
    """Send a worker's host name to the owner of a closed network."""
    owner = node.roster.terms.signer if node.machine_name and node.roster.closed else None
    able = tuple(peer for peer in peers if peer == owner)
    return [Send(able, MachineNamed(node.machine_name))] if able else []


def tell(node: NodeState, peers: tuple[PeerId, ...]) -> list[Effect]:
    """Send the description to those ``peers`` that may lack it, and the name to its readers."""
    known, told = node.consent.description, node.membership.described
    if known is None:
        return []
    lacking = tuple(peer for peer in peers if told.get(peer, 0) < TELLINGS)
    for peer in lacking:
        told[peer] = told.get(peer, 0) + 1
    effects: list[Effect] = [Send(lacking, known.message)] if lacking else []
    # An empty name is sent too: it may have been withdrawn while the reader was offline.
    return effects + _name(node, set(peers) & node.consent.name_readers, node.display_name)


def _name(node: NodeState, receivers: Iterable[PeerId], name: str) -> list[Effect]:
    peers = tuple(sorted(filter(node.membership.here, receivers)))
    return [Send(peers, Named(name))] if peers else []


def on_description(node: NodeState, event: ev.DescriptionReceived, now: Millis) -> list[Effect]:
    """Keep, forward and apply a newer description by the network's owner."""
    told, named = node.membership.described, node.consent.name_readers
    verdict = node.consent.describe(event.description, node.network, node.roster.terms.recovery)
    effects: list[Effect] = [] if event.source == node.me else [Report(event.source, verdict)]
    if isinstance(verdict, Accept):
        told.clear()
    if node.membership.here(event.source) and event.description == node.consent.description:
        told[event.source] = TELLINGS
    if not isinstance(verdict, Accept):
        return effects
    node.hosts.places.reports = {
        p: r for p, r in node.hosts.places.reports.items() if p in node.consent.hosts
    }
    return [
        KeepDescription(event.description.sealed),
        *effects,
        *tell(node, node.membership.present()),
        *_name(node, named - node.consent.name_readers, ""),
        *_follow_key(node, now),
        *bans.follow_description(node),
        *look_again(node, now),
    ]


def _follow_key(node: NodeState, now: Millis) -> list[Effect]:
    """Make a closed network's roster obey the project's current key."""
    roster, signer = node.roster, node.consent.signer
    if not (node.consent.changes and roster.closed) or signer is None:
        return []
    before, accepted = roster.terms.signer, sorted(roster.acceptances)
    roster.follow_key(signer, node.consent.retired)
    if signer == before:
        return []
    effects: list[Effect] = [DropAcceptance(*key) for key in accepted]
    effects += drop_strangers(node, now)
    if peers := node.membership.present():
        effects.append(Send(peers, roster.summary()))
    return effects


def on_name_chosen(node: NodeState, event: ev.NameChosen, now: Millis) -> list[Effect]:
    node.display_name = event.name
    node.hosts.places.named_at, node.targets_at = dict.fromkeys(node.connected_hosts(), now), now
    return _name(node, node.consent.name_readers, event.name)


def on_name(node: NodeState, event: ev.NameReceived, now: Millis) -> list[Effect]:
    """Keep a peer's name if this node is one of its readers. A withdrawal always counts."""
    if node.membership.here(event.peer) and (
        node.me in node.consent.name_readers or not event.name
    ):
        return [KeepName(event.peer, event.name)]
    return []
