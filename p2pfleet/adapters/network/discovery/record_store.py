"""Bounded, short-lived storage for other peers' DHT provider records and values."""

import time
from collections.abc import Callable
from typing import Any

from libp2p.kad_dht.provider_store import ProviderRecord, ProviderStore
from libp2p.kad_dht.value_store import ValueStore
from libp2p.peer.peerinfo import PeerInfo

from p2pfleet.adapters.network.addresses import usable

MAX_VALUES = 512
MAX_KEYS_OF_ONE = 32
MAX_KEYS = 512
MAX_PROVIDERS = 64
MAX_RECORDS = 2048
MAX_ADDRESSES = 8
RECORD_S = 900.0


class Providers(ProviderStore):  # type: ignore[misc]
    """Provider records: the newest of each key, for 15 minutes, for a bounded number of keys.

    The least recently provided key is evicted first, but never this network's own.
    """

    own: bytes = b""
    """The key of this network."""
    passes_on: Callable[[Any], bool]

    def add_provider(self, key: bytes, provider: Any) -> None:
        if not provider or not provider.peer_id:
            return
        told = provider.addrs[: 2 * MAX_ADDRESSES]
        found = [one for one in told if usable(one) and self.passes_on(one)][:MAX_ADDRESSES]
        if not found:
            return
        name = str(provider.peer_id)
        if name not in self.providers.get(key, ()):
            self._make_room(name)
        records = self.providers.pop(key, {})
        self.providers[key] = records
        records.pop(name, None)
        records[name] = ProviderRecord(PeerInfo(provider.peer_id, found))
        while len(records) > MAX_PROVIDERS:
            del records[next(iter(records))]
        while len(self.providers) > MAX_KEYS or self._records() > MAX_RECORDS:
            spare = next((one for one in self.providers if one != self.own), None)
            if spare is None:
                break
            del self.providers[spare]

    def _make_room(self, name: str) -> None:
        """Evict a provider's oldest record at its quota. One peer then cannot fill the store, and a
        volunteer that works on many jobs in turn is not penalized."""
        own = [key for key, of in self.providers.items() if name in of and key != self.own]
        if len(own) >= MAX_KEYS_OF_ONE:
            oldest = min(own, key=lambda key: self.providers[key][name].timestamp)
            del self.providers[oldest][name]
            if not self.providers[oldest]:
                del self.providers[oldest]

    def _records(self) -> int:
        return sum(map(len, self.providers.values()))

    def get_providers(self, key: bytes) -> list[Any]:
        since = time.time() - RECORD_S
        records = self.providers.get(key, {})
        for name in [name for name, one in records.items() if one.timestamp < since]:
            del records[name]
        if not records:
            self.providers.pop(key, None)
        return [PeerInfo(one.peer_id, one.addresses) for one in records.values()]


class Values(ValueStore):  # type: ignore[misc]
    """A bounded store of the values that have passed our validator."""

    def _evict_if_full(self) -> None:
        while len(self.store) >= MAX_VALUES:
            del self.store[next(iter(self.store))]
