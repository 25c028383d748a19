"""Limits on the provider records that a node stores for other peers."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count, repeat
from typing import Any

import pytest
import trio
import trio.lowlevel
from libp2p.kad_dht.pb.kademlia_pb2 import Message
from libp2p.peer.peerinfo import PeerInfo
from libp2p.utils.varint import encode_uvarint
from multiaddr import Multiaddr

from p2pfleet.adapters.network.discovery.record_store import (
    MAX_KEYS,
    MAX_KEYS_OF_ONE,
    MAX_PROVIDERS,
)
from p2pfleet.adapters.network.identity import library_id
from p2pfleet.adapters.network.streams import open_stream
from p2pfleet.core.model.ids import PeerId
from tests.adapters.network.harness import kademlia, meet, node, parts, seed_of, trio_test
from tests.support.waiting import until

KAD = "/ipfs/kad/1.0.0"


def provider(number: int) -> Any:
    address = Multiaddr(f"/ip4/203.0.113.7/tcp/{1024 + number}")
    return PeerInfo(library_id(PeerId(seed_of(number))), [address] * 20)


@trio_test(30)
async def test_provider_records_are_bounded_per_peer_and_in_total() -> None:
    async with node(1) as alone:
        store = kademlia(alone).provider_store
        store.add_provider(store.own, provider(1))
        for number in range(200):
            store.add_provider(b"key %d" % number, provider(1))
        assert len(store.providers) == 1 + MAX_KEYS_OF_ONE
        assert {store.own, b"key 199"} < set(store.providers), "its oldest ones make room"
        store.add_provider(b"key 0", provider(1))  # what is here is renewed
        for number in range(MAX_PROVIDERS + 20):
            store.add_provider(b"the key", provider(2 + number))
        assert len(store.get_providers(b"the key")) == MAX_PROVIDERS
        for number in range(MAX_KEYS + 50):
            store.add_provider(b"other %d" % number, provider(100 + number // 16))
        assert len(store.providers) == MAX_KEYS
        assert all(len(one.addrs) <= 8 for one in store.get_providers(b"other 1000"))


def provided(identity: Any, key: bytes) -> bytes:
    message = Message(type=Message.MessageType.ADD_PROVIDER, key=key)
    mine = message.providerPeers.add()
    mine.id = identity.to_bytes()
    mine.addrs.append(Multiaddr("/ip4/203.0.113.7/tcp/1024").to_bytes())
    raw = message.SerializeToString()
    return encode_uvarint(len(raw)) + raw


async def send_records(victim: Any, other: Any, keys: Iterator[bytes]) -> None:
    """Send ``victim`` up to 10,000 provider records, until it disconnects ``other``."""
    identity = parts(other).libp2p.get_id()
    sent = 0
    while not victim.bans() and sent < 10_000:
        try:
            stream = await open_stream(parts(other).libp2p, library_id(victim.peer), KAD)
            while not victim.bans() and sent < 10_000:
                await stream.write(provided(identity, next(keys)))
                sent += 1
                await trio.lowlevel.checkpoint()
        except Exception:  # the stream or the connection was ended, which is what is waited for
            await trio.sleep(0.01)
    assert sent < 10_000
    assert [ban.peer for ban in victim.bans()] == [other.peer]
    await until(lambda: not parts(victim).swarm.get_connections(identity))


@pytest.mark.parametrize(
    "keys",
    [lambda: (b"key %d" % number for number in count()), lambda: repeat(b"always the same")],
    ids=["of ever other keys", "of one"],
)
@trio_test(60)
async def test_a_peer_that_floods_provider_records_is_banned(keys: Any) -> None:
    async with node(1) as victim, node(2, victim.addresses) as other:
        await meet(victim, other)
        await send_records(victim, other, keys())
        assert "too many provider records" in victim.bans()[0].reason


@trio_test(30)
async def test_the_provider_records_of_a_starting_node_stay_within_the_rate_limit() -> None:
    async with node(1) as one, node(2, one.addresses) as two:
        await meet(one, two)
        for _ in range(20):
            await parts(two).rendezvous._provide_once(thorough=False)
        assert one.bans() == ()
        assert parts(one).bans.rejects(two.peer) == 0
