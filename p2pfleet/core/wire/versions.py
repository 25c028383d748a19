"""Protocol version negotiation and forward compatibility.

A major version changes the meaning of bytes. A minor version only adds stream messages and trailing
fields, which older readers skip (``protocol/transport.md``). The goodbye message and the first
elements of a greeting are the same in all versions.
"""

from typing import Annotated, Any, get_args

import msgspec
from msgspec import Meta

from p2pfleet.core.errors import Malformed
from p2pfleet.core.wire.codec import decode
from p2pfleet.core.wire.messages import Goodbye, Hello, Message, SignedBody
from p2pfleet.core.wire.names import (
    MAX_MESSAGE_BYTES,
    PROTOCOL_MINOR,
    PROTOCOL_OLDEST,
    PROTOCOL_OLDEST_MINOR,
    PROTOCOL_VERSION,
)

_Version = Annotated[int, Meta(ge=0, le=65535)]
_LENGTHS: dict[str, int] = {
    str(kind.__struct_config__.tag): 1 + len(kind.__struct_fields__) for kind in get_args(Message)
}
_BODIES = frozenset(str(kind.__struct_config__.tag) for kind in get_args(SignedBody))
_parts = msgspec.msgpack.Decoder(list[msgspec.Raw])
_text = msgspec.msgpack.Decoder(str)
_version = msgspec.msgpack.Decoder(_Version)


class Versions(msgspec.Struct, frozen=True):
    """A node's range of major versions and newest minor version; ``goodbye`` if from a Goodbye."""

    oldest: int
    newest: int
    minor: int
    goodbye: bool = False

    @property
    def common(self) -> bool:
        """Whether this node shares a version with such a node."""
        is_recent = (self.newest, self.minor) >= (PROTOCOL_OLDEST, PROTOCOL_OLDEST_MINOR)
        return is_recent and self.oldest <= PROTOCOL_VERSION

    @property
    def newer(self) -> bool:
        """Whether such a node may send messages or fields that this version does not know."""
        return (self.newest, self.minor) > (PROTOCOL_VERSION, PROTOCOL_MINOR)


OURS = Versions(PROTOCOL_OLDEST, PROTOCOL_VERSION, PROTOCOL_MINOR)


def told_versions(data: bytes) -> Versions | None:
    """Return the versions in a Hello or Goodbye of any version; ``None`` for other data."""
    try:
        parts = _parts.decode(data[:MAX_MESSAGE_BYTES])
        tag = _text.decode(parts[0])
        place = {"hello": 2, "goodbye": 1}[tag]
        oldest, newest, minor = (_version.decode(part) for part in parts[place : place + 3])
    except msgspec.MsgspecError, ValueError, KeyError, IndexError, RecursionError:
        return None
    if oldest > newest:
        return None
    return Versions(oldest, newest, minor, goodbye=tag == "goodbye")


def read_newer(data: bytes) -> Message | None:
    """Decode a stream message of a newer minor version, dropping unknown trailing fields.

    Returns ``None`` for an unknown message type. Raises :class:`Malformed`.
    """
    if len(data) > MAX_MESSAGE_BYTES:
        raise Malformed(f"{len(data)} bytes where at most {MAX_MESSAGE_BYTES} are allowed")
    try:
        parts = _parts.decode(data)
        known = _LENGTHS.get(_text.decode(parts[0]))
    except (msgspec.MsgspecError, ValueError, IndexError, RecursionError) as error:
        raise Malformed(str(error)[:200]) from error
    if known is None:
        return None
    kept = parts[:known]
    head = bytes([0x90 | len(kept)])  # an array of less than 16 elements
    message: Message = decode(head + b"".join(kept), Message, MAX_MESSAGE_BYTES)
    return message


def unknown_body(body: bytes) -> bool:
    """Whether a signed body is of a kind that this version does not know."""
    try:
        tag = _text.decode(_parts.decode(body)[0])
    except msgspec.MsgspecError, ValueError, IndexError, RecursionError:
        return False
    return tag.startswith(f"p2pfleet/{PROTOCOL_VERSION}/") and tag not in _BODIES


def hello(network: Any, record: Any) -> Hello:
    return Hello(network, OURS.oldest, OURS.newest, OURS.minor, record)


def is_ahead(oldest: int) -> bool:
    """Whether a peer without a common version is too new for this node, rather than too old."""
    return oldest > PROTOCOL_VERSION


def goodbye(software: str, oldest: int) -> Goodbye:
    """Return the Goodbye for a peer whose oldest major version is ``oldest``.

    A peer that is too old is told the next major version, since only that makes it ask its owner
    for an upgrade.
    """
    if is_ahead(oldest):
        return Goodbye(OURS.oldest, OURS.newest, OURS.minor, software[:64])
    return Goodbye(OURS.newest + 1, OURS.newest + 1, 0, software[:64])


def upgrade_sentence(peers: int) -> str:
    """Return the warning for a user whose node is too old for ``peers`` of its peers."""
    many = "A peer needs" if peers == 1 else f"{peers} peers need"
    return f"{many} a newer version of the protocol: upgrade p2pfleet to take part with them"
