"""An owner's machines find each other and exchange their status; other peers get no reply."""

from __future__ import annotations

from contextlib import AsyncExitStack

import msgspec
import pytest
import trio

from p2pfleet.core.wire.own_machines import MAX_REPORT_BYTES
from p2pfleet.ports.network import PeerGone
from tests.adapters.network.harness import QUICK, meet, node, trio_test
from tests.support.waiting import until

FAST = msgspec.structs.replace(
    QUICK, attend_first_s=0.1, attend_every_s=0.1, attend_again_s=0.5, mdns=False
)
LONELY = msgspec.structs.replace(FAST, target_peers=1)


async def fine() -> bytes:
    return b"fine"


async def never() -> bytes:
    raise AssertionError("a stranger was told")


@trio_test()
async def test_machines_of_one_owner_find_each_other_and_only_they_are_answered() -> None:
    async with AsyncExitStack() as stack:
        way = await stack.enter_async_context(node(1, config=FAST))
        garage, laptop, stranger = [
            await stack.enter_async_context(node(number, way.addresses, config=LONELY))
            for number in (2, 3, 4)
        ]
        await meet(way, garage)
        await meet(way, laptop)
        garage.accompany([laptop.peer], fine)
        laptop.accompany([garage.peer], fine)
        # Neither would dial the other by itself: both have the one peer that they want.
        await until(lambda: laptop.peer in {one.peer for one in garage.peers()})
        assert await laptop.ask_machine(garage.peer) == b"fine"
        assert await garage.ask_machine(laptop.peer) == b"fine"

        stranger.accompany([garage.peer], never)
        await until(lambda: garage.peer in {one.peer for one in stranger.peers()})
        assert await stranger.ask_machine(garage.peer) is None
        assert await garage.ask_machine(stranger.peer) is None
        assert garage.bans() == ()

        garage.accompany([], never)
        assert await laptop.ask_machine(garage.peer) is None


@trio_test()
async def test_an_absent_machine_or_an_oversized_reply_gives_no_status() -> None:
    async def long() -> bytes:
        return bytes(MAX_REPORT_BYTES + 1)

    async def broken() -> bytes:
        raise OSError("the disk is gone")

    async with node(1, config=FAST) as one, node(2, one.addresses, config=FAST) as two:
        await meet(one, two)
        one.accompany([two.peer], long)
        assert await two.ask_machine(one.peer) is None
        one.accompany([two.peer], broken)
        assert await two.ask_machine(one.peer) is None
        one.accompany([two.peer], fine)
        assert await two.ask_machine(one.peer) == b"fine"
        with trio.fail_after(5), pytest.raises(PeerGone):
            await one.ask_machine(type(one.peer)(bytes(32)))
