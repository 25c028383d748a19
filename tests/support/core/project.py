"""A project's description and its required version."""

from __future__ import annotations

from typing import Any

import msgspec
from msgspec.structs import replace

from p2pfleet.core import events as ev
from p2pfleet.core.inbound import message_event
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.rules.required import Required
from p2pfleet.core.state.node.consent import Consent
from p2pfleet.core.wire import messages as ms
from tests.core.bench import Bench
from tests.core.samples import CAPABILITY, NETWORK, OWNER, PAULA, description, record, seal, unseal

OWNED = Consent(CAPABILITY, owner=OWNER)
FIRST = description(PAULA, sequence=5)
DESCRIBED = msgspec.structs.replace(OWNED, description=FIRST)


def meet(bench: Bench, *peers: PeerId, minor: int = 4) -> list[Any]:
    told = []
    for peer in peers:
        hello = message_event(peer, ms.Hello(NETWORK, 1, 1, minor, record(peer).sealed), unseal)
        assert isinstance(hello, ev.HelloReceived)
        told += bench.tell(ev.PeerConnected(peer)) + bench.tell(hello)
    return told


NEWER = Required("0.6.1", "", "A hole")


def requiring(required, sequence=2, known=None):
    body = (known or description(PAULA)).description
    return seal(replace(body, sequence=sequence, addresses=(*body.addresses, *required.entries)))
