"""Detect another process that runs with this node's key, as after a data folder was copied.

Each process has its own Noise static key. A peer that is connected to two processes with one
identity passes a challenge from each to the other, and a node that hears its own peer id on the LAN
handshakes with that address. Either way the proof is fresh and made with the node's own key, so
no other peer can forge or replay it (``protocol/identity.md``).
"""

import logging
import math
import secrets
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import trio
from multiaddr import Multiaddr

from p2pfleet.adapters.network.guard.fault_isolation import Tasks, describe, reset_quietly, shielded
from p2pfleet.adapters.network.nat.circuit import finish
from p2pfleet.adapters.network.streams import (
    StreamFailed,
    open_stream_on,
    read_exactly,
    write_with_timeout,
)
from p2pfleet.core.model.ids import NetworkId
from p2pfleet.core.wire.names import COPIES_PROTOCOL

logger = logging.getLogger(__name__)

CHALLENGE_BYTES = 16
PROCESS_BYTES = 16
ANSWER_BYTES = PROCESS_BYTES + 64
EXCHANGE_S = 20.0
REPEAT_S = 30.0
PROOF_LIFE_S = 180.0
_LOOK_S = 0.5
_PREFIX = b"p2pfleet-copies-1:"
_LAN_CHECKS_MAX = 8


def _static_key(secured: Any) -> bytes:
    return bytes(secured.remote_permanent_pubkey.to_bytes())


class CopyDetector:
    """Finds copies of this node, and helps the copies of a peer to find each other.

    ``pair`` is the node's identity, and ``static_key`` the public Noise key of this process.
    """

    def __init__(
        self, host: Any, network: NetworkId, pair: Any, static_key: bytes, tasks: Tasks
    ) -> None:
        self._host = host
        self._swarm = host.get_network()
        self._prefix = _PREFIX + network
        self._pair = pair
        self._static_key = static_key
        self._tasks = tasks
        self._process = secrets.token_bytes(PROCESS_BYTES)
        self._proven_until = -math.inf
        self._introducing: set[Any] = set()
        self._checking: set[str] = set()
        host.set_stream_handler(COPIES_PROTOCOL, self.serve)

    @property
    def copied(self) -> bool:
        """Whether another process has recently proved that it has this node's key."""
        return trio.current_time() < self._proven_until

    def _proven(self) -> None:
        self._proven_until = trio.current_time() + PROOF_LIFE_S

    async def serve(self, stream: Any) -> None:
        """Send a challenge, answer the one that the peer passes on, and check the answer."""
        try:
            with trio.move_on_after(EXCHANGE_S), suppress(StreamFailed):
                challenge = secrets.token_bytes(CHALLENGE_BYTES)
                theirs = await _exchange(stream, challenge)
                signature = self._pair.private_key.sign(self._prefix + theirs + self._process)
                answer = await _exchange(stream, self._process + signature)
                process, signature = answer[:PROCESS_BYTES], answer[PROCESS_BYTES:]
                signed = self._prefix + challenge + process
                if process != self._process and self._pair.public_key.verify(signed, signature):
                    self._proven()
                await finish(stream)
        finally:
            await reset_quietly(stream)

    # ---- copies of a peer --------------------------------------------------------------------

    def connected(self, identity: Any) -> None:
        """Start introducing a peer's processes to each other, if it now has two."""
        if identity not in self._introducing and self._two_processes(identity):
            self._introducing.add(identity)
            self._tasks.start_soon(self._keep_introducing, identity)

    def _two_processes(self, identity: Any) -> list[Any]:
        """Return a connection to each of two processes of a peer, or nothing."""
        live = (one for one in self._swarm.get_connections(identity) if not one.is_closed)
        by_key = {_static_key(one.muxed_conn.secured_conn): one for one in live}
        return list(by_key.values())[-2:] if len(by_key) > 1 else []

    async def _keep_introducing(self, identity: Any) -> None:
        both_answered = False
        try:
            while connections := self._two_processes(identity):
                both_answered |= await self._introduce(connections)
                with trio.move_on_after(REPEAT_S):
                    while self._two_processes(identity):  # noqa: ASYNC110
                        await trio.sleep(_LOOK_S)
        finally:
            self._introducing.discard(identity)
        if both_answered:
            # The process that remains may be the one that was never greeted: it has to reconnect.
            for connection in list(self._swarm.get_connections(identity)):
                await connection.close()

    async def _introduce(self, connections: Sequence[Any]) -> bool:
        """Pass challenges and answers between two connections; return whether both took part."""
        streams: list[Any] = []
        try:
            with trio.move_on_after(EXCHANGE_S):
                for one in connections:
                    streams.append(
                        await open_stream_on(self._host, one, COPIES_PROTOCOL, EXCHANGE_S)
                    )
                for length in (CHALLENGE_BYTES, ANSWER_BYTES):
                    said = [await read_exactly(stream, length) for stream in streams]
                    for stream, data in zip(streams, reversed(said), strict=True):
                        await write_with_timeout(stream, data, EXCHANGE_S)
                for stream in streams:
                    await finish(stream)
                return True
        except StreamFailed as error:  # usually the peer has restarted, and one connection is dead
            logger.debug("introducing two processes of a peer: %s", error)
        finally:
            for stream in streams:
                await reset_quietly(stream)
        return False

    # ---- copies on the LAN -------------------------------------------------------------------

    def heard_at(self, addresses: Sequence[str]) -> None:
        """Check addresses at which the LAN announces this node's peer id."""
        for address in addresses:
            if address not in self._checking and len(self._checking) < _LAN_CHECKS_MAX:
                self._checking.add(address)
                self._tasks.start_soon(self._keep_checking, address)

    async def _keep_checking(self, address: str) -> None:
        try:
            failures = 0
            while failures < 2:  # a node refuses handshakes until it has started
                if await self._is_copy(Multiaddr(address)):
                    failures = 0
                    self._proven()
                else:
                    failures += 1
                await trio.sleep(REPEAT_S)
        finally:
            self._checking.discard(address)

    async def _is_copy(self, address: Any) -> bool:
        """Whether another process completes a handshake there with this node's identity."""
        raw = None
        try:
            with trio.fail_after(EXCHANGE_S):
                raw = await self._swarm.transport_manager.transport_for_dialing(address).dial(
                    address
                )
                secured = await self._swarm.upgrader.upgrade_security(
                    raw, True, self._host.get_id()
                )
            return _static_key(secured) != self._static_key
        except Exception as error:  # the library raises many kinds
            logger.debug("no copy of this node at %s: %s", address, describe(error))
            return False
        finally:
            if raw is not None:
                with shielded(1.0), suppress(Exception):
                    await raw.close()


async def _exchange(stream: Any, data: bytes) -> bytes:
    """Write ``data``, and read as many bytes."""
    await write_with_timeout(stream, data, EXCHANGE_S)
    return await read_exactly(stream, len(data))
