"""AutoNAT v1 client and server: find out whether peers can dial this node.

The node asks some peers to dial back the address they observe. A result applies to that address
only, and a router's address is advertised only when two peers agree. py-libp2p's service reports on
the existing connection, whether or not the address can be dialled.
"""

import logging
import random
from collections import Counter, OrderedDict
from collections.abc import Callable
from typing import Any

import trio
from libp2p.host.autonat.pb.autonat_pb2 import Message
from libp2p.identity.identify.pb.identify_pb2 import Identify
from libp2p.io.trio import TrioTCPStream
from libp2p.network.connection.raw_connection import RawConnection
from libp2p.peer.id import ID
from multiaddr import Multiaddr

from p2pfleet.adapters.network.addresses import endpoint, is_relayed, usable
from p2pfleet.adapters.network.config import NetworkConfig
from p2pfleet.adapters.network.guard.fault_isolation import describe, shielded
from p2pfleet.adapters.network.guard.rate_limits import Buckets, party_of, remember
from p2pfleet.adapters.network.identity import library_id
from p2pfleet.adapters.network.interfaces import own_interfaces
from p2pfleet.adapters.network.nat.circuit import (
    IDENTIFY,
    REACH,
    Refused,
    finish,
    read_message,
    remote_endpoint,
    serving,
    write_message,
)
from p2pfleet.adapters.network.pages import through_page
from p2pfleet.adapters.network.streams import StreamFailed, TooLong, one_exchange
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.rules.rates.token_bucket import TokenBucket
from p2pfleet.core.rules.subnets import address_group, is_loopback

logger = logging.getLogger(__name__)

_MAX_CANDIDATES = 4
_MAX_IDENTIFY_BYTES = 32 * 1024
_CONNECT_S = 4.0
_SERVE_S = 12.0
_ASK_S = 20.0
_SERVES_PER_S = 1.0
_SERVES_PER_PLACE_S = 0.05
_ASKED = 3
_FIRST_S = 2.0
_UNSURE_S = 15.0
_SURE_S = 300.0
_MAX_ANSWERS = 16


async def observed_by(host: Any, peer: PeerId) -> tuple[str, int] | None:
    """Return the address that ``peer`` observes for this node on their newest connection.

    Raises :class:`StreamFailed`, :class:`TooLong` and :class:`Refused`.
    """
    async with one_exchange(host, library_id(peer), IDENTIFY) as stream:
        told = await read_message(stream, Identify, most=_MAX_IDENTIFY_BYTES)
    try:
        text = str(Multiaddr(told.observed_addr)) if told.observed_addr else ""
    except ValueError as error:
        raise Refused("a malformed address") from error
    parts = text.split("/")
    if usable(text) is None or is_relayed(text) or parts[1] not in ("ip4", "ip6"):
        return None
    return parts[2], int(parts[4])


