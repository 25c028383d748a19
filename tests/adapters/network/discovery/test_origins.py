"""Each connection is attributed to the source of the address that led to it."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace
from multiaddr import Multiaddr

from p2pfleet.adapters.network.identity import library_id
from p2pfleet.adapters.network.origins import BOOTSTRAP, DHT, INBOUND, MDNS, REMEMBERED
from p2pfleet.core.model.ids import PeerId
from p2pfleet.ports.network import Origin
from tests.adapters.network.harness import QUICK, Book, meet, node, parts, trio_test
from tests.support.network.peers import reserve
from tests.support.waiting import until

DIALS = replace(QUICK, mdns=False)
WAITS = replace(DIALS, target_peers=1)
"""With its bootstrap node it has enough peers, so it dials no other."""
NEVER_DIALS = replace(DIALS, target_peers=0)


def origins(network: Any) -> dict[PeerId, Origin | None]:
    return {one.peer: one.origin for one in network.peers()}


def address_of(network: Any) -> str:
    return str(network.addresses[0].partition("/p2p/")[0])


@trio_test()
async def test_a_newcomer_tells_its_bootstrap_node_from_a_peer_of_the_dht() -> None:
    async with node(1, config=NEVER_DIALS) as first, node(2, first.addresses, config=WAITS) as old:
        await meet(first, old)
        async with node(3, first.addresses, config=DIALS) as new:
            await meet(first, old, new)
            assert origins(new) == {first.peer: BOOTSTRAP, old.peer: DHT}
            assert origins(old) == {first.peer: BOOTSTRAP, new.peer: INBOUND}
            assert origins(first) == {old.peer: INBOUND, new.peer: INBOUND}


@trio_test()
async def test_the_address_that_answers_decides_and_not_the_one_that_was_known_first() -> None:
    async with node(1, config=NEVER_DIALS) as moved, node(2, config=NEVER_DIALS) as stayed:
        async with node(4, config=NEVER_DIALS) as gone:
            dead = address_of(gone)
        book = Book([(moved.peer, dead), (stayed.peer, address_of(stayed))])
        async with node(3, config=DIALS, book=book) as one:
            for other in (moved, stayed):
                parts(one).heard_on_lan(other.peer, [address_of(other)])
            await until(lambda: len(one.peers()) == 2)
            assert origins(one) == {moved.peer: MDNS, stayed.peer: REMEMBERED}


@trio_test()
async def test_a_peer_that_dials_first_is_not_attributed_to_a_source_that_names_it() -> None:
    async with node(1, config=NEVER_DIALS) as one, node(2, config=NEVER_DIALS) as other:
        for each, known in ((one, other), (other, one)):
            parts(each).heard_on_lan(known.peer, [address_of(known)])
        await parts(other).admission.dial_address(
            library_id(one.peer), Multiaddr(address_of(one)), MDNS
        )
        await meet(one, other)
        assert (origins(one), origins(other)) == ({other.peer: INBOUND}, {one.peer: MDNS})


@trio_test()
async def test_of_the_dials_by_the_library_only_those_for_a_query_count_as_the_dhts() -> None:
    async with (
        node(1, config=NEVER_DIALS) as one,
        node(2, config=NEVER_DIALS) as queried,
        node(3, config=NEVER_DIALS) as pinged,
    ):
        host = parts(one).libp2p
        for other, protocol in ((queried, "/ipfs/kad/1.0.0"), (pinged, "/ipfs/ping/1.0.0")):
            identity = library_id(other.peer)
            host.get_peerstore().add_addrs(identity, [Multiaddr(address_of(other))], 60)
            await host.new_stream(identity, [protocol])
            await meet(one, other)
        assert origins(one) == {queried.peer: DHT, pinged.peer: REMEMBERED}


@trio_test(45)
async def test_a_relay_is_found_through_its_peer_whose_origin_outlasts_the_circuit() -> None:
    async with (
        node(1, config=replace(NEVER_DIALS, relay="on")) as relay,
        node(2, relay.addresses, config=WAITS) as hidden,
        node(3, config=NEVER_DIALS) as caller,
    ):
        await meet(hidden, relay)
        assert await reserve(hidden, relay)
        (circuit,) = parts(hidden).nat.circuits.addresses()
        identity = library_id(hidden.peer)
        await parts(caller).admission.dial_address(identity, Multiaddr(circuit), DHT)

        def is_direct() -> bool:
            found = [one.address for one in caller.peers() if one.peer == hidden.peer]
            return bool(found) and "p2p-circuit" not in found[0]

        await meet(caller, relay)
        await until(is_direct)
        assert origins(caller) == {relay.peer: Origin("peer", hidden.peer), hidden.peer: DHT}
