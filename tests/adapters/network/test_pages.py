"""Nodes that connect through the port of a real page. Everything stays on loopback."""

from __future__ import annotations

import re
import socket
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager, suppress
from typing import Any

import httpx
import pytest
import trio
import trio.testing
from msgspec.structs import replace
from wsproto import ConnectionType, WSConnection, events

from p2pfleet.adapters.network import muxer, pages, websocket
from p2pfleet.adapters.network.bulk import client as bulk_client
from p2pfleet.adapters.network.guard.swarm_key import GREETING
from p2pfleet.adapters.network.identity import library_id
from p2pfleet.adapters.network.nat import reachability
from p2pfleet.adapters.network.websocket import NotOffered, accept_websocket, open_websocket
from p2pfleet.core.model.ids import peer_text
from p2pfleet.core.rules.subnets import subnet
from p2pfleet.ports.network import PAGE_CHANNEL, Origin, PageRoute, Received
from p2pfleet.ports.traffic import UNLIMITED
from p2pfleet.system.internet.tls import client_context
from tests.adapters.browser.scripted_tab import Socket
from tests.adapters.network.harness import (
    Book,
    MemoryPartial,
    Shelf,
    identity,
    meet,
    next_of,
    node,
    noise,
    part,
    parts,
    ref_of,
    trio_test,
)
from tests.ports import free_port
from tests.support.browser.pages import MANUAL, page_of
from tests.support.browser.public_page import describe, self_signed
from tests.support.network.fakes import Counted
from tests.support.network.pages import (
    CLIENT,
    CONFIG,
    HOST,
    Proxy,
    host_in,
    member,
    no_proxy,
    place,
    url_of,
)
from tests.support.waiting import until
from tests.ui.proxy import nginx_from

__all__ = ["no_proxy", "place"]

UPGRADE = (
    b"GET /p2p HTTP/1.1\r\nHost: a\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
    b"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n"
    b"X-Forwarded-For: 11.1.2.3\r\n\r\n"
)


@contextmanager
def dropping() -> Iterator[str]:
    """Yield an address that answers no SYN, because its backlog is full."""
    server = socket.create_server(("127.0.0.1", 0), backlog=0)
    with server, socket.create_connection(server.getsockname()):
        yield f"/ip4/127.0.0.1/tcp/{server.getsockname()[1]}"


async def exchange(one: Any, other: Any) -> None:
    for sender, receiver in ((one, other), (other, one)):
        await sender.send(receiver.peer, b"a message")
        assert (await next_of(receiver, Received)).data == b"a message"


async def is_admitted(url: str, streams: AsyncExitStack) -> bool:
    """Open a WebSocket that stays open, and return whether the node begins the handshake."""
    stream, _ = await open_websocket(PageRoute(HOST, url, True), client_context, 30)
    await streams.enter_async_context(stream)
    with suppress(trio.BrokenResourceError):
        await stream.send_all(GREETING)
        return await stream.receive_some() == GREETING
    return False


# ---- connecting ----


@pytest.mark.parametrize(("path", "key"), [("", None), ("/birds", bytes(range(32)))])
@trio_test(60)
async def test_a_node_whose_tcp_is_dropped_connects_with_its_own_address(
    tmp_path, place, path, key
):
    book = Book()
    with dropping() as tcp:
        async with (
            host_in(tmp_path, swarm_key=key) as host,
            Proxy(place).running() as proxy,
            member(1, proxy.url + path, tcp, swarm_key=key, book=book) as one,
        ):
            await meet(host, one)
            await exchange(host, one)
            (seen,) = host.peers()
            assert seen.address == f"/ip4/{CLIENT}/tcp/0/ws/p2p/{peer_text(one.peer)}"
            assert subnet(seen.address) == "11.1.2.0/24"
            assert parts(host).places.of(library_id(one.peer).to_bytes()) == CLIENT
            assert (one.through_pages, host.through_pages) == ((proxy.url + path,), ())
            assert (one.peers()[0].origin, seen.origin) == (Origin("page"), Origin("inbound"))
            await until(lambda: bool(book.entries))
    assert not [address for _, address in book.entries if proxy.url[-5:] in address]


