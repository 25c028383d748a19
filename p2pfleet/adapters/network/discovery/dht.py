"""The DHT, through which nodes find each other and publishers find their jobs.

Every node provides the network's rendezvous key. py-libp2p answers a look-up locally once it has
one record, and keeps the first twenty records of a key for two days; both would hide newcomers.
Look-ups are therefore implemented here, and records expire in minutes.

The DHT also stores publishers' signed job records, which a rule of the core validates first.
"""

import itertools
import logging
import random
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from typing import Any

import trio
from libp2p.kad_dht import kad_dht, peer_routing, provider_store, utils, value_store
from libp2p.kad_dht.kad_dht import DHTMode, KadDHT
from libp2p.kad_dht.routing_table import KBucket, gen_random_key_in_bucket
from libp2p.kad_dht.utils import sort_peer_ids_by_distance
from libp2p.peer.peerinfo import PeerInfo
from libp2p.records.validator import NamespacedValidator, Validator
from libp2p.tools.anyio_service import background_trio_service

from p2pfleet.adapters.network.addresses import usable
from p2pfleet.adapters.network.config import NetworkConfig
from p2pfleet.adapters.network.discovery.peerstore import read_record
from p2pfleet.adapters.network.discovery.record_store import (
    MAX_ADDRESSES,
    MAX_PROVIDERS,
    Providers,
    Values,
)
from p2pfleet.adapters.network.guard.fault_isolation import (
    contain_tasks,
    describe,
    refused,
    suppressed,
)
from p2pfleet.adapters.network.guard.rate_limits import Buckets
from p2pfleet.adapters.network.identity import library_id, peer_of
from p2pfleet.adapters.network.patches import replace
from p2pfleet.core.errors import Malformed, Reject, Verdict
from p2pfleet.core.model.ids import NetworkId, PeerId
from p2pfleet.core.rules.jobs_record import NAMESPACE
from p2pfleet.core.rules.rates.backoff import backoff
from p2pfleet.core.wire.names import rendezvous_key
from p2pfleet.ports.network import RecordRule

logger = logging.getLogger(__name__)

_MAX_MESSAGE_BYTES = 128 * 1024
_QUERIED = 8
_ASKED = 3
_TOLD = 4
_ADDRESS_TTL_S = 3600
_REFRESH_SPREAD_S = 300.0
_PROVIDES_PER_S = 1.0
_PROVIDES_AT_ONCE = 64.0
"""Ample: a node sends each peer a few provider records at its start, then one in some minutes."""

Found = Callable[[PeerId, list[str]], None]


class _Rule(Validator):  # type: ignore[misc]
    """Adapts a ``RecordRule`` to libp2p's validator interface."""

    def __init__(self, rule: RecordRule) -> None:
        self._rule = rule

    def validate(self, key: str, value: bytes) -> None:
        self._rule.validate(key, value)

    def select(self, key: str, values: list[bytes]) -> int:
        return self._rule.select(key, values)


async def _is_connected(bucket: KBucket, identity: Any) -> bool:
    """Decide whether a full bucket keeps its oldest peer, without libp2p's ping.

    That ping opens a stream, and perhaps a connection, for every node that is heard of.
    """
    return identity in bucket.host.get_network().connections


