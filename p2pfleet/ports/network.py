"""The network port: connections, messages, gossip and DHT records."""

from collections.abc import Callable, Sequence
from typing import Final, Literal, Protocol

import msgspec
import trio

from p2pfleet.core.effects import (
    PeerTarget,
)
from p2pfleet.core.errors import Verdict
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.wire.own_machines import MachineReport

PAGE_PATH: Final = "p2p"
"""The path under a page's URL at which its node takes libp2p connections in a WebSocket."""
PAGE_CHANNEL: Final = "peers.sock"
"""The local channel in the data folder on which the page's process forwards them."""
PEER_ADDRESS_HEADER: Final = b"x-peer-address"
"""The header in which that process states the client's IP address."""


class PageRoute(msgspec.Struct, frozen=True):
    """A page whose port may lead to ``peer``.

    Attributes:
        trusted: Whether ``url`` may be at a private address.
        address: The peer's ordinary multiaddress, without its id; empty if none is known.
    """

    peer: PeerId
    url: str
    trusted: bool = False
    address: str = ""


class Origin(msgspec.Struct, frozen=True):
    """The source of the address that led to a connection.

    Attributes:
        by: ``inbound`` if the peer dialled this node. A ``remembered`` address is from an earlier
            connection, in this run or before. ``page`` is the port of a project's page, and
            ``peer`` is a relay that the address of the peer ``through`` names.
    """

    by: Literal["bootstrap", "dht", "mdns", "peer", "inbound", "remembered", "page"]
    through: PeerId | None = None


class Connected(msgspec.Struct, frozen=True):
    """The first connection to ``peer`` opened. Further ones are not reported."""

    peer: PeerId
    address: str
    origin: Origin | None = None


class Disconnected(msgspec.Struct, frozen=True):
    """The last connection to ``peer`` closed."""

    peer: PeerId


class Received(msgspec.Struct, frozen=True):
    """``peer`` sent a message on the frames protocol."""

    peer: PeerId
    data: bytes


class Announced(msgspec.Struct, frozen=True):
    """``peer`` forwarded a gossiped announcement, which the validator accepted."""

    peer: PeerId
    data: bytes


class Refused(msgspec.Struct, frozen=True):
    """``peer`` is banned for ``for_ms`` because of its messages; 0 lifts the ban."""

    peer: PeerId
    for_ms: int


class Moved(msgspec.Struct, frozen=True):
    """This node's advertised addresses changed."""

    addresses: tuple[str, ...]


NetworkEvent = Connected | Disconnected | Received | Announced | Refused | Moved


class PeerGone(Exception):
    """The peer is not connected, or does not read its messages."""


class Network(Protocol):
    """Connections, gossip and message streams. Everything that arrives is hostile until checked."""

    @property
    def addresses(self) -> tuple[str, ...]:
        """Own listening multiaddresses, each ending in ``/p2p/<peer id>``."""
        ...

    @property
    def told(self) -> tuple[str, ...]:
        """The advertised addresses. Private ones are omitted unless the network uses them."""
        ...

    @property
    def events(self) -> trio.MemoryReceiveChannel[NetworkEvent]:
        """Network events in order. The channel is bounded, so a slow reader throttles peers."""
        ...

    def peers(self) -> tuple[Connected, ...]:
        """Return the connected peers, sorted."""
        ...

    async def send(self, peer: PeerId, data: bytes) -> None:
        """Queue one message (at most MAX_MESSAGE_BYTES) on the long-lived stream to ``peer``.

        Returns when it is queued; waits while the bounded queue is full. Raises :class:`PeerGone`.
        """
        ...

    async def announce(self, data: bytes) -> None:
        """Gossip one announcement (at most MAX_ANNOUNCEMENT_BYTES). Lossy."""
        ...

    def leave(self, peer: PeerId, briefly: bool = False) -> None:
        """Disconnect ``peer`` shortly and refuse it for a while, without penalty."""
        ...

    def reconsider(self) -> None:
        """Ask the :class:`MemberGate` again: disconnect non-members and dial new members."""
        ...

    def enter_at(self, addresses: Sequence[str]) -> None:
        """Dial these as bootstrap addresses from now on. A ``/dnsaddr`` needs a restart."""
        ...

    def use_pages(self, routes: Sequence[PageRoute]) -> None:
        """Replace the pages that are dialled when TCP fails. If one of them is this node's own,
        take the connections that its process forwards from now on."""
        ...

    async def put_record(self, key: str, data: bytes) -> bool:
        """Store a DHT value and return whether any peer took it. Slow and lossy."""
        ...

    async def get_record(self, key: str) -> bytes | None:
        """Return the best DHT value for a key that is found in time. Slow."""
        ...

    def hold_off(self, alone: bool) -> None:
        """While ``alone``, drop all connections and make no new ones. Returns at once."""
        ...

    def attend(self, wants: Sequence[PeerTarget]) -> None:
        """Replace the connection targets, which may evict other peers. Returns at once."""
        ...

    def watch(self, peers: Sequence[PeerId]) -> None:
        """Disconnect these peers within 10 s if they stop, others in minutes. Replaces the list."""
        ...

    def report(self, peer: PeerId, verdict: Verdict) -> None:
        """Score ``peer`` by the verdict on its message. Rejects lead to disconnection."""
        ...


