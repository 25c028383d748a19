"""Name the kinds of messages by which a node counts its traffic."""

from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.wire.messages import Deliver, Message


def kind_of(message: Message, me: PeerId) -> str:
    """Name a message by its wire tag, or a ``Deliver`` by its body: "frame", "frame handed on"."""
    if isinstance(message, Deliver):
        tag = message.sealed.body[2:40].partition(b"/1/")[2]
        kind = next((name for name in _BODIES if tag.startswith(name.encode())), "deliver")
        return kind if message.sealed.signer == me else f"{kind} handed on"
    return str(type(message).__struct_config__.tag)


_BODIES = ("frame", "manifest", "peer", "receipt", "closure", "jobs", "snapshot", "members")
