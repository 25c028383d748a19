"""Stand-ins for the network's gate, connections and counters."""

from __future__ import annotations

from typing import Any

from nacl.signing import SigningKey

from p2pfleet.core.model.ids import PeerId
from p2pfleet.ports.traffic import TrafficLimit
from tests.adapters.network.harness import seed_of


class Counted(TrafficLimit):
    """The bytes that a node counts against its owner's limit."""

    def __init__(self) -> None:
        self.counts: list[int] = []

    def count(self, wire_bytes: int) -> None:
        self.counts.append(wire_bytes)


KEY = bytes(range(32))


def peer(number: int) -> PeerId:
    return PeerId(bytes(SigningKey(seed_of(number)).verify_key))


class Gate:
    """Admits the peers with these numbers, and any peer with the right proof."""

    def __init__(self, *numbers: int, word: bytes = b"", shows: bytes = b"") -> None:
        self.members = {peer(number) for number in numbers}
        self.word = word
        self.shows = shows
        self.shown: list[tuple[PeerId, bytes]] = []

    def admits(self, peer: PeerId) -> bool:
        return peer in self.members

    def proves(self, peer: PeerId, proof: bytes) -> bool:
        self.shown.append((peer, proof))
        if not self.word or proof != self.word:
            return False
        self.members.add(peer)
        return True

    def proof(self) -> bytes:
        return self.shows

    def refusal(self, peer: PeerId, proof: bytes) -> tuple[str, list[bytes]]:
        return "unknown", []

    def refused_by(self, peer: PeerId, evidence: Any) -> None:
        assert not evidence


class Identity:
    def __init__(self, key: bytes) -> None:
        self._key = key

    def to_bytes(self) -> bytes:
        return self._key


class Connection:
    """The part of a connection that ``AddressGroups`` uses."""

    def __init__(self, key: bytes, address: str | None, *ways: str) -> None:
        self.peer_id = Identity(key)
        self._address = address
        self._ways = ways

    def get_remote_address(self) -> tuple[str, int] | None:
        return None if self._address is None else (self._address, 4001)

    def get_transport_addresses(self) -> list[str]:
        return list(self._ways)
