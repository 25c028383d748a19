"""The network port on libp2p: connections, gossip, message streams and blobs.

libp2p takes over a second of CPU to import, so only :func:`open_network` imports it.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Protocol

from p2pfleet.adapters.network.config import NetworkConfig
from p2pfleet.adapters.network.lazy_imports import (
    AUTOTLS_IMPORTS,
    before_import,
    postponed,
    replace_missing_libraries,
)
from p2pfleet.adapters.network.patches import check_names
from p2pfleet.core.model.ids import NetworkId, PeerId
from p2pfleet.ports.bulk import BlobGate, BlobReader, Bulk, InputPeers
from p2pfleet.ports.clock import Clock
from p2pfleet.ports.network import (
    AddressBook,
    Ban,
    BanStore,
    MemberGate,
    Network,
    RecordRule,
    Validator,
)
from p2pfleet.ports.traffic import UNLIMITED, TrafficLimit

__all__ = ["NetworkConfig", "OpenNetwork", "open_network"]


def _prepare_libraries() -> None:
    with postponed(*AUTOTLS_IMPORTS):
        from p2pfleet.adapters.network.names import defer_library_resolver

    defer_library_resolver()
    replace_missing_libraries()


# The preparation imports multiaddr and dnspython, which an offline node does not need.
before_import("libp2p", _prepare_libraries)


class OpenNetwork(Network, Protocol):
    """What :func:`open_network` yields: the ``Network`` port, with the ``Bulk`` port beside it."""

    @property
    def bulk(self) -> Bulk:
        """Blobs, over the same connections."""
        ...

    @property
    def inputs(self) -> InputPeers:
        """Requests about inputs, between volunteers."""
        ...

    @property
    def refused(self) -> Mapping[str, int]:
        """The number of peers refused during the handshake, by reason."""
        ...

    def accompany(self, peers: Sequence[PeerId], report: Callable[[], Awaitable[bytes]]) -> None:
        """Set the owner's other machines: stay connected to them, and answer their status requests
        with ``report``. Replaces the earlier list; returns at once."""
        ...

    async def set_link(self, up: bool) -> None:
        """Emulate a link that goes down with all connections, and comes up on another port."""
        ...

    async def ask_machine(self, peer: PeerId) -> bytes | None:
        """Return the status of another machine of the owner; ``None`` if it refuses.

        Raises :class:`PeerGone`.
        """
        ...

    @property
    def reachable(self) -> bool | None:
        """Whether peers could dial this node directly; ``None`` while that is unknown."""
        ...

    @property
    def copied(self) -> bool:
        """Whether another process has recently proved that it runs with this node's key."""
        ...

    @property
    def through_pages(self) -> tuple[str, ...]:
        """The URLs of the pages through which this node has dialled a connected peer."""
        ...

    @property
    def places(self) -> int:
        """How many peers may have a session."""
        ...

    def refusals(self) -> Mapping[PeerId, str]:
        """Return the peers that have lately refused this node.

        Each has its reason: the name of a protocol, or the word of ``MemberGate.refusal``.
        """
        ...

    def refused_peers(self) -> Mapping[PeerId, str]:
        """Like :meth:`refusals`, for the peers that this node has refused."""
        ...

    def bans(self) -> tuple[Ban, ...]:
        """Return the current bans, newest first."""
        ...

    def unban(self, who: PeerId | str) -> bool:
        """Lift the ban of a peer or an address; return whether there was one."""
        ...


def open_network(
    config: NetworkConfig,
    *,
    seed: bytes,
    network: NetworkId,
    validator: Validator,
    addresses: AddressBook,
    blobs: BlobReader,
    may_fetch: BlobGate,
    clock: Clock,
    gate: MemberGate | None = None,
    swarm_key: bytes | None = None,
    records: RecordRule | None = None,
    bans: BanStore | None = None,
    traffic: TrafficLimit = UNLIMITED,
    published: Callable[[], Sequence[tuple[str, int]]] = tuple,
    publishes: Callable[[PeerId], bool] = lambda peer: False,
    essential: Callable[[PeerId], bool] = lambda peer: False,
) -> AbstractAsyncContextManager[OpenNetwork]:
    """Listen, join ``network``, and stay in it for as long as the context lasts.

    ``seed`` is the 32-byte Ed25519 seed of the node's identity. ``validator`` judges gossiped
    announcements in the event loop; ``may_fetch`` is asked there about every blob that a peer wants
    from this node, before any of it is looked up. ``gate`` says who may connect at all (a closed
    network; ``None``: everybody), ``swarm_key`` (32 bytes) encrypts every connection. ``bans``
    stores bans across restarts. Entering
    raises :class:`P2pfleetError` when an address is malformed or cannot be listened on. Leaving
    closes every connection within two seconds, also under cancellation; after that ``events`` ends.
    ``records`` judges values of the DHT; without it none is stored here. ``traffic`` counts every
    connection, and limits transfers. ``published`` returns
    the public hosts and ports that invitations name, which UPnP keeps forwarded; it may block.
    A peer that ``publishes`` is the last choice as a relay. An ``essential`` one gets a place
    even in a full node, and is never evicted.
    """
    with postponed(*AUTOTLS_IMPORTS):
        check_names()
        from p2pfleet.adapters.network.assembly import Assembly
        from p2pfleet.adapters.network.lifecycle import open_host

    assert len(seed) == 32
    build = partial(
        Assembly,
        config,
        seed=seed,
        network=network,
        validator=validator,
        addresses=addresses,
        blobs=blobs,
        may_fetch=may_fetch,
        clock=clock,
        gate=gate,
        swarm_key=swarm_key,
        records=records,
        bans=bans,
        traffic=traffic,
        published=published,
        publishes=publishes,
        essential=essential,
    )
    return open_host(config, build)
