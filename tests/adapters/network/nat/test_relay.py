"""Relays, hole punching and reachability: their limits, and peers that misbehave."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import msgspec
import pytest
from libp2p.host.autonat.pb.autonat_pb2 import Message
from libp2p.network.exceptions import SwarmException
from libp2p.network.stream.exceptions import StreamError
from libp2p.relay.circuit_v2.pb.circuit_pb2 import HopMessage, Status, StopMessage
from libp2p.relay.circuit_v2.pb.dcutr_pb2 import HolePunch
from multiaddr import Multiaddr

from p2pfleet.adapters.network.identity import library_id
from p2pfleet.adapters.network.nat.circuit import (
    HOP,
    PUNCH,
    REACH,
    STOP,
    Refused,
    read_message,
    relayed,
    write_message,
)
from p2pfleet.adapters.network.nat.reachability import observed_by
from p2pfleet.adapters.network.origins import DHT
from p2pfleet.adapters.network.streams import StreamFailed, open_stream
from p2pfleet.core.errors import Reject
from p2pfleet.core.model.ids import JobId, peer_text
from p2pfleet.core.wire.inputs import InputsRequest
from p2pfleet.ports.bulk import BlobNotFound
from p2pfleet.ports.network import Connected, Received
from tests.adapters.network.harness import QUICK, meet, next_of, node, noise, part, parts, trio_test
from tests.support.network.peers import reserve
from tests.support.runtime.power import Host
from tests.support.waiting import until

RELAY = msgspec.structs.replace(QUICK, relay="on")
ALONE = msgspec.structs.replace(QUICK, target_peers=0)


def way(one: Any) -> Any:
    """The address of ``one`` through its relay."""
    (address,) = parts(one).nat.circuits.addresses()
    return Multiaddr(address)


async def call(one: Any, other: Any) -> None:
    await parts(one).admission.dial_address(library_id(other.peer), way(other), DHT)


async def ask(one: Any, other: Any, protocol: str, message: Any, kind: Any) -> Any:
    """Send one message on a new stream, and read one."""
    stream = await open_stream(parts(one).libp2p, library_id(other.peer), protocol)
    await write_message(stream, message)
    return await read_message(stream, kind)


def connections(one: Any, other: Any) -> list[Any]:
    return [c for c in parts(one).swarm.get_connections(library_id(other.peer)) if not c.is_closed]


@asynccontextmanager
async def three(
    swarm_key: bytes | None = None, **changes: Any
) -> AsyncIterator[tuple[Any, Any, Any]]:
    """Start a relay, and two nodes that are connected to it and do not dial each other."""
    config = msgspec.structs.replace(RELAY, **changes)
    async with node(1, config=config, swarm_key=swarm_key) as relay:
        few = msgspec.structs.replace(QUICK, target_peers=1, lookup_first_s=30.0)
        async with (
            node(2, relay.addresses, config=few, swarm_key=swarm_key) as one,
            node(3, relay.addresses, config=few, swarm_key=swarm_key) as other,
        ):
            await meet(one, relay)
            await meet(other, relay)
            yield relay, one, other


@trio_test(45)
async def test_messages_and_blobs_pass_through_a_relay_that_cannot_read_them() -> None:
    async with three() as (relay, one, other):
        parts(other).nat.punching._allowed = parts(one).nat.punching._allowed = (
            None  # no holes here
        )
        assert await reserve(one, relay)
        assert any("/p2p-circuit/p2p/" in address for address in one.addresses)
        await call(other, one)
        await meet(one, other)
        (event,) = [found for found in other.peers() if found.peer == one.peer]
        assert event.address == f"{way(one)}/p2p/{peer_text(one.peer)}"
        for size in (1, 60_000):
            await other.send(one.peer, noise(size, 1))
            assert (await next_of(one, Received)).data == noise(size, 1)
            await one.send(other.peer, noise(size, 2))
            assert (await next_of(other, Received)).data == noise(size, 2)
        assert parts(relay).nat.relay.circuits == 1
        await parts(other).sessions.close(library_id(one.peer))
        await part(one, other.peer)
        await until(lambda: parts(relay).nat.relay.circuits == 0)


@trio_test(45)
async def test_a_banned_peer_cannot_reconnect_through_a_relay() -> None:
    async with three() as (relay, one, other):
        assert await reserve(one, relay)
        for _ in range(QUICK.reject_limit):
            one.report(other.peer, Reject("it sent nonsense"))
        with pytest.raises((Refused, SwarmException)):
            await call(other, one)
        assert not connections(one, other)


@trio_test(45)
async def test_a_relay_limits_reservations_and_circuits() -> None:
    async with three(relay_reservations=1, relay_circuits_per_peer=0) as (relay, one, other):
        assert await reserve(one, relay)
        assert await reserve(one, relay), "renewing is no second place"
        assert not await reserve(other, relay)
        with pytest.raises((Refused, SwarmException), match=str(Status.RESOURCE_LIMIT_EXCEEDED)):
            await call(other, one)
    async with three(relay_reservations_per_address=1) as (relay, one, other):
        assert await reserve(one, relay)
        assert not await reserve(other, relay), "from the same address"
        connect = HopMessage(type=HopMessage.CONNECT)
        connect.peer.id = library_id(other.peer).to_bytes()
        answer = await ask(one, relay, HOP, connect, HopMessage)
        assert answer.status == Status.NO_RESERVATION
        parts(relay).nat.relay._circuits["127.0.0.1"] = QUICK.relay_circuits // 2
        connect.peer.id = library_id(one.peer).to_bytes()
        answer = await ask(other, relay, HOP, connect, HopMessage)
        assert answer.status == Status.RESOURCE_LIMIT_EXCEEDED, "one address has half of them"


@trio_test(45)
async def test_a_circuit_ends_at_its_byte_limit_and_its_time_limit() -> None:
    async with three(relay_circuit_bytes=100_000) as (relay, one, other):
        assert await reserve(one, relay)
        await call(other, one)
        await meet(other, one)
        await other.send(one.peer, noise(60_000, 1))
        await next_of(one, Received)
        await one.send(other.peer, noise(60_000, 1))
        await part(one, other.peer)
        assert parts(relay).nat.relay.circuits == 0
    async with three(relay_circuit_s=2.0) as (relay, one, other):
        assert await reserve(one, relay)
        await call(other, one)
        await meet(other, one)
        await part(one, other.peer)
        assert parts(relay).nat.relay.circuits == 0


@trio_test(45)
async def test_a_circuit_ends_before_the_daily_traffic_limit() -> None:
    budget = Host().budget(100)
    async with three() as (relay, one, other):
        parts(relay).nat.relay._traffic = budget.for_node(lambda: False)
        assert await reserve(one, relay)
        await call(other, one)
        await meet(other, one)
        budget.count(89_000_000)
        await other.send(one.peer, noise(60_000, 1))
        await part(one, other.peer)
        connect = HopMessage(type=HopMessage.CONNECT)
        connect.peer.id = library_id(one.peer).to_bytes()
        answer = await ask(other, relay, HOP, connect, HopMessage)
        assert answer.status == Status.RESOURCE_LIMIT_EXCEEDED


@trio_test(45)
async def test_a_node_that_is_no_relay_refuses_and_off_does_not_offer_the_protocol() -> None:
    async with three(relay="auto") as (relay, one, _):
        assert not await reserve(one, relay), "nobody has dialled it yet"
    async with three(relay="off") as (relay, one, _):
        assert not await reserve(one, relay)
        with pytest.raises(StreamFailed):
            await open_stream(parts(one).libp2p, library_id(relay.peer), HOP)


@trio_test(45)
async def test_garbage_and_unsolicited_circuits_are_refused() -> None:
    async with three() as (relay, one, other):
        stop = StopMessage(type=StopMessage.CONNECT)
        stop.peer.id = library_id(other.peer).to_bytes()
        answer = await ask(relay, one, STOP, stop, StopMessage)
        assert answer.status == Status.PERMISSION_DENIED, "it holds no place there"
        for protocol in (HOP, REACH, STOP, PUNCH):
            for data in (b"\xff" * 20, b"\x05hello", b"\x00", b"\xff\xff\x03"):
                # A refusal may come before the stream stands.
                with contextlib.suppress(StreamFailed, StreamError):
                    stream = await open_stream(parts(one).libp2p, library_id(relay.peer), protocol)
                    await stream.write(data)
                    await stream.close()
        strange = HopMessage(type=HopMessage.CONNECT)
        strange.peer.id = b"nobody"
        assert (await ask(one, relay, HOP, strange, HopMessage)).status == Status.NO_RESERVATION
        with pytest.raises(StreamFailed):
            await ask(one, relay, PUNCH, HolePunch(type=HolePunch.CONNECT), HolePunch)
        await other.send(relay.peer, b"still here")
        assert (await next_of(relay, Received)).data == b"still here"


# ---- whether a node can be dialled ---------------------------------------------------------------


async def dialled(one: Any, other: Any, *addresses: str, identity: Any = None) -> Any:
    """Return the reply of ``other`` when ``one`` asks for a dial-back at these addresses."""
    question = Message(type=Message.DIAL)
    question.dial.peer.id = (identity or library_id(one.peer)).to_bytes()
    question.dial.peer.addrs.extend(Multiaddr(text).to_bytes() for text in addresses)
    return (await ask(one, other, REACH, question, Message)).dialResponse


@trio_test(45)
async def test_a_dial_back_goes_only_to_the_requester_at_its_own_address() -> None:
    async with node(1, config=ALONE) as one, node(2, one.addresses) as other, node(3) as third:
        await meet(one, other)
        own = other.addresses[0].partition("/p2p/")[0]
        assert await observed_by(parts(other).libp2p, one.peer) is not None
        answer = await dialled(other, one, own)
        assert answer.status == Message.OK
        assert str(Multiaddr(answer.addr)) == own
        closed = "/ip4/127.0.0.1/tcp/9"
        assert (await dialled(other, one, closed)).status == Message.E_DIAL_ERROR
        elsewhere = third.addresses[0].partition("/p2p/")[0]
        assert (await dialled(other, one, elsewhere)).status == Message.E_DIAL_ERROR, (
            "somebody else answers there"
        )
        far = ["/ip4/203.0.113.9/tcp/22", "/dns4/victim.example/tcp/22"]
        assert (await dialled(other, one, *far)).status == Message.E_DIAL_REFUSED
        lie = await dialled(other, one, own, identity=library_id(third.peer))
        assert lie.status == Message.E_BAD_REQUEST


@trio_test(45)
async def test_dial_back_requests_are_rate_limited() -> None:
    async with node(1, config=ALONE) as one, node(2, one.addresses) as other:
        await meet(one, other)
        own = other.addresses[0].partition("/p2p/")[0]
        answers = [(await dialled(other, one, own)).status for _ in range(8)]
        assert answers[0] == Message.OK
        assert answers[-1] == Message.E_DIAL_REFUSED


@trio_test(30)
async def test_an_address_of_a_router_is_believed_when_two_agree() -> None:
    async with node(1, config=ALONE) as one:
        found = parts(one).nat.reachability
        here = "192.0.2.7"
        told = f"/ip4/{here}/tcp/4001"
        found._answers = type(found._answers)({b"a": (here, told), b"b": (here, None)})
        found._conclude()
        assert (found.reachable, found.mapped) == (False, ())
        found._answers[b"c"] = here, told
        found._conclude()
        assert (found.reachable, found.mapped) == (True, (told,))
        assert any(address.startswith(f"{told}/p2p/") for address in one.addresses)
        # A peer that sees another address does not confirm this one.
        found._answers.clear()
        for number in range(3):
            found._answers[bytes([number])] = here, None
        found._conclude()
        assert (found.reachable, found.mapped) == (False, ())


@pytest.mark.parametrize("swarm_key", [None, bytes(range(32))], ids=["open", "swarm key"])
@trio_test(60)
async def test_a_relayed_connection_becomes_direct_without_nat(
    swarm_key: bytes | None,
) -> None:
    async with three(swarm_key) as (relay, one, other):
        assert await reserve(one, relay)
        await call(other, one)
        await until(
            lambda: (
                bool(connections(other, one))
                and not any(relayed(connection) for connection in connections(other, one))
            )
        )
        await until(lambda: parts(relay).nat.relay.circuits == 0)
        await until(lambda: any(found.peer == one.peer for found in other.peers()))
        while "/p2p-circuit" in (event := await next_of(other, Connected)).address:
            pass
        assert event.peer in (one.peer, relay.peer)


@trio_test(60)
async def test_a_publisher_relays_only_until_another_relay_works() -> None:
    async with three() as (publisher, one, other), node(4, config=RELAY) as member:
        circuits = [parts(each).nat.circuits for each in (one, other)]
        for each in (one, other):
            parts(each).nat.punching._busy.update((one.peer, other.peer))  # no holes here
            parts(each).nat.circuits._publishes = lambda peer: peer == publisher.peer
        assert await reserve(one, publisher)
        await call(other, one)
        await meet(one, other)
        assert parts(other).nat.through_publisher(one.peer)

        # Nothing is asked of such a peer while another source delivers.
        fetcher, asked = parts(other).blobs._fetcher, []
        assert fetcher._swarm(lambda: [one.peer, publisher.peer]) == [publisher.peer]

        async def fetch(partial: Any, sources: Any, swarm: bool) -> None:
            asked.append(list(sources))
            raise BlobNotFound

        fetcher._fetch = fetch
        with pytest.raises(BlobNotFound):
            await other.bulk.fetch(None, [one.peer, publisher.peer])
        assert asked == [[publisher.peer], [one.peer, publisher.peer]]
        one.inputs.answer = pytest.fail
        assert await other.inputs.ask(one.peer, InputsRequest(JobId(bytes(32)), (0,), True)) == (0,)

        for each in (one, other):
            address = Multiaddr(member.addresses[0].partition("/p2p/")[0])
            await parts(each).admission.dial_address(library_id(member.peer), address, DHT)
        assert await reserve(one, member)
        ways = [Multiaddr(text) for text in circuits[0].addresses()]
        parts(other).libp2p.get_peerstore().add_addrs(library_id(one.peer), ways, 60)
        place = circuits[0]._reserved.pop(member.peer)  # then it refuses that relay's circuits
        await circuits[1]._reroute_all()
        assert parts(other).nat.through_publisher(one.peer)

        circuits[0]._reserved[member.peer] = place
        circuits[1]._rerouted.clear()
        await circuits[1]._reroute_all()
        await until(lambda: parts(publisher).nat.relay.circuits == 0)
        assert parts(member).nat.relay.circuits == 1
        await other.send(one.peer, b"still here")
        assert (await next_of(one, Received)).data == b"still here"


@trio_test()
async def test_a_node_behind_nat_reserves_a_slot_at_every_host() -> None:
    relay = msgspec.structs.replace(RELAY, target_peers=0, mdns=False)
    async with node(1, config=relay) as a, node(2, config=relay) as b, node(3, config=relay) as c:
        hosts, entries = [a.peer, b.peer, c.peer], a.addresses + b.addresses + c.addresses
        async with node(4, entries, essential=hosts.__contains__) as one:
            circuits = parts(one).nat.circuits
            circuits._needed, circuits._relays = lambda: True, lambda: hosts
            await until(lambda: all(map(circuits._direct, hosts)))
            await circuits._keep()
            assert len(circuits.addresses()) == 3
