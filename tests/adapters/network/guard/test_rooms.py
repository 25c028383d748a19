"""Many machines behind one address. A reverse proxy states the address of real nodes."""

from contextlib import AsyncExitStack, asynccontextmanager
from types import SimpleNamespace

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock, wait_all_tasks_blocked

from p2pfleet.adapters.network.guard.address_shares import AddressShares, HandshakeQueue
from p2pfleet.adapters.network.guard.fault_isolation import StreamGuard
from p2pfleet.adapters.network.guard.rate_limits import AddressGroups
from p2pfleet.adapters.network.identity import library_id
from p2pfleet.core.errors import Proven
from p2pfleet.core.rules.subnets import address_group, site_of
from p2pfleet.core.wire.names import ADDRESS_FULL_PROTOCOL, FULL_PROTOCOL
from p2pfleet.ports.network import Connected
from tests.adapters.network.harness import identity, kademlia, node, parts, trio_test
from tests.support.network.fakes import Connection, Gate
from tests.support.network.pages import (
    CLIENT,
    CONFIG,
    HOST,
    Proxy,
    host_in,
    member,
    no_proxy,
    place,
)
from tests.support.network.peers import reserve
from tests.support.waiting import until

__all__ = ["no_proxy", "place"]

ONCE = replace(
    CONFIG.patient(100), target_peers=0, events=1024, bulk=False, lookup_first_s=600, spare_s=600,
    announce=("/ip4/127.0.0.1/tcp/1",),
)  # fmt: skip
"""Such a node dials only when it is told to, so a single refusal keeps it out.

The last of fifty callers waits in the host's queue while this one process computes both ends of
all other handshakes. That wait is limited to half of ``handshake_s``.
"""


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    """Stretch the timeouts that are not in the configuration, since all nodes share a process."""
    monkeypatch.setattr("p2pfleet.ui.public.server.CONNECTION_S", 600.0)
    monkeypatch.setattr("p2pfleet.adapters.network.guard.refusals.TELL_S", 60)


@asynccontextmanager
async def room(place, address, numbers, **more):
    """Yield nodes that have all dialled the host at once, and have a session or a refusal."""
    async with Proxy(place, address).running() as proxy, AsyncExitStack() as stack:
        nodes = [
            await stack.enter_async_context(member(number, proxy.url, config=ONCE, **more))
            for number in numbers
        ]

        async def dial(one):
            try:
                await parts(one).admission.dial_page(library_id(HOST))
            except Exception:
                if not one.refusals():
                    raise
            await until(lambda: one.peers() or one.refusals())

        async with trio.open_nursery() as nursery:
            for one in nodes:
                nursery.start_soon(dial, one)
        yield nodes


@trio_test(120)
async def test_fifty_members_at_one_address_meet_no_limit_of_that_address(tmp_path, place):
    gate = Gate(*range(60))
    # Without refunds for members, the ninth handshake would wait for a second, and so on.
    config = replace(ONCE, relay="on", accepts_per_address_s=1.0, bulk_connections_per_address=0)
    async with host_in(tmp_path, config, gate=gate) as host:
        inside = parts(host)
        for number in range(60, 63):
            assert inside.bans.reject(identity(number)[0], Proven("a neighbour"), CLIENT)
        async with room(place, CLIENT, range(1, 51), gate=gate) as nodes:
            assert all(one.peers() for one in nodes)
            assert inside.admission._accepts_from[CLIENT].has(8)
            assert all([await reserve(one, host) for one in nodes[:9]])
            assert inside.places.site(library_id(nodes[0].peer).to_bytes()) is None
            assert inside.blobs._server._refusal(CLIENT) == "no ticket was issued"
            assert kademlia(host).routing_table.buckets[0].max_peers_per_subnet == 0


@pytest.mark.long
@trio_test(2000)  # it needs 10 to 20 s of processor time
async def test_fifty_strangers_reach_an_owners_node_at_their_first_dial(tmp_path, place):
    async with host_in(tmp_path, ONCE.for_rooms(128)), room(place, CLIENT, range(1, 51)) as nodes:
        assert all(one.peers() for one in nodes)


@pytest.mark.parametrize("spare", [0, 4])
@trio_test(60)
async def test_a_prefix_that_fills_a_host_gives_way_and_cannot_return(tmp_path, place, spare):
    config = replace(ONCE.for_host(4), spare_peers=spare, room_every_s=600 * (not spare))
    async with (
        host_in(tmp_path, config) as host,
        room(place, "2a00:1:2:3::1", (1, 2)) as first,
        room(place, "2a00:1:2:4::1", (3, 4)) as second,
        room(place, CLIENT, [5]) as (elsewhere,),
        room(place, "2a00:1:2:5::1", [6]) as (late,),
    ):
        placed = parts(host).sessions.has
        assert all(placed(one.peer) for one in (*first, elsewhere))
        assert sum(placed(one.peer) for one in second) == 1
        assert late.refusals() == {HOST: FULL_PROTOCOL}
        assert host.refused_peers() == {late.peer: FULL_PROTOCOL}
        assert library_id(late.peer) not in parts(host).swarm.connections


