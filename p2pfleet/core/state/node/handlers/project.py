"""Spread a project's description and key changes, and tell a volunteer's name.

See ``protocol/projects.md`` and ``protocol/succession.md``.
"""

from __future__ import annotations

from collections.abc import Iterable

from p2pfleet.core import events as ev
from p2pfleet.core.effects import DropAcceptance, Effect, KeepDescription, KeepName, Report, Send
from p2pfleet.core.errors import Accept
from p2pfleet.core.model.ids import Millis, PeerId
from p2pfleet.core.state.node.handlers import bans
from p2pfleet.core.state.node.handlers.consent import look_again
from p2pfleet.core.state.node.handlers.departures import drop_strangers
from p2pfleet.core.state.node.state import NodeState
from p2pfleet.core.wire.messages import Deliver, MachineNamed, Named, Succession
from p2pfleet.core.wire.verified import VerifiedDescription

TELLINGS = 3
"""How often one connection carries one description. It is too large to repeat for ever."""


def readers(node: NodeState, peers: Iterable[PeerId]) -> tuple[PeerId, ...]:
    """Return those ``peers`` that can verify what the owner's key signs.

    An older node knows only the first key, and penalises whoever sends it another's signature.
    """
    if not node.consent.retired:
        return tuple(peers)
    return tuple(peer for peer in peers if peer in node.membership.empowered)


def tell_all(node: NodeState, peers: tuple[PeerId, ...]) -> list[Effect]:
    """Send the description, and then the requirement, which may need its key changes."""
    return [*tell(node, peers), *node.consent.tell(readers(node, peers)), *_machine(node, peers)]


def _machine(node: NodeState, peers: tuple[PeerId, ...]) -> list[Effect]:
    """Send a worker's host name to the owner of a closed network."""
    owner = node.roster.terms.signer if node.machine_name and node.roster.closed else None
    able = tuple(peer for peer in peers if peer == owner and peer in node.membership.fleet_aware)
    return [Send(able, MachineNamed(node.machine_name))] if able else []


def tell(node: NodeState, peers: Iterable[PeerId]) -> list[Effect]:
    """Send the description to those ``peers`` that may lack it, and the name to its readers."""
    known, told = node.consent.description, node.membership.described
    if known is None:
        return []
    able = [peer for peer in peers if peer in told]
    lacking = tuple(peer for peer in able if told[peer] < TELLINGS)
    for peer in lacking:
        told[peer] += 1
    effects = _describe(node, known, lacking)
    # An empty name is sent too: it may have been withdrawn while the reader was offline.
    return effects + _name(node, set(able) & node.consent.name_readers, node.display_name)


def _describe(
    node: NodeState, known: VerifiedDescription, peers: tuple[PeerId, ...]
) -> list[Effect]:
    """Send a Succession where there is one, and the first key's description to the other peers."""
    empowered = tuple(p for p in peers if known.changes and p in node.membership.empowered)
    effects: list[Effect] = []
    if empowered:
        changes = tuple(one.sealed for one in known.changes)
        parting = None if known.parting is None else known.parting.sealed
        effects.append(Send(empowered, Succession(changes, known.sealed, parting)))
    plain = known.parting if node.consent.retired else known
    if plain is not None and (others := tuple(p for p in peers if p not in empowered)):
        effects.append(Send(others, Deliver(plain.sealed)))
    return effects


def _name(node: NodeState, receivers: Iterable[PeerId], name: str) -> list[Effect]:
    peers = tuple(sorted(peer for peer in receivers if peer in node.membership.described))
    return [Send(peers, Named(name))] if peers else []


def on_description(node: NodeState, event: ev.DescriptionReceived, now: Millis) -> list[Effect]:
    """Keep, forward and apply a newer description by the network's owner."""
    told, named = node.membership.described, node.consent.name_readers
    verdict = node.consent.describe(event.description, node.network, node.roster.terms.recovery)
    effects: list[Effect] = [] if event.source == node.me else [Report(event.source, verdict)]
    if isinstance(verdict, Accept):
        told.update(dict.fromkeys(told, 0))
    if event.source in told and event.description == node.consent.description:
        told[event.source] = TELLINGS
    if not isinstance(verdict, Accept):
        return effects
    node.places.reports = {p: r for p, r in node.places.reports.items() if p in node.consent.hosts}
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
    if peers := readers(node, node.membership.present()):
        effects.append(Send(peers, roster.summary()))
    return effects


def on_name_chosen(node: NodeState, event: ev.NameChosen, now: Millis) -> list[Effect]:
    node.display_name = event.name
    node.places.named_at, node.targets_at = dict.fromkeys(node.connected_hosts(), now), now
    return _name(node, node.consent.name_readers, event.name)


def on_name(node: NodeState, event: ev.NameReceived, now: Millis) -> list[Effect]:
    """Keep a peer's name if this node is one of its readers. A withdrawal always counts."""
    if node.membership.here(event.peer) and (
        node.me in node.consent.name_readers or not event.name
    ):
        return [KeepName(event.peer, event.name)]
    return []