class Rendezvous:
    """The DHT client and server. Provides the network's key, and finds its other providers."""

    def __init__(
        self,
        config: NetworkConfig,
        host: Any,
        network: NetworkId,
        peers: Callable[[], int],
        found: Found,
        report: Callable[[PeerId, Verdict], None],
        records: RecordRule | None = None,
        passes_on: Callable[[Any], bool] = lambda address: True,
    ) -> None:
        self._config = config
        self._host = host
        self._report = report
        self._key = rendezvous_key(network)
        self._peers = peers
        self._found = found
        self._records = records
        self._joined = trio.Event()
        self._lost = trio.Event()
        self._stale = trio.Event()
        replace(KBucket, "_ping_peer", _is_connected)
        # libp2p allows 4 MiB, far more than any reply to our requests needs.
        for module in (kad_dht, peer_routing, provider_store, value_store):
            replace(module, "MAX_DHT_MESSAGE_SIZE", _MAX_MESSAGE_BYTES)
        for module in (kad_dht, peer_routing, provider_store):
            replace(module, "QUERY_TIMEOUT", 2 * config.query_s)
        replace(utils, "consume_envelope", read_record)
        self._dht = KadDHT(
            host,
            DHTMode.SERVER,
            # Only values of our namespace are stored, and none without a rule.
            validator=NamespacedValidator(
                {} if records is None else {NAMESPACE: _Rule(records)}, strict_validation=True
            ),
            validator_changed=True,
            strict_validation=True,
            max_peers_per_subnet=0 if config.members_only else None,  # 0 is no limit
        )
        self._provides = Buckets(_PROVIDES_PER_S, _PROVIDES_AT_ONCE)
        replace(self._dht, "_check_provider_rate_limit", self._may_provide)
        replace(self._dht, "refresh_routing_table", self._refresh)
        providers = Providers(host, self._dht.peer_routing)
        providers.own, providers.passes_on = self._key, passes_on
        replace(self._dht, "provider_store", providers)
        replace(self._dht, "value_store", Values(host, host.get_id()))
        # A few peers could fill libp2p's twelve shared slots. Each peer has its own limit.
        replace(self._dht, "_inbound_limiter", trio.CapacityLimiter(256))

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run the DHT and the rendezvous for as long as the context lasts."""
        async with background_trio_service(self._dht) as manager:
            contain_tasks(manager)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._contained, self._provide)
                nursery.start_soon(self._contained, self._look)
                yield
                nursery.cancel_scope.cancel()

    async def connected(self, peer: PeerId, addresses: list[Any]) -> None:
        """Add a peer to the routing table, with the addresses that it listens on."""
        if addresses:
            identity = library_id(peer)
            self._host.get_peerstore().add_addrs(identity, addresses, _ADDRESS_TTL_S)
            await self._dht.routing_table.add_peer(PeerInfo(identity, addresses))
        self._joined.set()

    def provide_soon(self) -> None:
        """Renew the provider record soon, because this node's addresses have changed."""
        self._stale.set()

    def lost(self) -> None:
        """Look for more peers soon, because one has disconnected."""
        self._lost.set()

    async def _refresh(self) -> None:
        """Refresh one random bucket of the routing table; libp2p calls this every ten minutes.

        Its own version refreshes every bucket: hundreds of queries, most to unconnected nodes, and
        simultaneous on all nodes that started together.
        """
        buckets = [bucket for bucket in self._dht.routing_table.buckets if bucket.size()]
        if not buckets:  # it has just started
            return
        await trio.sleep(random.uniform(0, _REFRESH_SPREAD_S))  # noqa: S311
        key = gen_random_key_in_bucket(random.choice(buckets))  # noqa: S311
        if not await self._others_are_nearer(key, lambda peer, addresses: None):
            return
        for identity in await self._search(key):
            addresses = self._host.get_peerstore().known(identity)
            if addresses:
                await self._dht.routing_table.add_peer(PeerInfo(identity, addresses))

    def _may_provide(self, identity: Any) -> bool:
        """Rate-limit a peer's provider records. If this is false, libp2p ends the stream."""
        if self._provides[identity.to_bytes()].take():
            return True
        reason = "sends too many provider records"
        refused(identity, reason)
        peer = peer_of(identity)
        if peer is not None:
            self._report(peer, Reject(reason))
        return False

    # ---- values ------------------------------------------------------------------------------

    async def put_record(self, key: str, data: bytes) -> bool:
        """Store a value on the nodes nearest to its key; return whether any took it."""
        if self._records is None:
            return False
        name = key.encode()
        try:
            self._records.validate(key, data)
        except Malformed as error:
            logger.debug("a record of ours is not stored: %s", error)
            return False
        self._dht.value_store.put(name, data)
        took: list[bool] = []

        async def give(identity: Any) -> None:
            took.append(await self._dht.value_store._store_at_peer(identity, name, data))

        await self._with_nearest(name, give)
        return any(took)

    async def get_record(self, key: str) -> bytes | None:
        """The best of the valid values that this node and the nearest others have for a key."""
        if self._records is None:
            return None
        rule, name = self._records, key.encode()
        kept = self._dht.value_store.get(name)
        found: list[bytes] = [] if kept is None else [kept.value]

        async def ask(identity: Any) -> None:
            value = await self._dht.value_store._get_from_peer(identity, name)
            if isinstance(value, bytes):
                rule.validate(key, value)
                found.append(value)

        await self._with_nearest(name, ask)
        return found[rule.select(key, found)] if found else None

    async def _with_nearest(self, name: bytes, act: Callable[[Any], Any]) -> None:
        """Run ``act`` for the nodes nearest to a key, and for the nearest connected ones."""
        with trio.move_on_after(self._config.lookup_s):
            await self._joined.wait()
            nearest = self._nearest_connected(name)
            with trio.move_on_after(self._config.lookup_s / 2), suppressed("nearest nodes"):
                nearest += await self._dht.peer_routing.find_closest_peers_network(name)
            chosen = list(dict.fromkeys(nearest))[: 2 * _QUERIED]
            await self._with_each((one for one in chosen if one != self._host.get_id()), act)

    async def _with_each(self, identities: Iterable[Any], act: Callable[[Any], Any]) -> None:
        """Run ``act`` for all these peers at once. One that fails or times out is skipped."""

        async def contained(identity: Any) -> None:
            with trio.move_on_after(self._config.query_s), suppressed("a DHT request"):
                await act(identity)

        async with trio.open_nursery() as nursery:
            for identity in identities:
                nursery.start_soon(contained, identity)

    async def _contained(self, task: Callable[[], Any]) -> None:
        while True:
            try:
                await task()
            except Exception as error:
                logger.debug("rendezvous: %s", describe(error))
                await trio.sleep(5.0)

    async def _provide(self) -> None:
        await self._joined.wait()
        # The first nodes met are rarely the ones that keep the key: again once more are known.
        for pause in (2.0, 8.0, 20.0):
            await self._provide_once(thorough=False)
            await trio.sleep(pause * random.uniform(0.8, 1.2))  # noqa: S311
        while True:
            # Newcomers need only a few providers at the nearest nodes, not a whole network.
            thorough = random.random() * (1 + self._peers()) < _QUERIED  # noqa: S311
            await self._provide_once(thorough)
            if self._stale.is_set():
                self._lost.set()  # other peers may be reachable from the new address
            self._stale = trio.Event()
            pause = self._config.provide_every_s * random.uniform(0.7, 1.3)  # noqa: S311
            with trio.move_on_after(pause) as waiting:
                await self._stale.wait()
            if not waiting.cancelled_caught:
                await trio.sleep(random.uniform(1.0, 3.0))  # noqa: S311

    # ---- other keys --------------------------------------------------------------------------

    async def provide(
        self, key: bytes, mates: Sequence[PeerId] = (), thorough: bool = True
    ) -> None:
        """Announce a key to ``mates``, which also provide it, and to the nearest nodes; unless
        ``thorough``, only to connected ones. Slow, and may be lost."""
        with trio.move_on_after(self._config.lookup_s):
            await self._joined.wait()
            await self._near_provide(key, self._some(mates, _TOLD))
            if thorough and await self._others_are_nearer(key, lambda peer, addresses: None):
                await self._far_provide(key)

    async def find(
        self, key: bytes, mates: Sequence[PeerId] = (), thorough: bool = True
    ) -> dict[PeerId, list[str]]:
        """Return a key's providers and their addresses, asking the nodes of :meth:`provide`."""
        found: dict[PeerId, list[str]] = {}
        with trio.move_on_after(self._config.lookup_s):
            await self._joined.wait()
            self._tell(self._dht.provider_store.get_providers(key), found.__setitem__)
            asked = self._some(mates, _ASKED)
            if not await self._others_are_nearer(key, found.__setitem__, asked) or not thorough:
                return found
            nearest: list[Any] = []
            with trio.move_on_after(self._config.lookup_s / 2):
                nearest = await self._search(key)
            await self._ask(nearest, key, found.__setitem__)
        return found

    async def _search(self, key: bytes) -> list[Any]:
        """Search the whole network for the nodes nearest to a key.

        Each query costs both sides milliseconds, so it looks for eight and not libp2p's twenty.
        Providers renew their records long before all eight have left.
        """
        found: list[Any] = []
        with suppressed("nearest nodes"):
            found = await self._dht.peer_routing.find_closest_peers_network(key, _QUERIED)
        return [one for one in found if one != self._host.get_id()]

    def _some(self, mates: Sequence[PeerId], most: int) -> list[Any]:
        """Return a random sample of the connected ``mates``."""
        connected = self._host.get_network().connections
        here = [one for mate in mates if (one := library_id(mate)) in connected]
        return random.sample(here, min(len(here), most))

    async def _others_are_nearer(self, key: bytes, found: Found, mates: Sequence[Any] = ()) -> bool:
        """Ask ``mates`` and some of the nearest connected nodes for a key's providers; return
        whether any of them names a nearer node that is not connected.

        If none does, as in a fully connected network, a full search would ask the same nodes again
        at ten times the processor time.
        """
        nearest = self._nearest_connected(key)
        nearest = random.sample(nearest, min(len(nearest), _ASKED))
        told = await self._ask(dict.fromkeys([*mates, *nearest]), key, found)
        if not told:  # without an answer, nearer nodes may well exist
            return True
        connected, me = self._host.get_network().connections, self._host.get_id()
        others = {one for one in told if one not in connected and one != me}
        ranked = sort_peer_ids_by_distance(key, [*nearest, *others])
        return not others.isdisjoint(ranked[: len(nearest)])

    async def where(self, peer: PeerId) -> list[str]:
        """Return the addresses that the nodes nearest to a peer have for it."""
        found: dict[PeerId, list[str]] = {}
        with trio.move_on_after(self._config.lookup_s):
            await self._joined.wait()
            info = await self._dht.find_peer(library_id(peer))
            if info is not None:
                self._tell([info], found.__setitem__)
        return found.get(peer, [])

    async def _near_provide(self, key: bytes, mates: Sequence[Any] = ()) -> None:
        own = PeerInfo(self._host.get_id(), self._host.get_addrs())
        self._dht.provider_store.add_provider(key, own)  # this node may be asked as well
        for identity in dict.fromkeys([*mates, *self._nearest_connected(key)[:_TOLD]]):
            with trio.move_on_after(self._config.query_s):
                await self._dht.provider_store._send_add_provider(identity, key)

    async def _far_provide(self, key: bytes) -> None:
        store, told = self._dht.provider_store, self._nearest_connected(key)[:_TOLD]
        others = [one for one in await self._search(key) if one not in told]
        await self._with_each(others, lambda one: store._send_add_provider(one, key))

    # ---- the network's key -------------------------------------------------------------------

    async def _provide_once(self, thorough: bool) -> None:
        with trio.move_on_after(self._config.lookup_s):
            await self._near_provide(self._key)
            if thorough and await self._others_are_nearer(self._key, self._found):
                await self._far_provide(self._key)

    def _nearest_connected(self, key: bytes) -> list[Any]:
        """Return the connected peers in the routing table that are nearest to a key."""
        known = self._dht.routing_table.find_local_closest_peers(key, MAX_PROVIDERS)
        connected = self._host.get_network().connections
        return [one for one in known if one in connected][:_QUERIED]

    async def _look(self) -> None:
        await self._joined.wait()
        await trio.sleep(self._config.lookup_first_s)
        pause = 1.0
        for turn in itertools.count():
            if self._peers() < self._config.target_peers:
                with trio.move_on_after(self._config.lookup_s):
                    await self._look_once(thorough=turn % 6 == 5)
            self._lost = trio.Event()
            with trio.move_on_after(pause * random.uniform(0.8, 1.2)) as waiting:  # noqa: S311
                await self._lost.wait()
            if waiting.cancelled_caught:
                pause = backoff(pause, self._config.lookup_max_s, 1)
            else:
                pause = 2.0
                await trio.sleep(random.uniform(0.5, 1.5))  # noqa: S311

    async def _look_once(self, thorough: bool) -> None:
        """Ask nearby nodes for the network's providers; if ``thorough``, nearer ones too."""
        self._tell(self._dht.provider_store.get_providers(self._key), self._found)
        if await self._others_are_nearer(self._key, self._found) and thorough:
            await self._ask(await self._search(self._key), self._key, self._found)

    async def _ask(self, identities: Iterable[Any], key: bytes, found: Found) -> list[Any]:
        """Ask these nodes for a key's providers; return the nodes that they name as nearer."""
        store = self._dht.provider_store
        nearer: list[Any] = []

        async def ask(identity: Any) -> None:
            providers, others = await store._get_providers_from_peer_with_closers(identity, key)
            self._tell(providers[:MAX_PROVIDERS], found)
            nearer.extend(others[:MAX_PROVIDERS])

        await self._with_each(identities, ask)
        return nearer

    def _tell(self, providers: list[Any], found: Found) -> None:
        for info in providers:
            peer = peer_of(info.peer_id)
            addresses = [text for one in info.addrs[:MAX_ADDRESSES] if (text := usable(one))]
            if peer is not None and addresses and info.peer_id != self._host.get_id():
                found(peer, addresses)