@trio_test(60)
async def test_plain_tcp_is_preferred(tmp_path, place):
    async with host_in(tmp_path) as host, Proxy(place).running() as proxy:
        tcp = host.addresses[0].partition("/p2p/")[0]
        patient = replace(CONFIG, connect_before_page_s=600.0)
        async with member(1, proxy.url, "/ip4/127.0.0.1/tcp/1", tcp, config=patient) as one:
            await meet(host, one)
            assert (one.through_pages, proxy.heads) == ((), [])


@trio_test(60)
async def test_a_node_returns_to_a_restarted_host_while_other_dials_hang(tmp_path, place):
    with dropping() as tcp:
        strangers = Book([(identity(number)[0], tcp) for number in range(10, 20)])
        async with member(1, url_of(place), tcp, book=strangers) as one:
            for _ in range(2):
                async with host_in(tmp_path) as host:
                    await meet(host, one)
                    assert host.peers()[0].address.startswith("/ip4/0.0.0.0/tcp/0/ws/")
                await part(one, HOST)


@trio_test(60)
async def test_the_pages_certificate_is_checked(tmp_path, monkeypatch):
    chain, key = self_signed(tmp_path)
    describe(tmp_path)
    with page_of(tmp_path, certificate=str(chain), key=str(key)) as place:
        url = url_of(place).replace("http", "https")
        with pytest.raises(ConnectionError, match="certificate"):
            await open_websocket(PageRoute(HOST, url, True), client_context, 30)
        monkeypatch.setenv("SSL_CERT_FILE", str(chain))
        async with host_in(tmp_path) as host, member(1, url) as one:
            await meet(host, one)
            await exchange(host, one)
            assert "/tls/ws/" in one.peers()[0].address


@trio_test(60)
async def test_an_http_proxy_carries_the_connection_and_cannot_read_it(
    tmp_path, place, monkeypatch
):
    async with host_in(tmp_path) as host, Proxy(place, forward=True).running() as proxy:
        monkeypatch.setenv("HTTPS_PROXY", proxy.url.replace("//", "//me:p%40ss@"))
        async with member(1, "http://birds.invalid") as one:
            await meet(host, one)
            await exchange(host, one)
            assert one.peers()[0].address.startswith("/dns/birds.invalid/tcp/80/ws/")
    assert proxy.heads[0].startswith(b"CONNECT birds.invalid:80 ")
    assert b"Proxy-Authorization: Basic bWU6cEBzcw==\r\n" in proxy.heads[0]
    carried = b"".join(proxy.carried)
    assert (b"Host: birds.invalid\r\n" in carried, b"a message" in carried) == (True, False)


@trio_test(60)
async def test_a_page_cannot_put_another_node_in_the_hosts_place(tmp_path, place):
    other = identity(7)[0]
    async with host_in(tmp_path), node(1, config=CONFIG) as one:
        parts(one).pages.use([PageRoute(other, url_of(place), True)])
        with pytest.raises(Exception, match="security"):
            await parts(one).admission.dial_page(library_id(other))
        assert not parts(one).swarm.connections


@trio_test()
async def test_a_description_sends_no_request_into_the_lan(place, monkeypatch):
    async def public(*_: Any) -> Any:
        return [(0, 0, 0, "", ("11.1.2.3", 80))]

    async def local(*_: Any) -> trio.SocketStream:
        plain = socket.create_connection(("127.0.0.1", int(proxy.url.rpartition(":")[2])))
        return trio.SocketStream(trio.socket.from_stdlib_socket(plain))

    async with Proxy(place).running() as proxy:
        with pytest.raises(NotOffered, match="private address"):
            await open_websocket(PageRoute(HOST, proxy.url), client_context, 30)
        await trio.testing.wait_all_tasks_blocked(0.05)
        assert proxy.heads == []
        with monkeypatch.context() as rebound:  # the name changes its address after the check
            rebound.setattr(websocket, "_connect", local)
            rebound.setattr(trio.socket, "getaddrinfo", public)
            with pytest.raises(NotOffered, match="private address"):
                await open_websocket(PageRoute(HOST, "http://birds.invalid"), client_context, 30)
        await until(lambda: bool(proxy.heads))
        assert proxy.heads == [b""]


