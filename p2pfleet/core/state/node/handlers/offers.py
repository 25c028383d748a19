"""Ask volunteers for their offers, and answer such requests (``protocol/offers.md``)."""

from __future__ import annotations

from p2pfleet.core import events as ev
from p2pfleet.core.effects import Effect, Send
from p2pfleet.core.model.ids import Millis
from p2pfleet.core.state.node.handlers import Table
from p2pfleet.core.state.node.state import NodeState
from p2pfleet.core.wire.messages import Offer, OfferWanted


def _ask(node: NodeState, event: ev.OffersWanted, now: Millis) -> list[Effect]:
    peers = tuple(p for p in node.membership.candidates() if p not in node.membership.older)
    return [Send(peers, OfferWanted())] if peers else []


def _answer(node: NodeState, event: ev.OfferRequested, now: Millis) -> list[Effect]:
    """Every reason for not working gives the same answer, so the peer cannot tell them apart."""
    if not node.membership.here(event.peer) or "volunteer" not in node.roles:
        return []
    working = node.slots > 0 and node.permission.takes_units and not (node.still or node.stopping)
    welcome = node.consent.serves(event.peer) and node.refused.get(event.peer, 0) <= now
    offer = Offer(node.consent.most, node.consent.accepts, working and welcome)
    return [Send((event.peer,), offer)]


def _received(node: NodeState, event: ev.OfferReceived, now: Millis) -> list[Effect]:
    if node.membership.here(event.peer):
        node.membership.offers[event.peer] = (now, event.offer)
    return []


HANDLERS: Table = {
    ev.OfferReceived: _received,
    ev.OfferRequested: _answer,
    ev.OffersWanted: _ask,
}
