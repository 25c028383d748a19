"""Count the traffic that this node sends and receives."""

from __future__ import annotations

import msgspec

from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.wire.messages import Deliver, Message


def kind_of(message: Message, me: PeerId) -> str:
    """The name of a message on the wire; of one that delivers, what it delivers, and whether that
    is another's ("frame", "frame handed on")."""
    if isinstance(message, Deliver):
        tag = message.sealed.body[2:40].partition(b"/1/")[2]
        kind = next((name for name in _BODIES if tag.startswith(name.encode())), "deliver")
        return kind if message.sealed.signer == me else f"{kind} handed on"
    return str(type(message).__struct_config__.tag)


_BODIES = ("frame", "manifest", "peer", "receipt", "closure", "jobs", "snapshot", "members")


class Traffic(msgspec.Struct):
    """Messages and their bytes since the start, before libp2p packs them; without blobs.

    ``kinds`` is how many of those sent were of each kind.
    """

    sent: int = 0
    sent_bytes: int = 0
    received: int = 0
    received_bytes: int = 0
    kinds: dict[str, int] = {}

    @property
    def octets(self) -> int:
        """All bytes, both ways."""
        return self.sent_bytes + self.received_bytes

    def says(self, kind: str, octets: int) -> None:
        """A message was handed to the network for one peer."""
        self.kinds[kind] = self.kinds.get(kind, 0) + 1
        self.sent += 1
        self.sent_bytes += octets

    def hears(self, octets: int) -> None:
        """A message or an announcement came."""
        self.received += 1
        self.received_bytes += octets