class MemberGate(Protocol):
    """Access control for a closed network. Must be quick and must not raise."""

    def admits(self, peer: PeerId) -> bool:
        """Whether this node talks to ``peer``."""
        ...

    def proves(self, peer: PeerId, proof: bytes) -> bool:
        """Whether the ``proof`` in a peer's handshake admits it."""
        ...

    def proof(self) -> bytes:
        """Return the proof that this node presents when it dials; may be empty."""
        ...

    def refusal(self, peer: PeerId, proof: bytes) -> tuple[str, Sequence[bytes]]:
        """Return why ``peer`` is not admitted, as one word, and the messages that prove it."""
        ...

    def refused_by(self, peer: PeerId, evidence: Sequence[bytes]) -> None:
        """Verify and apply the messages that came with a refusal by ``peer``."""
        ...


class RecordRule(Protocol):
    """Validation of DHT values. Must be quick."""

    def validate(self, key: str, data: bytes) -> None:
        """Raise :class:`Malformed` if ``data`` must not be stored under ``key``."""
        ...

    def select(self, key: str, values: Sequence[bytes]) -> int:
        """Return the index of the best of several valid values."""
        ...


class OwnMachine(msgspec.Struct, frozen=True):
    """Another machine of this node's owner, with its last report and that report's wall time."""

    name: str
    peer: PeerId
    seen_ms: int | None = None
    report: MachineReport | None = None


class MachineStore(Protocol):
    """Storage for the owner's machines. Both methods block and raise :class:`P2pfleetError`."""

    def load(self) -> tuple[OwnMachine, ...]:
        """Return the saved machines."""
        ...

    def save(self, machines: Sequence[OwnMachine]) -> None:
        """Replace the saved machines."""
        ...


class AddressBook(Protocol):
    """Saved peer addresses, so that a node can rejoin without a bootstrap node."""

    def load_addresses(self) -> list[tuple[PeerId, str]]:
        """Return the known addresses, most recently useful first."""
        ...

    def save_address(self, peer: PeerId, address: str, now_ms: int) -> None:
        """Save an address that worked. The oldest are evicted."""
        ...


class Ban(msgspec.Struct, frozen=True):
    """A current or recent ban of a ``peer`` or else of an ``address`` (IPv4, or an IPv6 /64).

    ``since_ms`` is by the wall clock. ``times`` counts consecutive bans, including this one.
    """

    peer: PeerId | None
    address: str
    reason: str
    since_ms: int
    lasts_ms: int
    times: int


class BanStore(Protocol):
    """Storage for bans. Both methods block."""

    def load_bans(self) -> list[Ban]:
        """Return the saved bans."""
        ...

    def save_bans(self, bans: Sequence[Ban]) -> None:
        """Replace the saved bans durably."""
        ...


Validator = Callable[[PeerId, bytes], Verdict]
"""Validates a gossiped announcement before it is forwarded. Must be quick and must not raise."""
