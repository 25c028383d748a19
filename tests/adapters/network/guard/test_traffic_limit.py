"""Real hosts under a daily traffic limit."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from p2pfleet.core.model.energy import Preferences
from p2pfleet.ports.bulk import BlobNotFound
from p2pfleet.ports.network import Connected, Disconnected, PeerGone
from p2pfleet.ports.traffic import OverBudget
from p2pfleet.runtime.power.traffic_budget import MB
from tests.adapters.network.harness import (
    MemoryPartial,
    Shelf,
    meet,
    next_of,
    node,
    noise,
    ref_of,
    trio_test,
)
from tests.support.runtime.power import Host

LARGE, SMALL = noise(3 * MB, 1), noise(MB, 2)


@pytest.mark.parametrize("limited", ["fetcher", "server"])
@trio_test(60)
async def test_a_transfer_starts_only_if_it_fits(tmp_path: Path, limited: str) -> None:
    shelf, budget = Shelf(tmp_path), Host().budget(3)
    shelf.put(LARGE)
    shelf.put(SMALL)
    views = {"fetcher": Host().budget(None), "server": Host().budget(None), limited: budget}
    fetcher, server = (one.for_node(lambda: False) for one in views.values())
    async with (
        node(1, blobs=shelf, traffic=server) as a,
        node(2, a.addresses, traffic=fetcher) as b,
    ):
        await meet(a, b)
        with pytest.raises(OverBudget if limited == "fetcher" else BlobNotFound):
            await b.bulk.fetch(MemoryPartial(ref_of(LARGE)), [a.peer])
        assert 2_000 < budget.total_bytes < 200_000, "handshakes count too"
        await b.bulk.fetch(MemoryPartial(ref_of(SMALL)), [a.peer])
        assert MB < budget.total_bytes < 1.5 * MB
        assert not a.bans() and not b.bans()  # noqa: PT018


@trio_test(60)
async def test_messages_end_at_the_limit_and_a_higher_one_reconnects() -> None:
    budget = Host().budget(1)
    async with trio.open_nursery() as nursery:
        await nursery.start(budget.run)
        async with node(1) as a, node(2, a.addresses, traffic=budget.for_node(lambda: False)) as b:
            await meet(a, b)
            budget.count(700_000)

            async def chatter() -> None:
                with pytest.raises(PeerGone):  # noqa: PT012
                    while True:
                        await b.send(a.peer, bytes(20_000))
                        await trio.sleep(0.01)

            nursery.start_soon(chatter)
            await next_of(a, Disconnected)
            await next_of(b, Disconnected)
            assert 850_000 <= budget.total_bytes < MB
            budget.follow(Preferences(daily_mb=100), False)
            await next_of(b, Connected)
        nursery.cancel_scope.cancel()
