"""Message framing and circuits, shared by circuit relay v2, DCUtR and AutoNAT v1.

Messages are protobuf with a varint length prefix. A circuit is a stream that carries a whole
connection through a relay. It is encrypted and multiplexed end to end, so the relay can only count
its bytes or cut it.
"""

import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import trio
from libp2p.connection_types import ConnectionType
from libp2p.io.abc import ReadWriteCloser
from libp2p.io.exceptions import ConnectionClosedError
from libp2p.network.connection.raw_connection import RawConnection
from libp2p.utils import encode_varint_prefixed
from multiaddr import Multiaddr

from p2pfleet.adapters.network.addresses import is_relayed
from p2pfleet.adapters.network.guard.fault_isolation import describe, reset_quietly, suppressed
from p2pfleet.adapters.network.streams import (
    StreamFailed,
    TooLong,
    read_exactly,
    read_some,
    write_with_timeout,
)

logger = logging.getLogger(__name__)

HOP = "/libp2p/circuit/relay/0.2.0/hop"
STOP = "/libp2p/circuit/relay/0.2.0/stop"
PUNCH = "/libp2p/dcutr"
REACH = "/libp2p/autonat/1.0.0"
IDENTIFY = "/ipfs/id/1.0.0"

MAX_MESSAGE_BYTES = 4096
_READ_BYTES = 64 * 1024


class Refused(Exception):
    """The peer refused a request, or sent a malformed or unexpected message."""


@asynccontextmanager
async def serving(stream: Any, what: str) -> AsyncIterator[None]:
    """Reset ``stream`` after the block. A peer's failure or bad message is only logged."""
    try:
        yield
    except (StreamFailed, TooLong, Refused, ValueError) as error:
        logger.debug("%s: %s", what, describe(error))
    finally:
        await reset_quietly(stream)


async def write_message(stream: Any, message: Any, seconds: float = 10.0) -> None:
    """Write one message. Raises :class:`StreamFailed`."""
    data = message.SerializeToString()
    assert len(data) < MAX_MESSAGE_BYTES
    await write_with_timeout(stream, encode_varint_prefixed(data), seconds)


async def read_message[M](
    stream: Any, kind: type[M], seconds: float = 10.0, most: int = MAX_MESSAGE_BYTES
) -> M:
    """Read one message, and not a byte beyond it.

    Raises :class:`StreamFailed` (also when it takes too long), :class:`TooLong`, and
    :class:`Refused` when it is no such message.
    """
    message: Any = kind()
    try:
        with trio.fail_after(seconds):
            length = shift = 0
            while True:
                (byte,) = await read_exactly(stream, 1)
                length |= (byte & 127) << shift
                if byte < 128:
                    break
                shift += 7
                if shift > 14:
                    raise TooLong("a length that is too long")
            if length > most:
                raise TooLong(f"a message of {length} bytes where at most {most} are allowed")
            data = await read_exactly(stream, length)
    except trio.TooSlowError as error:
        raise StreamFailed("no answer") from error
    try:
        message.ParseFromString(data)
    except Exception as error:  # protobuf's own kinds
        raise Refused("a malformed message") from error
    return message  # type: ignore[no-any-return]


async def finish(stream: Any) -> None:
    """Close a stream, and wait up to two seconds for the peer to close its side. A reset could
    overtake the last message."""
    with trio.move_on_after(2.0), suppressed("the end of a conversation"):
        await stream.close()
        await read_some(stream, 1)


class CircuitStream(ReadWriteCloser):  # type: ignore[misc]
    """Adapts a stream to a relay to the byte stream that a libp2p connection is built on."""

    def __init__(self, stream: Any, stall_s: float) -> None:
        self._stream = stream
        self._stall_s = stall_s
        self._writing = trio.Lock()

    async def read(self, n: int | None = None) -> bytes:
        """The next bytes; none at the end."""
        try:
            return await read_some(self._stream, _READ_BYTES if n is None else n)
        except StreamFailed as error:
            raise ConnectionClosedError(str(error), transport="circuit") from error

    async def write(self, data: bytes) -> None:
        """Write all of ``data``, unless the relay stalls."""
        async with self._writing:
            try:
                await write_with_timeout(self._stream, data, self._stall_s)
            except StreamFailed as error:
                raise ConnectionClosedError(str(error), transport="circuit") from error

    async def close(self) -> None:
        """End the circuit."""
        await reset_quietly(self._stream)

    def get_remote_address(self) -> tuple[str, int] | None:
        """Return ``None``: the relay hides the peer's address."""
        return None


def circuit_connection(stream: Any, relay_address: str, dialled: bool, stall_s: float) -> Any:
    """A raw connection over a circuit; ``relay_address`` ends in ``/p2p-circuit``."""
    return RawConnection(
        CircuitStream(stream, stall_s),
        dialled,
        ConnectionType.RELAYED,
        [Multiaddr(relay_address)],
    )


def relayed(connection: Any) -> bool:
    """Whether a connection of the swarm leads through a relay."""
    return any(is_relayed(one) for one in connection.get_transport_addresses())


def remote_endpoint(connection: Any) -> tuple[str, int] | None:
    """The other end's address, of a direct connection."""
    if relayed(connection):
        return None
    found: tuple[str, int] | None = connection.muxed_conn.get_remote_address()
    return found
