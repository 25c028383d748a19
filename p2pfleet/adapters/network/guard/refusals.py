"""Tell a peer why a host has no place for it (``protocol/hosts.md``).

The reason is the name of a protocol that both sides negotiate, so an older peer reads nothing new.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn

import trio
from libp2p.protocol_muxer.exceptions import MultiselectError
from libp2p.protocol_muxer.multiselect import Multiselect
from libp2p.protocol_muxer.multiselect_communicator import MultiselectCommunicator

from p2pfleet.adapters.network.guard.fault_isolation import reset_quietly
from p2pfleet.adapters.network.guard.rate_limits import MAX_TRACKED_PEERS, remember
from p2pfleet.adapters.network.identity import peer_of
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.wire.names import ADDRESS_FULL_PROTOCOL, FULL_PROTOCOL

RECENT_S = 120.0
"""Longer than the pause between two dials of a peer without a place."""
TELL_S = 3


class NoPlace(MultiselectError):  # type: ignore[misc]
    """The peer chose a reason for a refusal instead of a muxer."""


class Refusals:
    """The refusals that this node gave as a host, or else got from hosts, by the other peer."""

    def __init__(self, host: Any, hosting: bool, essential: Callable[[PeerId], bool]) -> None:
        self._hosting, self._essential = hosting, essential
        self._last: OrderedDict[PeerId, tuple[float, str]] = OrderedDict()
        if not hosting:
            host.set_stream_handler(FULL_PROTOCOL, self._serve)
            muxers = host.get_network().upgrader.muxer_multistream
            for reason in (FULL_PROTOCOL, ADDRESS_FULL_PROTOCOL):
                muxers.add_transport(reason, partial(self._instead_of_muxer, reason))

    def recent(self, seconds: float = RECENT_S) -> dict[PeerId, str]:
        """Return the reasons for the last ``seconds``."""
        since = trio.current_time() - seconds
        return {peer: reason for peer, (at, reason) in self._last.items() if at > since}

    def placed(self, peer: PeerId) -> None:
        """Forget a refusal, because a session has opened."""
        self._last.pop(peer, None)

    def note(self, peer: PeerId | None, reason: str) -> None:
        """Remember a refusal, if this node or ``peer`` is a host."""
        if peer is not None and (self._hosting or self._essential(peer)):
            remember(self._last, peer, (trio.current_time(), reason), MAX_TRACKED_PEERS)

    async def tell_caller(self, secured: Any, identity: Any, reason: str) -> None:
        """As a host, offer a caller ``reason`` as the only muxer."""
        if self._hosting and not secured.is_initiator:
            self.note(peer_of(identity), reason)
            with suppress(Exception):  # an older peer hangs up, which is no failed handshake
                offer: Any = {reason: None}
                await Multiselect(offer).negotiate(MultiselectCommunicator(secured), TELL_S)

    def _instead_of_muxer(self, reason: str, secured: Any, identity: Any) -> NoReturn:
        self.note(peer_of(identity), reason)
        raise NoPlace(reason)

    async def _serve(self, stream: Any) -> None:
        self.note(peer_of(stream.muxed_conn.peer_id), FULL_PROTOCOL)
        await reset_quietly(stream)
