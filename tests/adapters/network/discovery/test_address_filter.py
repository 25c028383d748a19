"""Private addresses are advertised only in networks that are entirely private."""

from __future__ import annotations

import socket
from types import SimpleNamespace

import msgspec
import psutil
import pytest
from libp2p.identity.identify.pb.identify_pb2 import Identify
from libp2p.peer.envelope import consume_envelope
from libp2p.transport.exceptions import OpenConnectionError
from libp2p.transport.tcp.tcp import TCP
from multiaddr import Multiaddr

from p2pfleet.adapters.network.discovery.address_filter import AddressFilter, at_home
from p2pfleet.adapters.network.discovery.peerstore import BoundedPeerStore
from p2pfleet.adapters.network.identity import library_id
from p2pfleet.adapters.network.nat.circuit import IDENTIFY, read_message
from p2pfleet.adapters.network.streams import open_stream
from p2pfleet.core.model.ids import PeerId, peer_text
from tests.adapters.network.harness import QUICK, Book, meet, node, parts, seed_of, trio_test

ROOM, HALL = Multiaddr("/ip4/192.168.1.7/tcp/4001"), Multiaddr("/ip6/fd00::7/tcp/4001")
STREET = Multiaddr("/ip4/203.0.113.7/tcp/4001")
SELF = Multiaddr("/ip4/127.0.0.1/tcp/4001")
NAME = peer_text(PeerId(seed_of(9)))
FAR, NEAR = f"/ip4/198.51.100.1/tcp/1/p2p/{NAME}", f"/ip4/10.1.2.3/tcp/1/p2p/{NAME}"
RELAY = Multiaddr(f"/ip4/192.168.1.9/tcp/4001/p2p/{NAME}/p2p-circuit")


DEVICES = {
    name: [SimpleNamespace(family=socket.AF_INET, address=address, netmask="255.255.255.0")]
    for name, address in (("lo", "127.0.0.1"), ("eth0", "192.168.77.5"))
}


@pytest.fixture(autouse=True)
def loopback_only(monkeypatch: pytest.MonkeyPatch) -> None:
    """The nodes here have a public bootstrap address, which they must not really dial."""
    dial = TCP._dial_resolved

    async def refuse(self: TCP, address: Multiaddr, **options: object) -> object:
        if not str(address).startswith("/ip4/127."):
            raise OpenConnectionError(f"{address} is not on loopback")
        return await dial(self, address, **options)

    monkeypatch.setattr(TCP, "_dial_resolved", refuse)


@pytest.mark.parametrize(
    ("address", "private"),
    [
        ("/ip4/10.255.0.1/tcp/1", True), ("/ip4/11.0.0.1/tcp/1", False),
        ("/ip4/172.16.0.1/tcp/1", True), ("/ip4/172.32.0.1/tcp/1", False),
        ("/ip4/192.168.0.1/tcp/1", True), ("/ip4/100.64.0.1/tcp/1", True),
        ("/ip4/169.254.1.1/tcp/1", True), ("/ip4/127.0.0.1/tcp/1", True),
        ("/ip6/::1/tcp/1", True), ("/ip6/fe80::1/tcp/1", True), ("/ip6/fd12::1/tcp/1", True),
        ("/ip6/::ffff:10.0.0.1/tcp/1", True), ("/ip6/2001:db8::1/tcp/1", False),
        ("/dns4/lab.example/tcp/1", False), (str(RELAY), True),
    ],
)  # fmt: skip
def test_which_addresses_are_private(address: str, private: bool) -> None:
    assert at_home(address) is private


def test_a_node_of_a_public_network_does_not_advertise_private_addresses() -> None:
    telling = AddressFilter([], [NEAR, FAR])
    assert telling.told([ROOM, STREET, HALL, RELAY, SELF]) == [STREET]
    assert telling.told([ROOM, HALL, SELF]) == [SELF]
    assert telling.told([ROOM]) == [SELF], "the library would tell where it listens instead"
    assert telling.told([]) == []


def test_a_private_network_advertises_private_addresses() -> None:
    everything = [ROOM, HALL, RELAY, SELF]
    assert AddressFilter([], []).told(everything) == everything
    assert AddressFilter([], []).told([*everything, STREET]) == [STREET], (
        "who is seen needs no more"
    )
    both = [*everything, STREET]
    assert AddressFilter([], [NEAR]).told(both) == both, (
        "a laboratory's machine may have a public one"
    )


