"""The network port: connections, messages, gossip and DHT records."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

import msgspec
import trio

from p2pfleet.core.effects import (
    PeerTarget,
)
from p2pfleet.core.errors import Verdict
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.wire.own_machines import MachineReport


class Connected(msgspec.Struct, frozen=True):
    """A connection to ``peer`` stands (the first one; further ones are not reported)."""

    peer: PeerId
    address: str


class Disconnected(msgspec.Struct, frozen=True):
    """The last connection to ``peer`` is gone."""

    peer: PeerId


class Received(msgspec.Struct, frozen=True):
    """One message of the frames protocol, from the peer at the other end."""

    peer: PeerId
    data: bytes


class Announced(msgspec.Struct, frozen=True):
    """One gossiped announcement that the validator accepted; ``peer`` handed it on."""

    peer: PeerId
    data: bytes


class Refused(msgspec.Struct, frozen=True):
    """``peer`` is refused from now on for ``for_ms``, for what it sent (0: it may come again)."""

    peer: PeerId
    for_ms: int


class Moved(msgspec.Struct, frozen=True):
    """Strangers are told other addresses of this node than before."""

    addresses: tuple[str, ...]


NetworkEvent = Connected | Disconnected | Received | Announced | Refused | Moved


class PeerGone(Exception):
    """The peer is not connected (any more), or does not take what it is sent."""


class Network(Protocol):
    """Connections, gossip and message streams. Everything that arrives is hostile until checked."""

    @property
    def addresses(self) -> tuple[str, ...]:
        """Own listening multiaddresses, each ending in ``/p2p/<peer id>``."""
        ...

    @property
    def told(self) -> tuple[str, ...]:
        """Those of them that strangers are told: none of a private network,
        unless this one lives on such addresses."""
        ...

    @property
    def events(self) -> trio.MemoryReceiveChannel[NetworkEvent]:
        """What happens, in order; bounded, so a slow reader slows the peers' streams down."""
        ...

    def peers(self) -> tuple[Connected, ...]:
        """The peers connected now, sorted."""
        ...

    async def send(self, peer: PeerId, data: bytes) -> None:
        """Queue one message (at most MAX_MESSAGE_BYTES) on the long-lived stream to ``peer``.

        Returns when it is queued; waits while the bounded queue is full. Raises :class:`PeerGone`.
        """
        ...

    async def announce(self, data: bytes) -> None:
        """Gossip one announcement (at most MAX_ANNOUNCEMENT_BYTES). Lossy."""
        ...

    def leave(self, peer: PeerId) -> None:
        """Part from ``peer`` in a moment, and for a while; it did nothing wrong."""
        ...

    def reconsider(self) -> None:
        """Whom the :class:`MemberGate` admits has changed: part from all others, dial the new."""
        ...

    async def put_record(self, key: str, data: bytes) -> bool:
        """Store a value under a key of the DHT; whether anybody took it. Slow, and may be lost."""
        ...

    async def get_record(self, key: str) -> bytes | None:
        """The best value that the DHT has for a key, if it is found in time. Slow."""
        ...

    def hold_off(self, alone: bool) -> None:
        """Part from everybody and meet nobody, until told otherwise; returns at once."""
        ...

    def attend(self, wants: Sequence[PeerTarget]) -> None:
        """Be connected with those who provide these keys, as far as they are found, and part from
        others for it where all places are taken. Replaces the earlier ones; returns at once."""
        ...

    def watch(self, peers: Sequence[PeerId]) -> None:
        """Notice within 10 s when one of these stops, and within minutes when any other does.

        Who stops is disconnected, like one whose cable was pulled. Replaces the earlier ones.
        """
        ...

    def report(self, peer: PeerId, verdict: Verdict) -> None:
        """Tell what a message of ``peer`` turned out to be; Rejects lead to disconnection."""
        ...


class MemberGate(Protocol):
    """Who may connect to this node of a closed network. Must be quick and must not raise."""

    def admits(self, peer: PeerId) -> bool:
        """Whether this node talks to ``peer``."""
        ...

    def proves(self, peer: PeerId, proof: bytes) -> bool:
        """Whether ``peer``, whose handshake brought ``proof``, is to be admitted for it."""
        ...

    def proof(self) -> bytes:
        """What this node shows in the handshake of connections that it opens; may be empty."""
        ...


class RecordRule(Protocol):
    """What may be stored under a key of the DHT. Must be quick."""

    def validate(self, key: str, data: bytes) -> None:
        """Raises :class:`Malformed` for what must not be stored under ``key``."""
        ...

    def select(self, key: str, values: Sequence[bytes]) -> int:
        """Which of several valid values of ``key`` stays."""
        ...


class OwnMachine(msgspec.Struct, frozen=True):
    """Another machine of this node's owner: what it is called here, and what it ``report``ed when
    it was ``seen_ms`` last (wall clock); both ``None`` before that."""

    name: str
    peer: PeerId
    seen_ms: int | None = None
    report: MachineReport | None = None


class MachineStore(Protocol):
    """Where the list of the owner's machines outlives the process. Both methods block, and raise
    :class:`P2pfleetError`."""

    def load(self) -> tuple[OwnMachine, ...]:
        """The machines saved last."""
        ...

    def save(self, machines: Sequence[OwnMachine]) -> None:
        """Keep these, and no others."""
        ...


class AddressBook(Protocol):
    """The saved addresses of peers, so that a node comes back without any bootstrap."""

    def load_addresses(self) -> list[tuple[PeerId, str]]:
        """Known addresses, the most recently useful first."""
        ...

    def save_address(self, peer: PeerId, address: str, now_ms: int) -> None:
        """Remember an address that a connection proved to work. Bounded: the oldest go."""
        ...


class Ban(msgspec.Struct, frozen=True):
    """A peer or an address that this node refuses, or refused lately.

    ``peer`` is ``None`` for an address, ``address`` empty for a peer; an address is an IPv4 address
    or an IPv6 /64. It lasts ``lasts_ms`` from ``since_ms`` (wall clock); ``times`` counts the bans
    of this one that followed each other, this one included.
    """

    peer: PeerId | None
    address: str
    reason: str
    since_ms: int
    lasts_ms: int
    times: int


class BanStore(Protocol):
    """Where bans outlive the process. Both methods block."""

    def load_bans(self) -> list[Ban]:
        """What was saved last."""
        ...

    def save_bans(self, bans: Sequence[Ban]) -> None:
        """Keep these, durably, and no others."""
        ...


Validator = Callable[[PeerId, bytes], Verdict]
"""Judges a gossiped announcement before it is handed on; must be quick and must not raise."""
