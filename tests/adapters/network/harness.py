"""Shared helpers of the network tests: running trio, fake ports, a node's parts, and waiting."""

from __future__ import annotations

import functools
import hashlib
import math
import random
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
import trio
from nacl.signing import SigningKey

from p2pfleet.adapters.network import NetworkConfig, open_network
from p2pfleet.core.errors import ACCEPT, Verdict
from p2pfleet.core.model.ids import Cid, NetworkId, PeerId, cid_of
from p2pfleet.core.model.job import BlobRef
from p2pfleet.ports.bulk import BlobGate
from p2pfleet.ports.network import (
    BanStore,
    Connected,
    Disconnected,
    MemberGate,
    RecordRule,
    Validator,
)
from p2pfleet.ports.traffic import UNLIMITED, TrafficLimit

if TYPE_CHECKING:
    from p2pfleet.adapters.network.assembly import Assembly

NETWORK = NetworkId(hashlib.sha256(b"a network of tests").digest())

QUICK = NetworkConfig(retry_first_s=0.2, spare_s=2.0, lookup_first_s=0.2)
"""The greeting keeps its timeout: an attacker never greets, and must not be dropped in mid-test."""


def trio_test(seconds: float = 30.0) -> Callable[[Callable[..., Awaitable[None]]], Any]:
    """Run an async test under trio, within ``seconds``."""

    def decorate(test: Callable[..., Awaitable[None]]) -> Any:
        @functools.wraps(test)
        def run(*args: Any, **kwargs: Any) -> None:
            async def limited() -> None:
                with trio.fail_after(seconds):
                    await test(*args, **kwargs)

            trio.run(limited)

        return run

    return decorate


class RealClock:
    def monotonic_ms(self) -> int:
        return time.monotonic_ns() // 1_000_000

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000


class Book:
    """An address book in memory."""

    def __init__(self, entries: list[tuple[PeerId, str]] | None = None) -> None:
        self.entries = entries or []

    def load_addresses(self) -> list[tuple[PeerId, str]]:
        return list(self.entries)

    def save_address(self, peer: PeerId, address: str, now_ms: int) -> None:
        assert now_ms > 0
        self.entries.insert(0, (peer, address))


class Shelf:
    """Blobs in files, by CID."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.places: dict[Cid, tuple[Path, int, int]] = {}
        self.looked_up: list[Cid] = []

    def put(self, data: bytes, name: Cid | None = None) -> Cid:
        cid = name or cid_of(data)
        path = self.folder / f"{len(self.places)}.blob"
        path.write_bytes(data)
        self.places[cid] = (path, 0, len(data))
        return cid

    def locate(self, cid: Cid) -> tuple[Path, int, int] | None:
        self.looked_up.append(cid)
        return self.places.get(cid)

    def ranges(
        self, wanted: Sequence[tuple[Cid, int, int]], room: float = math.inf
    ) -> Iterator[bytes | None]:
        for cid, offset, length in wanted:
            place = self.locate(cid)
            if place is None or offset + length > place[2] or length > room:
                yield None
            else:
                room -= length
                yield place[0].read_bytes()[place[1] + offset :][:length]


class MemoryPartial:
    """A blob that arrives in memory."""

    def __init__(self, ref: BlobRef, present: bytes = b"") -> None:
        self.ref = ref
        self.data = bytearray(present)
        self.restarts = 0
        self.finished = False
        self.on_write: Callable[[], None] = lambda: None

    @property
    def present(self) -> int:
        return len(self.data)

    def write(self, data: bytes) -> None:
        self.data += data
        self.on_write()

    def pieces(self) -> None:
        return None

    def restart(self) -> None:
        self.data.clear()
        self.restarts += 1

    def finish(self) -> bool:
        if hashlib.sha256(self.data).digest() == self.ref.sha256:
            self.finished = True
            return True
        self.restart()
        return False


def ref_of(data: bytes) -> BlobRef:
    return BlobRef(cid_of(data), 0, len(data), hashlib.sha256(data).digest())


def seed_of(number: int) -> bytes:
    return hashlib.sha256(b"test seed %d" % number).digest()


def identity(number: int) -> tuple[PeerId, Callable[[bytes], bytes]]:
    """Return the peer id and the signing function of node ``number``."""
    key = SigningKey(seed_of(number))
    return PeerId(bytes(key.verify_key)), lambda data: key.sign(data).signature


def accept(peer: PeerId, data: bytes) -> Verdict:
    return ACCEPT


def anybody(peer: PeerId, cid: Cid, offset: int, length: int) -> bool:
    return True


def node(
    number: int,
    bootstrap: tuple[str, ...] = (),
    *,
    config: NetworkConfig = QUICK,
    validator: Validator = accept,
    book: Book | None = None,
    blobs: Any = None,
    may_fetch: BlobGate = anybody,
    network: NetworkId = NETWORK,
    gate: MemberGate | None = None,
    swarm_key: bytes | None = None,
    records: RecordRule | None = None,
    bans: BanStore | None = None,
    traffic: TrafficLimit = UNLIMITED,
    **more: Any,
) -> AbstractAsyncContextManager[Any]:
    """Open the network as node ``number``."""
    return open_network(
        msgspec.structs.replace(config, bootstrap=bootstrap or config.bootstrap),
        seed=seed_of(number),
        network=network,
        validator=validator,
        addresses=book or Book(),
        blobs=blobs or Shelf(Path()),
        may_fetch=may_fetch,
        clock=RealClock(),
        gate=gate,
        swarm_key=swarm_key,
        records=records,
        bans=bans,
        traffic=traffic,
        **more,
    )


def parts(network: Any) -> Assembly:
    """Return what is behind a node's port: its swarm, sessions, admission control and so on."""
    return network._parts


def kademlia(network: Any) -> Any:
    """Return libp2p's DHT of a node."""
    return parts(network).rendezvous._dht


def gossipsub(network: Any) -> Any:
    """Return a node's GossipSub router."""
    return parts(network).gossip._router


def topic_of(network: Any) -> str:
    """Return the gossip topic of a node's announcements."""
    return parts(network).gossip._topic


async def next_of[T](network: Any, kind: type[T]) -> T:
    """Return the next event of one kind, skipping others."""
    while True:
        event = await network.events.receive()
        if isinstance(event, kind):
            return event


async def meet(*networks: Any) -> None:
    """Wait until each of these nodes has reported all the others as connected."""
    for network in networks:
        wanted = {other.peer for other in networks} - {network.peer}
        while wanted - {one.peer for one in network.peers()}:
            await next_of(network, Connected)


async def part(network: Any, peer: PeerId) -> None:
    """Wait until ``network`` reported that ``peer`` is gone."""
    while (await next_of(network, Disconnected)).peer != peer:
        pass


def noise(size: int, seed: int) -> bytes:
    return random.Random(seed).randbytes(size)