@trio_test(60)
async def test_a_peer_whose_connection_is_being_added_takes_one_place(tmp_path, place):
    async with host_in(tmp_path, replace(ONCE.for_host(2), spare_peers=0)) as host:
        admission, added = parts(host).admission, trio.Event()
        add = admission._add_conn

        async def slowly(*arguments):
            connection = await add(*arguments)
            await added.wait()
            return connection

        admission._add_conn = slowly
        async with room(place, CLIENT, [1]), room(place, "2a00:1:2:3::1", [2]) as (last,):
            assert last.refusals() == {}
            assert admission.refusal(library_id(identity(3)[0])) is not None
            added.set()


@trio_test(60)
async def test_an_ordinary_node_of_an_open_network_tells_the_ninth_why(tmp_path, place):
    async with host_in(tmp_path, ONCE) as host, room(place, CLIENT, range(1, 10)) as nodes:
        (ninth,) = (one for one in nodes if not one.peers())
        assert ninth.refusals() == {HOST: ADDRESS_FULL_PROTOCOL}
        assert host.refused_peers() == {ninth.peer: ADDRESS_FULL_PROTOCOL}


@pytest.mark.parametrize("config", [CONFIG.for_rooms(128), CONFIG.for_host()])
def test_a_room_of_fifty_fits_and_gives_way_down_to_its_share(config):
    shares, peers = AddressShares(config), [bytes([n]) * 32 for n in range(65)]
    for count, peer in enumerate(peers, 1):
        shares.enter(peer, peer, CLIENT)
        assert shares.over_limit(CLIENT) == (count > 64)
    shares.leave(peers.pop())
    shares.enter("after a reboot", peers[0], CLIENT)
    assert not shares.over_limit(CLIENT)
    assert shares.gives_way(peers[0], peers) is None
    while (last := shares.gives_way(b"from elsewhere", peers)) is not None:
        assert last == peers.pop()
        shares.leave(last)
    assert len(peers) == 8


@pytest.mark.parametrize(
    ("address", "site"),
    [("2a00:1:2:3:4::5", "2a00:1:2::/48"), ("::ffff:11.0.0.1", "11.0.0.1"), ("::1", "::/64")],
)
def test_the_site_of_an_address(address, site):
    assert site_of(address_group(address)) == site


def test_stalled_handshakes_of_one_address_are_bounded_and_delay_no_other():
    queue, outcomes = HandshakeQueue(10), []

    async def call(site):
        async with queue.turn(site) as in_time:
            outcomes.append((site, in_time, trio.current_time()))
            await trio.sleep(20 * in_time)

    async def flood():
        async with trio.open_nursery() as nursery:
            for site in [*["flood"] * 1000, "other"]:
                nursery.start_soon(call, site)

    trio.run(flood, clock=MockClock(autojump_threshold=0))
    kinds = ("flood", True, 0), ("flood", False, 10), ("flood", False, 0), ("other", True, 0)
    assert [outcomes.count(one) for one in kinds] == [8, 56, 936, 1]
    assert not queue._turns


@trio_test()
async def test_neighbours_cannot_use_up_a_peers_streams():
    places, served = AddressGroups(CONFIG), []

    async def serve(stream):
        served.append(stream)
        await trio.sleep_forever()

    guard = StreamGuard(CONFIG, serve, places, lambda peer, verdict: None)
    async with trio.open_nursery() as nursery:
        for number in range(50):
            places.connected(connection := Connection(bytes([number]), CLIENT))
            for _ in range(12):
                nursery.start_soon(guard, SimpleNamespace(muxed_conn=connection))
        await wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert len(served) == 50 * 12


@trio_test()
async def test_a_node_whose_neighbours_fill_its_target_still_wants_a_bootstrap_node(monkeypatch):
    async with node(1, (f"/ip4/127.0.0.1/tcp/1/p2p/{library_id(HOST)}",), config=ONCE) as one:

        def wanted(*addresses):
            peers = [Connected(identity(2)[0], f"/ip4/{ip}/tcp/1") for ip in addresses]
            monkeypatch.setattr(parts(one).sessions, "peers", lambda: peers)
            return [known.peer for known in parts(one).dialler._wanted()]

        assert wanted("10.0.0.2", "10.0.0.3") == [HOST]
        assert wanted("10.0.0.2", CLIENT) == []