def test_public_ipv6_addresses_beside_private_ipv4_ones_are_still_a_lan() -> None:
    six = Multiaddr("/ip6/2001:db8::7/tcp/4001")
    assert AddressFilter([], []).told([ROOM, six, SELF]) == [ROOM, six, SELF]
    assert AddressFilter([], [NEAR, f"{six}/p2p/{NAME}"]).told([ROOM, six]) == [ROOM, six]
    for bootstrap in ([f"{six}/p2p/{NAME}"], [NEAR, FAR], ["/dnsaddr/lab.example"]):
        assert AddressFilter([], bootstrap).told([ROOM, six]) == [six]
    assert AddressFilter([], []).told([six, HALL, SELF]) == [six]


def test_without_a_bootstrap_any_public_address_makes_the_network_public() -> None:
    changes: list[bool] = []
    telling = AddressFilter([], [], lambda: changes.append(True))
    telling.hear([NEAR])
    assert telling.told([ROOM, SELF]) == [ROOM, SELF]
    telling.hear([FAR])
    telling.hear([FAR])
    assert telling.told([ROOM, SELF]) == [SELF]
    assert changes == [True], "whom it was told before hears that it is over"

    laboratory = AddressFilter([], [NEAR])
    laboratory.hear([FAR])
    assert laboratory.told([ROOM, SELF]) == [ROOM, SELF], "no stranger silences a laboratory"


@trio_test()
async def test_a_node_that_restarts_from_its_address_book_advertises_no_more_than_before(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: DEVICES)
    wide = msgspec.structs.replace(QUICK, listen=("/ip4/0.0.0.0/tcp/0",), mdns=False)
    async with node(1, config=wide, book=Book([(PeerId(seed_of(9)), FAR)])) as back:
        assert "192.168.77.5" in str(back.addresses)
        assert "192.168.77.5" not in str(back.told)


def test_announced_addresses_are_always_advertised() -> None:
    assert AddressFilter([ROOM], [FAR]).told([ROOM, RELAY]) == [ROOM]


def test_the_private_address_of_another_peer_is_not_passed_on() -> None:
    for bootstrap, kept in ((FAR, [STREET]), (NEAR, [ROOM, STREET])):
        store = BoundedPeerStore(AddressFilter([], [bootstrap]).passes_on)
        identity = library_id(PeerId(seed_of(9)))
        store.add_addrs(identity, [ROOM, STREET], 60)
        assert store.addrs(identity) == kept


@trio_test()
async def test_identify_and_signed_records_carry_no_private_address(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The node listens on all interfaces, and its network has a public bootstrap address."""
    wide = msgspec.structs.replace(QUICK, listen=("/ip4/0.0.0.0/tcp/0",), mdns=False)
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: DEVICES)
    async with node(1, (FAR,), config=wide) as shy, node(2, config=wide) as host:
        port = shy.addresses[0].split("/")[4]
        near = f"/ip4/127.0.0.1/tcp/{port}/p2p/{peer_text(shy.peer)}"
        async with node(3, (near,)) as asker:
            await meet(shy, asker)
            stream = await open_stream(parts(asker).libp2p, library_id(shy.peer), IDENTIFY)
            answer = await read_message(stream, Identify, most=32 * 1024)
            told = [str(Multiaddr(one)) for one in answer.listen_addrs]
            _, record = consume_envelope(answer.signedPeerRecord, "libp2p-peer-record")
            signed = [str(one).partition("/p2p/")[0] for one in record.addrs]
        assert record.seq % 10**9 < 10**5, "whole seconds, and a count of this process's records"
        assert told == signed == [f"/ip4/127.0.0.1/tcp/{port}"]
        assert "192.168.77.5" in str(shy.addresses), "its owner may know"
        assert "192.168.77.5" in str(host.told), "without a bootstrap nobody is out there"


@trio_test()
async def test_a_project_that_moves_to_the_internet_gets_no_private_addresses() -> None:
    async with node(1, bootstrap=(NEAR,)) as one:
        address_filter, dialler = parts(one).address_filter, parts(one).dialler
        one.hold_off(True)
        one.enter_at([FAR.replace(NAME, peer_text(one.peer))])  # its own says nothing of others
        assert address_filter.passes_on(ROOM)
        one.enter_at([FAR])
        assert not address_filter.passes_on(ROOM)
        first = next(iter(dialler._known[PeerId(seed_of(9))].addresses))
        assert FAR.startswith(first), "the new address is dialled before the old one"
