"""Exchange status between machines that have the same owner.

A listed peer, authenticated by the connection, opens a stream and reads one message. Streams from
other peers are reset without a reply.
"""

import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import trio

from p2pfleet.adapters.network.guard.fault_isolation import refused
from p2pfleet.adapters.network.identity import library_id, peer_of
from p2pfleet.adapters.network.nat.circuit import finish, serving
from p2pfleet.adapters.network.streams import (
    StreamFailed,
    TooLong,
    frame,
    one_exchange,
    read_message,
    write_with_timeout,
)
from p2pfleet.core.model.ids import PeerId, short_peer
from p2pfleet.core.wire.names import MACHINES_PROTOCOL
from p2pfleet.core.wire.own_machines import MAX_REPORT_BYTES
from p2pfleet.ports.network import PeerGone

logger = logging.getLogger(__name__)

ANSWER_S = 10.0


class OwnMachines:
    """Client and server of the protocol. Every node offers it, so that it does not reveal which
    owners have several machines."""

    def __init__(self, host: Any) -> None:
        self._host = host
        self.peers: frozenset[PeerId] = frozenset()
        self._report: Callable[[], Awaitable[bytes]] | None = None
        host.set_stream_handler(MACHINES_PROTOCOL, self.serve)

    def accompany(self, peers: Sequence[PeerId], report: Callable[[], Awaitable[bytes]]) -> None:
        """Set the owner's machines, and the function that makes the status for them."""
        self.peers, self._report = frozenset(peers), report

    async def serve(self, stream: Any) -> None:
        """The stream handler."""
        identity = stream.muxed_conn.peer_id
        async with serving(stream, "telling an own machine"):
            if self._report is None or peer_of(identity) not in self.peers:
                refused(
                    identity,
                    "asked for this machine's status, but is not one of its owner's machines",
                )
                return
            with trio.move_on_after(ANSWER_S):
                await write_with_timeout(stream, frame(await self._report()), ANSWER_S)
                await finish(stream)

    async def ask(self, peer: PeerId) -> bytes | None:
        """Return the status of ``peer``; ``None`` if it is connected but refuses.

        Raises :class:`PeerGone` when it is not connected, or does not answer in time.
        """
        identity = library_id(peer)
        with trio.move_on_after(ANSWER_S):
            try:
                async with one_exchange(
                    self._host, identity, MACHINES_PROTOCOL, ANSWER_S
                ) as stream:
                    return await read_message(stream, MAX_REPORT_BYTES)
            except (StreamFailed, TooLong) as error:
                logger.debug("asking an own machine: %s", error)
                connections = self._host.get_network().get_connections(identity)
                if all(one.is_closed for one in connections):
                    raise PeerGone(f"{short_peer(peer)} is not connected") from error
                return None  # a reset may overtake the protocol negotiation's reply
        raise PeerGone(f"{short_peer(peer)} does not answer")
