"""Values of the DHT: publishers' records of their jobs, and nothing else."""

from __future__ import annotations

from typing import Any
from unittest.mock import AsyncMock

import msgspec
import pytest
from libp2p.kad_dht.common import PROTOCOL_ID

from p2pfleet.adapters.network.discovery import dht
from p2pfleet.core.model.ids import JobId, NetworkId
from p2pfleet.core.model.network import NetworkTerms
from p2pfleet.core.rules.jobs_record import jobs_key
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.messages import JobsRecord, OwnJob
from p2pfleet.runtime.clock import SystemClock
from p2pfleet.runtime.crypto.jobs_records import JobsRecords
from p2pfleet.runtime.crypto.signing import Signer
from tests.adapters.network.harness import QUICK, kademlia, meet, node, parts, trio_test
from tests.support.waiting import until

NETWORK = NetworkId(bytes(32))
PAULA, MALLORY = Signer(b"p" * 32), Signer(b"m" * 32)
KEY = jobs_key(PAULA.peer)
CLOCK = SystemClock()
RULE = JobsRecords(NetworkTerms(NETWORK), CLOCK)


def record(sequence: int, signer: Signer = PAULA, lasts_ms: int = 60_000) -> bytes:
    now = CLOCK.wall_ms()
    rows = (OwnJob(JobId(bytes(32)), now + lasts_ms),)
    body = JobsRecord(NETWORK, signer.peer, sequence, now, now + lasts_ms, rows)
    return encode(signer.seal(body))


def keeping(number: int, *bootstrap: str) -> Any:
    return node(number, bootstrap, records=RULE)


@trio_test(60)
async def test_a_record_that_one_node_puts_is_found_by_another() -> None:
    async with (
        keeping(1) as one,
        keeping(2, *one.addresses) as two,
        keeping(3, *one.addresses) as three,
    ):
        await meet(one, two, three)
        old, new = record(1), record(2)

        async def newest() -> bool:
            return bool(await three.get_record(KEY) == new)

        await until(lambda: one.put_record(KEY, old), 0.2)
        assert await three.get_record(KEY) == old
        assert await two.put_record(KEY, new)
        await until(newest, 0.2)
        await one.put_record(KEY, old)
        assert await newest(), "an older one replaces nothing"


@trio_test(60)
async def test_a_value_that_is_not_a_valid_record_of_its_publisher_is_not_stored() -> None:
    async with keeping(1) as one, keeping(2, *one.addresses) as two:
        await meet(one, two)
        await until(lambda: one.put_record(KEY, record(1)), 0.2)
        store = kademlia(two).value_store
        await until(lambda: KEY.encode() in store.store)
        give = kademlia(one).value_store._store_at_peer
        identity = parts(two).libp2p.get_id()
        for key, value in (
            (KEY, record(9, MALLORY)),  # another's
            (KEY, b"junk"),
            (KEY, record(9)[:-1]),
            (KEY, record(9, lasts_ms=-600_000)),  # over before it began
            ("/p2pfleet/jobs/nobody", record(9)),
            ("/other/key", record(9)),
            ("key", record(9)),
        ):
            kademlia(one).value_store.store.pop(key.encode(), None)
            assert not await give(identity, key.encode(), value), key
            assert not await one.put_record(key, value)
        assert list(store.store) == [KEY.encode()]
        assert await two.get_record(KEY) is not None
        assert await two.get_record(jobs_key(MALLORY.peer)) is None


@trio_test(60)
async def test_a_node_that_was_given_no_rule_stores_nothing() -> None:
    async with keeping(1) as one, node(2, one.addresses) as two:
        await meet(one, two)
        assert PROTOCOL_ID in parts(two).libp2p.multiselect.handlers
        assert not await kademlia(one).value_store._store_at_peer(
            parts(two).libp2p.get_id(), KEY.encode(), record(1)
        )
        assert not await two.put_record(KEY, record(1))
        assert await two.get_record(KEY) is None


@trio_test(60)
async def test_the_number_of_stored_values_is_bounded() -> None:
    async with keeping(1) as one:
        store = kademlia(one).value_store
        for number in range(600):
            store.put(b"/p2pfleet/jobs/%d" % number, b"value")
        assert len(store.store) == 512
        assert b"/p2pfleet/jobs/0" not in store.store


@trio_test(60)
async def test_a_refresh_adds_unknown_nodes_with_one_search(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(dht, "_REFRESH_SPREAD_S", 0.0)
    alone = msgspec.structs.replace(QUICK, target_peers=1)
    async with (
        node(1, config=alone) as one,
        node(2, one.addresses, config=alone) as two,
        node(3, two.addresses, config=alone) as three,
    ):
        await meet(two, three)
        table = kademlia(one).routing_table
        assert not table.peer_in_table(parts(three).libp2p.get_id())
        searched: list[bytes] = []
        search = parts(one).rendezvous._search

        async def counting(key: bytes) -> Any:
            searched.append(key)
            return await search(key)

        monkeypatch.setattr(parts(one).rendezvous, "_search", counting)
        monkeypatch.setattr(
            kademlia(one).peer_routing, "refresh_routing_table", full := AsyncMock()
        )

        async def knows() -> bool:
            searched.clear()
            await kademlia(one).refresh_routing_table()
            assert len(searched) <= 1
            return bool(table.peer_in_table(parts(three).libp2p.get_id()))

        await until(knows, 0.2)
        full.assert_not_called()