class Reachability:
    """Asks peers to dial this node back, and does so for them.

    ``reachable`` is ``None`` until a peer has answered.
    """

    def __init__(
        self,
        config: NetworkConfig,
        host: Any,
        peers: Callable[[], list[PeerId]],
        ports: Callable[[], list[int]],
        protect: Callable[[Any], Any],
        changed: Callable[[], None],
    ) -> None:
        self._config, self._host = config, host
        self._peers = peers
        self._ports = ports
        self._protect = protect
        self._changed = changed
        self._answers: OrderedDict[PeerId, tuple[str, str | None]] = OrderedDict()
        self._again = trio.Event()
        self._serves = TokenBucket(_SERVES_PER_S, 16.0, trio.current_time)
        self._serves_place = Buckets(_SERVES_PER_PLACE_S, 4.0)
        self.reachable: bool | None = None
        self.mapped: tuple[str, ...] = ()
        """Addresses of a router that lead here, which at least two peers have dialled."""
        self.behind_nat = trio.Event()
        """Set once peers have seen an IPv4 address that is not this machine's, and failed there."""
        host.set_stream_handler(REACH, self.serve)

    def ask_again(self) -> None:
        """Discard the answers and ask again, because this node's addresses have changed."""
        self._answers.clear()
        self._again.set()

    # ---- asking ------------------------------------------------------------------------------

    async def run(self) -> None:
        """Ask some peers periodically. Runs until cancelled."""
        while True:
            await trio.sleep(_FIRST_S)
            self._again = trio.Event()
            peers = self._peers()
            fresh = [one for one in peers if one not in self._answers] or peers
            async with trio.open_nursery() as nursery:
                for peer in random.sample(fresh, min(_ASKED, len(fresh))):
                    nursery.start_soon(self._ask, peer)
            self._conclude()
            sure = self.reachable is not None and len(self._answers) >= min(_ASKED, len(peers))
            with trio.move_on_after(
                _SURE_S if sure and peers else _UNSURE_S if peers else _FIRST_S
            ):
                await self._again.wait()

    async def _ask(self, peer: PeerId) -> None:
        try:
            seen = await observed_by(self._host, peer)
            if seen is None or is_loopback(address_group(seen[0])):
                return
            candidates = [endpoint(seen[0], port) for port in self._ports()]
            ask = Message(type=Message.DIAL)
            ask.dial.peer.id = self._host.get_id().to_bytes()
            ask.dial.peer.addrs.extend(Multiaddr(one).to_bytes() for one in candidates)
            async with one_exchange(self._host, library_id(peer), REACH) as stream:
                await write_message(stream, ask)
                answer = (await read_message(stream, Message, _ASK_S)).dialResponse
            if answer.status not in (Message.OK, Message.E_DIAL_ERROR):
                return
            dialled = str(Multiaddr(answer.addr)) if answer.status == Message.OK else None
            if dialled is not None and dialled not in candidates:
                return
        except (StreamFailed, TooLong, Refused, ValueError) as error:
            logger.debug("asking whether this node can be dialled: %s", describe(error))
            return
        remember(self._answers, peer, (seen[0], dialled), _MAX_ANSWERS)

    def _conclude(self) -> None:
        own = {str(one.ip) for one in own_interfaces()}
        answers = list(self._answers.values())
        # A peer that observes one of our own addresses is not beyond a NAT, so prefer the others.
        outside = [one for one in answers if one[0] not in own] or answers
        mapped = Counter(dialled for seen, dialled in outside if dialled and seen not in own)
        enough = min(2, len(outside))
        before = self.reachable, self.mapped
        self.mapped = tuple(sorted(one for one, count in mapped.items() if count >= enough))[:2]
        if outside:
            yes = sum(dialled is not None for _, dialled in outside)
            self.reachable = 2 * yes > len(outside)
        if not self.reachable and any(seen not in own and ":" not in seen for seen, _ in outside):
            self.behind_nat.set()
        if (self.reachable, self.mapped) != before:
            logger.info("others can dial this node: %s", self.reachable)
            self._changed()

    # ---- answering ---------------------------------------------------------------------------

    async def serve(self, stream: Any) -> None:
        """Handle a dial-back request. Only the requester's own IP address is dialled."""
        async with serving(stream, "whether somebody can be dialled"):
            ask = await read_message(stream, Message)
            answer = Message(type=Message.DIAL_RESPONSE)
            answer.dialResponse.status = Message.E_DIAL_REFUSED
            # Behind a page, the address is only what a proxy has stated.
            remote = None if through_page(stream.swarm_conn) else remote_endpoint(stream.swarm_conn)
            if ask.type != Message.DIAL or ID(ask.dial.peer.id) != stream.muxed_conn.peer_id:
                answer.dialResponse.status = Message.E_BAD_REQUEST
            elif remote is not None and (found := self._candidates(ask, remote[0])):
                party = party_of(self._config, stream.muxed_conn.peer_id, remote[0])
                if self._serves_place[party].take() and self._serves.take():
                    await self._try(stream.muxed_conn.peer_id, found, answer.dialResponse)
            await write_message(stream, answer)
            await finish(stream)

    def _candidates(self, ask: Any, host: str) -> list[str]:
        found = []
        for raw in ask.dial.peer.addrs[: 4 * _MAX_CANDIDATES]:
            text = usable(str(Multiaddr(raw)))
            if text is not None and not is_relayed(text) and text.split("/")[2] == host:
                found.append(text)
        return list(dict.fromkeys(found))[:_MAX_CANDIDATES]

    async def _try(self, identity: Any, addresses: list[str], answer: Any) -> None:
        answer.status = Message.E_DIAL_ERROR
        with trio.move_on_after(_SERVE_S):
            for text in addresses:
                if await self._reaches(identity, text):
                    answer.status = Message.OK
                    answer.addr = Multiaddr(text).to_bytes()
                    return

    async def _reaches(self, identity: Any, text: str) -> bool:
        """Whether a handshake at that address authenticates ``identity``."""
        _, _, host, _, port = text.split("/")
        socket = None
        try:
            with trio.fail_after(_CONNECT_S):
                socket = await trio.open_tcp_stream(host, int(port))
                raw = self._protect(RawConnection(TrioTCPStream(socket), True))
                upgrader = self._host.get_network().upgrader
                await upgrader.upgrade_security(raw, True, identity)
            return True
        except Exception as error:
            logger.debug("%s cannot be dialled: %s", text, describe(error))
            return False
        finally:
            if socket is not None:
                with shielded(1.0):
                    await socket.aclose()
