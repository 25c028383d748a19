"""A node of a closed network."""

from __future__ import annotations

from typing import Any

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.ids import Millis, NetworkId, PeerId, sha256
from p2pfleet.core.model.network import NetworkTerms
from p2pfleet.core.rules.closed import page_of
from p2pfleet.core.state.node.node import Node
from p2pfleet.core.wire import messages as ms
from tests.core.samples import ALICE, CONSENT, OWNER, WALL_MS, peer, record, seal, unseal

NETWORK = NetworkId(sha256(b"a closed network of tests"))
TERMS = NetworkTerms(NETWORK, closed=True, owner=OWNER)
NOW = Millis(1000)
KEY = peer("an invitation's key")
HOUR_MS = 3_600_000


def page(*entries: tuple[PeerId, bool], sequence: int = 1) -> list[Any]:
    """Events' bodies: the pages that say this, all of one sequence."""
    found = []
    for number in sorted({page_of(key) for key, _ in entries}):
        rows = sorted(
            (ms.MemberEntry(key, "", admitted) for key, admitted in entries
             if page_of(key) == number),
            key=lambda one: one.peer,
        )  # fmt: skip
        body = ms.Members(NETWORK, OWNER, number, sequence, WALL_MS, tuple(rows))
        found.append(unseal(seal(body)))
    return found


def admission(who: PeerId, uses: int = 1, key: PeerId = KEY, life_ms: int = HOUR_MS) -> Any:
    body = ms.Invitation(NETWORK, OWNER, key, "guest", uses, WALL_MS, WALL_MS + life_ms)
    return unseal(seal(ms.Admission(NETWORK, key, who, seal(body))))


def acceptance(by: PeerId, who: PeerId, at: int, uses: int = 1) -> Any:
    return unseal(seal(ms.Acceptance(NETWORK, by, WALL_MS + at, admission(who, uses).sealed)))


def closed_node(*members: PeerId, me: PeerId = ALICE, vouched: tuple[PeerId, ...] = ()) -> Node:
    node = Node.create(me, NETWORK, 0, ("publisher",), CONSENT, TERMS, vouched)
    node.handle(ev.Started(1, WALL_MS, "", ()), NOW)
    for one in page(*((member, True) for member in (me, *members))):
        node.handle(ev.MembersReceived(me, one), NOW)
    node.handle(ev.RestoreFinished(), NOW)
    return node


def meets(node: Node, other: PeerId) -> list[ef.Effect]:
    node.handle(ev.PeerConnected(other, ""), NOW)
    hello = record(other, network=NETWORK)
    return node.handle(ev.HelloReceived(other, hello), NOW)


def told(effects: list[ef.Effect], other: PeerId) -> list[ms.Sealed]:
    return [
        effect.message.sealed
        for effect in effects
        if isinstance(effect, ef.Send)
        and other in effect.peers
        and isinstance(effect.message, ms.Deliver)
    ]