@pytest.mark.parametrize(
    ("status", "requests"), [(404, 6), (200, 6), (301, 6), (503, 240), (521, 240), (530, 240)]
)
def test_a_static_page_is_asked_ever_less_often(monkeypatch, status, requests):
    async def connect(*_: Any) -> Any:
        near, far = trio.testing.memory_stream_pair()
        await far.send_all(b"HTTP/1.1 %d X\r\nContent-Length: 0\r\n\r\n" % status)
        asked.append(far)
        return near

    async def two_hours() -> None:
        dialler = pages.PageDialler(CONFIG, identity(1)[0], UNLIMITED)
        for _ in range(240):
            dialler.use([PageRoute(HOST, "http://localhost", True)])
            if dialler.is_due(library_id(HOST)):
                with pytest.raises(OSError, match=str(status)):
                    await dialler.open(library_id(HOST))
            await trio.sleep(30)
        assert dialler.connect_s(library_id(HOST)) == CONFIG.connect_s
        dialler.start_over()
        assert dialler.is_due(library_id(HOST))

    asked: list[Any] = []
    monkeypatch.setattr(websocket, "_through_proxy", connect)
    trio.run(two_hours, clock=trio.testing.MockClock(autojump_threshold=0))
    assert len(asked) == requests


# ---- what the connection carries ----


@trio_test(60)
async def test_blobs_go_both_ways_without_a_try_at_the_bulk_port_and_are_counted(
    tmp_path, place, monkeypatch
):
    async def never(*_: Any) -> None:
        await trio.sleep_forever()

    monkeypatch.setattr(bulk_client, "_connect", never)
    config, shelf = replace(CONFIG, bulk_connect_s=600.0), Shelf(tmp_path)
    here, there = Counted(), Counted()
    async with (
        host_in(tmp_path, config, blobs=shelf, traffic=there) as host,
        Proxy(place, "127.0.0.9").running() as proxy,  # a client whose bulk port may be dialled
        member(1, proxy.url, config=config, blobs=shelf, traffic=here) as one,
    ):
        await meet(host, one)
        for seed, (source, requester) in enumerate(((host, one), (one, host))):
            shelf.put(data := noise(3 * 2**20, seed))
            await requester.bulk.fetch(arrived := MemoryPartial(ref_of(data)), [source.peer])
            assert arrived.data == data
    for counted in (here, there):
        assert 1.0 < sum(counted.counts) / (6 * 2**20) < 1.3


@trio_test(60)
async def test_a_host_relays_for_its_pages_nodes_and_takes_no_verdict_from_them(
    tmp_path, place, monkeypatch
):
    with dropping() as tcp:
        async with (
            host_in(tmp_path) as host,
            Proxy(place, "127.0.0.9").running() as proxy,
            member(1, proxy.url, tcp) as one,
            member(2, proxy.url, tcp) as other,
        ):
            await meet(host, one)
            await meet(host, other)
            await until(lambda: parts(one).nat._relays() == [HOST])
            assert parts(host).nat._witnesses() == parts(one).nat._witnesses() == []
            assert await reachability.observed_by(parts(one).libp2p, HOST) is None

            async def observed(*_: Any) -> tuple[str, int]:
                return "127.0.0.9", 1

            monkeypatch.setattr(reachability, "observed_by", observed)
            monkeypatch.setattr(reachability, "is_loopback", lambda group: False)
            await parts(one).nat.reachability._ask(HOST)
            assert not parts(one).nat.reachability._answers  # refused, and nobody was dialled

            await parts(one).nat.circuits._keep()
            (way,) = parts(one).nat.circuits.addresses()
            assert way == f"{tcp}/p2p/{peer_text(HOST)}/p2p-circuit"
            await parts(other).sessions.close(library_id(one.peer))
            await parts(other).nat.circuits.dial(library_id(one.peer), way)
            await meet(one, other)
            await exchange(one, other)


