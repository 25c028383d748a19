"""A bounded peer store for libp2p.

py-libp2p's own accepts up to a thousand addresses per peer from identify, the DHT and signed
records. When full, it evicts peers without an address, starting with this node's own key.
"""

from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any

from libp2p.peer.envelope import consume_envelope
from libp2p.peer.peerstore import PeerStore

from p2pfleet.adapters.network.addresses import usable

MAX_PEERS = 1024
MAX_RECORDS = 256
MAX_ADDRESSES = 8
MAX_PROTOCOLS = 64
MAX_PROTOCOL_CHARS = 128
MAX_RECORD_BYTES = 4096


def read_record(data: bytes, domain: str) -> tuple[Any, Any]:
    """Verify a signed peer record; return its envelope and the record, or raise.

    Results are cached: each DHT reply holds a dozen records, nearly always the same ones.
    """
    if len(data) > MAX_RECORD_BYTES:
        raise ValueError("too large for a record of addresses")
    return _read_record(data, domain)


@lru_cache(MAX_RECORDS)
def _read_record(data: bytes, domain: str) -> tuple[Any, Any]:
    envelope, record = consume_envelope(data, domain)
    return envelope, record


class _Bounded(dict[Any, Any]):
    """A dict that evicts its oldest entries, except those that ``keep`` protects."""

    def __init__(self, most: int, keep: Callable[[Any], bool]) -> None:
        super().__init__()
        self._most = most
        self._keep = keep

    def __setitem__(self, key: Any, value: Any) -> None:
        new = key not in self
        super().__setitem__(key, value)
        if new and len(self) > self._most:
            old = next((one for one in self if one != key and not self._keep(one)), None)
            if old is not None:
                del self[old]

    def setdefault(self, key: Any, default: Any = None) -> Any:
        """Like ``dict.setdefault``, but with eviction."""
        if key not in self:
            self[key] = default
        return self[key]


class BoundedPeerStore(PeerStore):  # type: ignore[misc]
    """libp2p's peer store, with bounds on peers, addresses and records.

    The DHT serves its content, so it keeps only addresses that ``passes_on`` allows.
    """

    def __init__(
        self, passes_on: Callable[[Any], bool] = lambda address: True, places: int = 0
    ) -> None:
        super().__init__()
        self._passes_on = passes_on
        self.max_peers = self.max_records = 2**31
        self.keep: Callable[[Any], bool] = lambda identity: False
        self.peer_data_map = _Bounded(max(MAX_PEERS, 2 * places), self._stays)
        self.peer_record_map = _Bounded(max(MAX_RECORDS, 2 * places), self._stays)

    def _stays(self, identity: Any) -> bool:
        data = self.peer_data_map.get(identity)
        return self.keep(identity) or (data is not None and data.privkey is not None)

    def known(self, peer_id: Any) -> list[Any]:
        """Return the addresses that a peer advertises, unless they have expired."""
        data = self.peer_data_map.get(peer_id)
        return [] if data is None or data.is_expired() else list(data.get_addrs())

    def add_addrs(self, peer_id: Any, addrs: Sequence[Any], ttl: int = 0) -> None:
        """Keep the addresses that can be dialled, the latest few."""
        told = list(addrs)[-2 * MAX_ADDRESSES :]
        kept = [one for one in told if usable(one) is not None and self._passes_on(one)]
        super().add_addrs(peer_id, kept, ttl)
        data = self.peer_data_map.get(peer_id)
        if data is not None:
            del data.addrs[:-MAX_ADDRESSES]

    def consume_peer_record(self, envelope: Any, ttl: int) -> bool:
        """Keep a signed record, if it is small. An outdated one is ignored, but is no error.

        The library drops a message whose record is refused. Records are numbered by the clock, so
        it would not hear a peer whose clock was set back, or whose copy has run after it started.
        """
        if len(envelope.marshal_envelope()) > MAX_RECORD_BYTES:
            return False
        record = envelope.record()
        known = self.peer_record_map.get(record.peer_id)
        if known is not None and known.seq > record.seq:
            return True
        return bool(super().consume_peer_record(envelope, ttl))

    def set_protocols(self, peer_id: Any, protocols: Sequence[str]) -> None:
        """Keep the first few protocols that a peer speaks."""
        super().set_protocols(peer_id, _few(protocols))

    def add_protocols(self, peer_id: Any, protocols: Sequence[str]) -> None:
        """Add protocols up to the limit."""
        known = self.get_protocols(peer_id) if self.has_peer(peer_id) else []
        super().set_protocols(peer_id, _few([*known, *protocols]))


def _few(protocols: Sequence[str]) -> list[str]:
    short = [one for one in protocols if len(one) <= MAX_PROTOCOL_CHARS]
    return list(dict.fromkeys(short))[:MAX_PROTOCOLS]
