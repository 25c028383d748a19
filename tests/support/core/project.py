"""A project's description and its required version."""

from __future__ import annotations

from typing import Any

import msgspec
from msgspec.structs import replace

from p2pfleet.core import events as ev
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.rules.required import Required
from p2pfleet.core.state.node.consent import Consent
from tests.core.bench import Bench
from tests.core.samples import CAPABILITY, OWNER, PAULA, description, record, seal

OWNED = Consent(CAPABILITY, owner=OWNER)
FIRST = description(PAULA, sequence=5)
DESCRIBED = msgspec.structs.replace(OWNED, description=FIRST)


def meet(bench: Bench, *peers: PeerId) -> list[Any]:
    told = []
    for peer in peers:
        hello = ev.HelloReceived(peer, record(peer))
        told += bench.tell(ev.PeerConnected(peer)) + bench.tell(hello)
    return told


NEWER = Required("0.6.1", "", "A hole")


def requiring(required, sequence=2, known=None):
    body = (known or description(PAULA)).description
    return seal(replace(body, sequence=sequence, addresses=(*body.addresses, *required.entries)))
