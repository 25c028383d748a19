"""The heartbeat detects stopped peers, watched ones within seconds, and sends few pings."""

from __future__ import annotations

import signal
import time
from typing import Any

import msgspec
import trio

from p2pfleet.adapters.network import NetworkConfig
from p2pfleet.ports.network import Disconnected, Received
from tests.adapters.network.harness import QUICK, meet, next_of, node, part, parts, trio_test
from tests.support.network.peers import child
from tests.support.waiting import until


def links(network: Any) -> list[Any]:
    return [connection.muxed_conn for connection in parts(network).swarm.get_connections()]


class Pings:
    """Counts the pings that a node's connections send from now on."""

    def __init__(self, network: Any) -> None:
        self.asked = 0
        for link in links(network):
            self._count(link)

    def _count(self, link: Any) -> None:
        ping = link._ping

        async def counted() -> None:
            self.asked += 1
            await ping()

        link._ping = counted


@trio_test(60)
async def test_a_frozen_watched_peer_is_detected_within_ten_seconds_with_default_settings(
    latency,
) -> None:
    usual = NetworkConfig()
    assert usual.silence_s < 10
    # Without the slow pings of unwatched peers, only the heartbeat can notice.
    config = msgspec.structs.replace(
        QUICK, beat_s=usual.beat_s, silence_s=usual.silence_s, ping_every_s=3600.0
    )
    async with node(1, config=config) as a, child(7, a.addresses[0]) as other:
        await until(lambda: len(a.peers()) == 1)
        a.watch([a.peers()[0].peer])
        began = trio.current_time()
        other.process.send_signal(signal.SIGSTOP)
        await next_of(a, Disconnected)
        took = trio.current_time() - began
        assert took > 1
        latency(took, 10)


@trio_test(60)
async def test_watching_a_peer_shortens_its_timeout_at_once(latency) -> None:
    config = msgspec.structs.replace(QUICK, beat_s=0.2, silence_s=0.6, ping_every_s=3600.0)
    async with node(1, config=config) as a, child(7, a.addresses[0]) as other:
        await until(lambda: len(a.peers()) == 1)
        peer = a.peers()[0].peer
        other.process.send_signal(signal.SIGSTOP)
        with trio.move_on_after(3.0) as waiting:
            await next_of(a, Disconnected)
        assert waiting.cancelled_caught
        began = trio.current_time()
        a.watch([peer])
        await next_of(a, Disconnected)
        latency(trio.current_time() - began, 3)


@trio_test()
async def test_traffic_counts_as_a_heartbeat_so_a_busy_connection_carries_no_pings() -> None:
    config = msgspec.structs.replace(QUICK, beat_s=0.5, silence_s=5.0)
    async with node(1, config=config) as a, node(2, a.addresses, config=config) as b:
        await meet(a, b)
        a.watch([b.peer])
        pings = Pings(a)
        # A busy machine may stall the messages for a whole beat; then count from the start.
        in_a_row = 0
        while in_a_row < 30:
            before = pings.asked
            await b.send(a.peer, b"work")
            assert (await next_of(a, Received)).data == b"work"
            await trio.sleep(0.05)
            in_a_row = in_a_row + 1 if pings.asked == before else 0
        pings.asked = 0
        await until(lambda: pings.asked >= 2)  # and now that nobody speaks
        a.watch([])
        await trio.sleep(0.6)
        asked = pings.asked
        await trio.sleep(1.5)
        assert pings.asked == asked
        assert len(a.peers()) == 1


@trio_test()
async def test_a_watched_peer_is_still_watched_after_it_reconnects() -> None:
    async with node(1) as a, node(2, a.addresses) as b:
        await meet(a, b)
        a.watch([b.peer])
        for link in links(a):
            await link.close()
        await part(a, b.peer)
        await meet(a)
        await until(lambda: any(link.watched for link in links(a)))


@trio_test(90)
async def test_a_node_that_was_suspended_drops_no_peer() -> None:
    config = msgspec.structs.replace(QUICK, beat_s=0.3, silence_s=1.0)
    async with node(1, config=config) as a, child(7, a.addresses[0]):
        await until(lambda: len(a.peers()) == 1)
        a.watch([a.peers()[0].peer])
        for _ in range(3):
            await trio.sleep(0.4)
            time.sleep(2.0)  # noqa: ASYNC251 - the whole process stands still
        with trio.move_on_after(1.0) as waiting:
            await next_of(a, Disconnected)
        assert waiting.cancelled_caught