@trio_test(60)
async def test_an_idle_connection_is_pinged_however_patient_the_nodes_are(
    tmp_path, place, monkeypatch
):
    assert 1.1 * muxer.WEBSOCKET_PING_S < 30
    monkeypatch.setattr(muxer, "WEBSOCKET_PING_S", 0.05)
    config = replace(CONFIG, ping_every_s=600.0)
    async with host_in(tmp_path, config) as host, member(1, url_of(place), config=config) as one:
        await meet(host, one)
        ends = [parts(end).swarm.get_connections()[0].muxed_conn for end in (host, one)]
        await until(lambda: sum(end._pings for end in ends) >= 3)


@trio_test(60)
async def test_a_sender_is_held_back_while_the_node_does_not_read(tmp_path, place):
    async def never_read(raw: Any, address: Any) -> None:
        await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        channel = tmp_path / PAGE_CHANNEL
        nursery.start_soon(pages.serve_page_channel, channel, CONFIG, UNLIMITED, never_read)
        await until(channel.exists)
        stream, _ = await open_websocket(PageRoute(HOST, url_of(place), True), client_context, 30)
        async with stream:
            for _ in range(64):  # MiB, several times what the kernel's buffers hold
                with trio.move_on_after(0.5) as blocked:
                    await stream.send_all(bytes(2**20))
                if blocked.cancelled_caught:
                    break
        assert blocked.cancelled_caught
        nursery.cancel_scope.cancel()


# ---- limits ----


@trio_test(60)
async def test_one_address_has_one_limit_on_connections(tmp_path, place):
    async with (
        host_in(tmp_path, replace(CONFIG, max_peers_per_address=1)) as host,
        Proxy(place).running() as proxy,
        member(1, proxy.url) as first,
    ):
        await meet(host, first)
        proxy.client = f"11.9.9.9, {CLIENT}"  # the client has forged the first
        async with member(2, proxy.url) as second:
            await until(lambda: second.peer in host.refused_peers())
            proxy.client = "11.9.9.9"
            await meet(host, second)


@trio_test(60)
async def test_only_a_trusted_proxy_can_state_the_address(tmp_path):
    describe(tmp_path)
    with page_of(tmp_path, proxies=()) as place:
        async with (
            host_in(tmp_path) as host,
            Proxy(place, f"{CLIENT}\r\nX-Peer-Address: {CLIENT}").running() as proxy,
            member(1, proxy.url) as one,
        ):
            await meet(host, one)
            assert host.peers()[0].address.startswith("/ip4/127.0.0.1/tcp/0/ws/")


@trio_test(60)
async def test_garbage_ends_its_connection_and_then_bans_the_address(tmp_path, place):
    mask = bytes(4)
    garbage = [
        noise(1000, 1),
        b"\x81\x82" + mask + b"hi",  # text
        b"\x82\x02hi",  # no mask
        b"\x82\xfe\x01\x00" + mask + b"\x05hello" + bytes(250),  # binary, but not libp2p
    ]
    config = replace(CONFIG, failed_handshakes_per_address=len(garbage), handshake_s=600.0)
    async with host_in(tmp_path, config) as host, AsyncExitStack() as streams:
        for sent in garbage:
            assert not host.bans()
            async with await trio.open_tcp_stream(*place) as stream:
                await stream.send_all(UPGRADE + sent)
                assert b"".join([data async for data in stream]).startswith(b"HTTP/1.1 101 ")
        await until(lambda: bool(host.bans()))
        assert [one.address for one in host.bans()] == [CLIENT]
        async with Proxy(place).running() as proxy:
            assert not await is_admitted(proxy.url, streams)
            host.unban(CLIENT)
            assert await is_admitted(proxy.url, streams)


