"""Multicast DNS: building our records, and validating those of other nodes."""

from __future__ import annotations

import ipaddress
from typing import Any

import pytest

from p2pfleet.adapters.network.discovery.mdns import (
    MAX_ADDRESSES,
    SERVICE,
    announced,
    identity_at,
    instance_name,
    texts,
)
from p2pfleet.adapters.network.interfaces import on_own_lan, own_interfaces
from p2pfleet.core.model.ids import NetworkId, PeerId, peer_text
from tests.adapters.network.harness import NETWORK, node, parts, seed_of, trio_test

HERE = frozenset({ipaddress.ip_interface("192.168.7.2/24"), ipaddress.ip_interface("fd00::2/64")})
NAME = peer_text(PeerId(seed_of(1)))
NEAR = "/ip4/192.168.7.9/tcp/4001"


def record(*addresses: str) -> dict[bytes, bytes | None]:
    return {
        f"dnsaddr{number}".encode(): one.encode("utf-8", "replace")
        for number, one in enumerate(addresses)
    }


def test_a_txt_record_round_trips() -> None:
    near = [NEAR, "/ip6/fd00::9/tcp/4001"]
    told = {key.encode(): value.encode() for key, value in texts(near).items()}
    assert announced(dict(told), HERE) == near
    assert len(texts([NEAR] * 50)) == MAX_ADDRESSES


def test_a_name_depends_on_the_network_and_the_nonce() -> None:
    first, second = (instance_name(NETWORK, digit * 16) for digit in "01")
    assert first.endswith(f".{SERVICE}")
    assert first[16:32] != second[16:32]
    assert first != instance_name(NetworkId(bytes(32)), "0" * 16)


def test_only_addresses_on_an_own_lan_are_dialled() -> None:
    far, local = "/ip4/203.0.113.5/tcp/22", "/ip4/127.0.0.1/tcp/4001"
    named = "/dns4/victim.example/tcp/4001"
    relayed = f"{NEAR}/p2p/{NAME}/p2p-circuit"
    assert announced(record(far, local, named, relayed), HERE) == []
    assert announced(record(far, NEAR), HERE) == [NEAR]


def test_garbage_in_a_record_is_skipped() -> None:
    assert announced(record("\x00", "/ip4/x", "é" * 300, NEAR), HERE) == [NEAR]
    assert announced({b"dnsaddr": None, b"id": b"x"}, HERE) == []
    many = [f"/ip4/192.168.7.{number}/tcp/4001" for number in range(1, 60)]
    assert len(announced(record(*many), HERE)) == MAX_ADDRESSES


@pytest.mark.parametrize(
    ("theirs", "learnt"), [(None, True), (b"k" * 32, True), (b"x" * 32, False)]
)
@trio_test()
async def test_a_peer_id_is_learnt_without_a_connection_and_only_with_the_swarm_key(
    theirs: bytes | None, learnt: bool
) -> None:
    ours: Any = theirs and b"k" * 32
    async with node(3) as gone:
        dead = gone.addresses[0].partition("/p2p/")[0]
    async with node(1, swarm_key=ours) as one, node(2, swarm_key=theirs) as other:
        addresses = [dead, other.addresses[0].partition("/p2p/")[0]]
        assert await identity_at(parts(one).swarm, addresses) == (other.peer if learnt else None)
        assert not parts(other).swarm.connections


def test_loopback_is_no_lan() -> None:
    own = own_interfaces()
    assert not on_own_lan("127.0.0.1", own)
    assert not on_own_lan("::1", own)
    assert not on_own_lan("no address", own)
    assert all(on_own_lan(str(one.ip), own) for one in own)
