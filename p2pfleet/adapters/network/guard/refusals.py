"""Tell a peer why it is refused (``protocol/transport.md``).

The reason is the name of a protocol that both sides negotiate.
A non-member is then sent a more exact cause, and the evidence for it.
"""

from collections import OrderedDict
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn

import trio
from libp2p.io.utils import read_exactly
from libp2p.protocol_muxer.exceptions import MultiselectError
from libp2p.protocol_muxer.multiselect import Multiselect
from libp2p.protocol_muxer.multiselect_communicator import MultiselectCommunicator

from p2pfleet.adapters.network.guard.fault_isolation import reset_quietly
from p2pfleet.adapters.network.guard.rate_limits import MAX_TRACKED_PEERS, remember
from p2pfleet.adapters.network.identity import peer_of
from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.wire.names import (
    ADDRESS_FULL_PROTOCOL,
    FULL_PROTOCOL,
    MAX_MESSAGE_BYTES,
    NOT_MEMBER_PROTOCOL,
)
from p2pfleet.ports.network import MemberGate

RECENT_S = 120.0
"""Longer than the pause between two dials of a peer without a place."""
TELL_S = 5
_PART_BYTES = 32 * 1024  # fits into one Noise message
_PREFIX_BYTES, _CAUSE_BYTES, _EVIDENCE_MAX = 4, 32, 2


class NoPlace(MultiselectError):  # type: ignore[misc]
    """The peer chose a reason for a refusal instead of a muxer."""


class RefusalLog:
    """The last reason for each peer: a protocol's name, or the cause that a non-member is given."""

    def __init__(self) -> None:
        self._last: OrderedDict[PeerId, tuple[float, str]] = OrderedDict()

    def recent(self, seconds: float = RECENT_S) -> dict[PeerId, str]:
        """Return the reasons for the last ``seconds``, oldest first."""
        since = trio.current_time() - seconds
        return {peer: reason for peer, (at, reason) in self._last.items() if at > since}

    def note(self, peer: PeerId | None, reason: str) -> None:
        """Remember a refusal."""
        if peer is not None:
            remember(self._last, peer, (trio.current_time(), reason), MAX_TRACKED_PEERS)

    def forget(self, peer: PeerId) -> None:
        """Drop a peer's entry, if it has one."""
        self._last.pop(peer, None)


class Refusals:
    """Tells and hears the reasons, and keeps those that this node has ``given`` and ``got``."""

    def __init__(self, host: Any, gate: MemberGate | None) -> None:
        self._gate = gate
        self.given, self.got = RefusalLog(), RefusalLog()
        host.set_stream_handler(FULL_PROTOCOL, self._serve)
        muxers = host.get_network().upgrader.muxer_multistream
        reasons = FULL_PROTOCOL, ADDRESS_FULL_PROTOCOL if gate is None else NOT_MEMBER_PROTOCOL
        for reason in reasons:
            muxers.add_transport(reason, partial(_instead_of_muxer, reason))

    def placed(self, peer: PeerId) -> None:
        """Forget the refusals, because a session has opened."""
        self.given.forget(peer)
        self.got.forget(peer)

    async def tell_caller(self, secured: Any, identity: Any, reason: str) -> None:
        """Offer a caller ``reason`` as the only muxer."""
        if not secured.is_initiator:
            self.given.note(peer_of(identity), reason)
            await _tell(secured, reason)

    async def tell_non_member(self, secured: Any, identity: Any, proof: bytes) -> None:
        """Tell a caller why its ``proof`` does not admit it."""
        if self._gate is not None and (peer := peer_of(identity)) is not None:
            cause, evidence = self._gate.refusal(peer, proof)
            self.given.note(peer, cause)
            head = bytes([len(evidence)]) + cause.encode()
            await _tell(secured, NOT_MEMBER_PROTOCOL, (head, *evidence))

    async def hear(self, secured: Any, identity: Any, refusal: NoPlace) -> None:
        """Note why a dialled peer has refused this node, and give any evidence to the gate."""
        peer, reason = peer_of(identity), str(refusal)
        if reason != NOT_MEMBER_PROTOCOL or self._gate is None or peer is None:
            self.got.note(peer, reason)
            return
        with trio.move_on_after(2 * TELL_S), suppress(Exception):  # the library raises many kinds
            head = await _read(secured, _CAUSE_BYTES)
            count = min(head[0], _EVIDENCE_MAX)
            evidence = [await _read(secured, MAX_MESSAGE_BYTES) for _ in range(count)]
            self._gate.refused_by(peer, evidence)
            self.got.note(peer, head[1:].decode("ascii", "replace"))

    async def _serve(self, stream: Any) -> None:
        self.got.note(peer_of(stream.muxed_conn.peer_id), FULL_PROTOCOL)
        await reset_quietly(stream)


def _instead_of_muxer(reason: str, secured: Any, identity: Any) -> NoReturn:
    raise NoPlace(reason)


async def _read(secured: Any, limit: int) -> bytes:
    length = int.from_bytes(await read_exactly(secured, _PREFIX_BYTES), "big")
    if not 0 < length <= limit:
        raise Malformed(f"a refusal of {length} bytes")
    return bytes(await read_exactly(secured, length))


async def _tell(secured: Any, reason: str, messages: Sequence[bytes] = ()) -> None:
    # A peer may hang up, which is no failed handshake.
    with trio.move_on_after(2 * TELL_S), suppress(Exception):
        offer: Any = {reason: None}
        await Multiselect(offer).negotiate(MultiselectCommunicator(secured), TELL_S)
        data = b"".join(len(one).to_bytes(_PREFIX_BYTES, "big") + one for one in messages)
        for at in range(0, len(data), _PART_BYTES):
            await secured.write(data[at : at + _PART_BYTES])
        if data:
            await secured.read(1)  # closing first could discard what a relay still holds