@trio_test(60)
async def test_other_requests_get_a_reason(tmp_path, place):
    async with httpx.AsyncClient(base_url=url_of(place), trust_env=False) as web:
        upgrade = {"Upgrade": "websocket", "Connection": "Upgrade"}
        assert (await web.get("/p2p", headers=upgrade)).status_code == 503
        async with host_in(tmp_path):
            assert "must pass on the Upgrade header" in (await web.get("/birds/p2p")).text
            assert (await web.get("/p2p", headers=upgrade)).status_code == 400  # it has no key
            assert (await Socket.open(place, "/p2p", "https://evil.test")).status == 403


# ---- frames ----


@trio_test()
async def test_frames_that_arrive_with_either_head_are_kept_and_pings_are_answered():
    async def eager_server() -> None:
        protocol = WSConnection(ConnectionType.SERVER)
        protocol.receive_data(await far.receive_some())
        assert next(protocol.events()).target == "/birds/p2p"
        sent = events.AcceptConnection(), events.Ping(b"?"), events.BytesMessage(b"first")
        await far.send_all(b"".join(map(protocol.send, sent)))
        protocol.receive_data(await far.receive_some())
        assert next(protocol.events()) == events.Pong(b"?")

    near, far = trio.testing.memory_stream_pair()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(eager_server)
        client = await websocket._request(near, "example.org", "/birds/p2p")
        assert (await client.receive_some(2), await client.receive_some()) == (b"fi", b"rst")
    await far.send_all(UPGRADE + b"\x82\x85" + bytes(4) + b"early")
    assert await (await accept_websocket(near))[0].receive_some() == b"early"


def test_empty_frames_are_read_slowly():
    async def main() -> float:
        near, far = trio.testing.memory_stream_pair()
        empty = (b"\x82\x80" + bytes(4)) * 3 * int(websocket.SMALL_FRAMES_PER_S)
        await far.send_all(UPGRADE + empty + b"\x82\x81" + bytes(4) + b"!")
        stream, began = (await accept_websocket(near))[0], trio.current_time()
        assert await stream.receive_some() == b"!"
        return trio.current_time() - began

    assert 1.9 < trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0)) < 2.1


@pytest.mark.long
@trio_test(400)
async def test_behind_the_manuals_nginx_a_blob_passes_and_an_idle_connection_lasts(
    tmp_path, place, monkeypatch
):
    (example,) = re.findall(r"```nginx\n(.*?)```", MANUAL.read_text(), re.DOTALL)
    chain, key = self_signed(tmp_path)
    monkeypatch.setenv("SSL_CERT_FILE", str(chain))
    port, shelf, config = free_port(), Shelf(tmp_path), CONFIG.patient(10)
    changes = {
        "listen 443": f"listen 127.0.0.1:{port}",
        "/etc/ssl/example.org/fullchain.pem": str(chain),
        "/etc/ssl/example.org/privkey.pem": str(key),
        ":8742": f":{place[1]}",
        "proxy_read_timeout 1h;": "",  # pings must suffice under the default
    }
    config = replace(config, provide_every_s=600.0, lookup_first_s=600.0)
    with nginx_from(tmp_path, example, changes):
        async with (
            host_in(tmp_path, config) as host,
            member(1, f"https://127.0.0.1:{port}/papers", config=config, blobs=shelf) as one,
        ):
            await meet(host, one)
            (connection,) = parts(one).swarm.get_connections()
            shelf.put(data := noise(64 * 2**20, 1))  # nginx limits a request's body to 1 MB
            await host.bulk.fetch(arrived := MemoryPartial(ref_of(data)), [one.peer])
            assert arrived.finished
            await trio.sleep(75)  # nginx closes after 60 s of silence
            await exchange(host, one)
            assert parts(one).swarm.get_connections() == [connection]
