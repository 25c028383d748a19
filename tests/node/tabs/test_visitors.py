"""A visitor's key: the puzzle, the token that resumes it, and the limits on new ones."""

from __future__ import annotations

import gzip
from types import SimpleNamespace
from unittest.mock import AsyncMock

import httpx
import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from p2pfleet.adapters.browser import VISITORS_SOCKET, engine, site
from p2pfleet.config.devices import DevicesConfig
from p2pfleet.core import events as ev
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.lies import Lies
from p2pfleet.core.model.network import NetworkFile, NetworkParameters
from p2pfleet.core.model.puzzle import fits
from p2pfleet.core.state.node.gateway_state import ENTRIES_MAX, VisitorBlocks
from p2pfleet.core.wire.messages import Visitor
from p2pfleet.node.app import open_node
from p2pfleet.node.tabs import visitors
from p2pfleet.node.tabs.block_file import BlockFile
from p2pfleet.ports.tabs import TabRefused
from p2pfleet.runtime.crypto.signing import open_sealed
from p2pfleet.runtime.crypto.visitor_keys import VisitorKey
from tests.adapters.browser.scripted_tab import solve
from tests.sandbox.guarded import guarded
from tests.support.node.devices import config
from tests.support.waiting import until


class FakeTab(SimpleNamespace):
    ready, memory_bytes, download_bytes, secret, address, refused = True, 1, 1, "", "11.0.0.1", ""

    def remember(self, secret):
        self.secret = secret

    def show(self, text, state):
        pass

    async def solve(self, prefix, point, bits):
        return solve(prefix, point, bits)

    async def changed(self):
        await trio.sleep_forever()


class Gateway:
    def __init__(self, bits):
        self.network = NetworkFile(NetworkParameters("birds", puzzle_bits=bits))
        self.node = SimpleNamespace(gateway=SimpleNamespace(visits={}), jobs={})
        self.visitor_keys, self.tabs = {}, {}
        runs = SimpleNamespace(attach=self.tabs.__setitem__, detach=self.tabs.pop, judge_table=None)
        config = SimpleNamespace(network=self.network, visitors_max=5)
        self.visitors = visitors.Visitors(config, self, runs, None)

    async def submit(self, event):
        if isinstance(event, ev.VisitorReady):
            self.node.gateway.visits[event.peer] = event
        else:
            self.node.gateway.visits.pop(event.peer, None)

    async def visit(self, tab, seconds=1.0):
        with trio.move_on_after(seconds):
            try:
                await self.visitors.serve(tab)
            except TabRefused as refusal:
                tab.refused = str(refusal)
        return tab


def run(test, bits=0):
    trio.run(test, Gateway(bits), clock=MockClock(autojump_threshold=0))


def test_libsodium_accepts_what_a_key_without_a_seed_signs():
    key = VisitorKey().plus(2**53 - 1)
    body = Visitor(bytes(32), bytes(32), key.peer, bytes(32))
    assert open_sealed(key.signed(body).sealed).visitor == body


def test_the_tab_solves_the_puzzle_and_a_wrong_answer_gets_no_key():
    class Lazy(FakeTab):
        async def solve(self, prefix, point, bits):
            return 0

    async def test(gateway):
        await gateway.visit(FakeTab())
        (peer,) = gateway.visitor_keys
        assert fits(gateway.network.terms, peer)
        gateway.visitors._config.network = NetworkFile(NetworkParameters("b", puzzle_bits=40))
        assert "puzzle" in (await gateway.visit(Lazy())).refused
        assert list(gateway.visitor_keys) == [peer]

    run(test, bits=8)


def test_a_token_moves_its_key_to_the_newer_tab_and_expires():
    async def test(gateway):
        first = FakeTab()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(gateway.visit, first, 100)
            await wait_all_tasks_blocked()
            (peer,), second = gateway.node.gateway.visits, FakeTab(secret=first.secret)
            nursery.start_soon(gateway.visit, second)
            await wait_all_tasks_blocked()
            assert (gateway.tabs[peer] is second, list(gateway.node.gateway.visits)) == (
                True,
                [peer],
            )
        assert ("another window" in first.refused, gateway.node.gateway.visits) == (True, {})

        await trio.sleep(visitors.RESUME_S)
        await gateway.visit(FakeTab(secret=first.secret))
        assert len(gateway.visitor_keys) == 1
        assert peer not in gateway.visitor_keys

    run(test)


@pytest.mark.parametrize("address", ["2001:db8:0:{}::1", "11.0.0.{}", "::ffff:11.0.0.{}"])
def test_new_keys_are_limited_for_a_block(address, monkeypatch):
    monkeypatch.setattr(visitors, "OWN_KEYS_MAX", 32)

    async def test(gateway):
        tabs = [await gateway.visit(FakeTab(address=address.format(n))) for n in range(40)]
        assert [bool(tab.refused) for tab in tabs] == [False] * 32 + [True] * 8
        assert not (await gateway.visit(tabs[0])).refused
        assert not (await gateway.visit(FakeTab(address="11.0.1.1"))).refused
        await trio.sleep(visitors.RESUME_S)
        assert not (await gateway.visit(FakeTab(address=address.format(0)))).refused

    run(test)


def test_a_block_that_has_all_keys_must_share_them():
    async def test(gateway):
        async def keys(address):
            return sum(
                [not (await gateway.visit(FakeTab(address=address))).refused for _ in range(60)]
            )

        assert await keys("11.0.0.1") == 50
        assert await keys("11.0.1.1") == 25
        assert len(gateway.visitors._sessions) == 50

    run(test)


def test_lies_and_the_secret_are_kept_and_a_damaged_file_is_replaced(tmp_path, caplog):
    lies = [Lies(bytes(32), f"2a00:ffff:{n:x}::/48", 1, 2**41) for n in range(ENTRIES_MAX)]

    async def main():
        first = await BlockFile(tmp_path).load()
        await BlockFile(tmp_path).save(first.secret, lies)
        again = await BlockFile(tmp_path).load()
        assert (again.secret, again.lies[-1], len(again.lies)) == (first.secret, lies[-1], 4_096)
        (tmp_path / "blocks.json").write_text('{"secret": ""}')
        fresh = await BlockFile(tmp_path).load()
        assert (len(fresh.secret), fresh.lies) == (32, ())
        assert "blocks.json cannot be read" in caplog.text

    trio.run(main)


def test_a_restarted_gateway_tells_the_core_what_it_knew(tmp_path):
    async def life(lie):
        gateway, blocks = Gateway(0), VisitorBlocks()

        async def submit(event):
            blocks.restore(event.secret, event.lies, 2**52)

        gateway.submit, gateway.node.gateway.blocks = submit, blocks
        gateway.node.consent = SimpleNamespace(description=None, lists=None)
        gateway.visitors._config.data_dir = tmp_path
        async with trio.open_nursery() as nursery:
            await nursery.start(gateway.visitors.run)
            await until(gateway.visitors.view)
            if lie:
                blocks.note_lie(bytes(32), bytes(32), "11.0.0.0/24", 2**51)
            nursery.cancel_scope.cancel()
        return blocks.secret, blocks.lies

    first = trio.run(life, True)
    assert (trio.run(life, False), len(first[1])) == (first, 1)


def test_a_gateway_that_cannot_open_its_socket_tries_again(tmp_path, monkeypatch):
    listen, attempts = visitors.channel.listen, []

    def flaky(file):
        attempts.append(trio.current_time())
        if len(attempts) < 3:
            raise OSError(24, "Too many open files")
        return listen(file)

    async def test(gateway):
        gateway.node.gateway.blocks = VisitorBlocks()
        gateway.node.consent = SimpleNamespace(description=None, lists=None)
        gateway.submit = AsyncMock()
        gateway.visitors._config.data_dir = tmp_path
        async with trio.open_nursery() as nursery:
            await nursery.start(gateway.visitors.run)
            await until(gateway.visitors.view)
            nursery.cancel_scope.cancel()

    monkeypatch.setattr(visitors.channel, "listen", flaky)
    run(test)
    assert [at - attempts[0] for at in attempts] == pytest.approx([0, 2, 6])


@guarded()
async def test_the_engine_is_fetched_only_for_a_visitor_and_a_failure_is_public(
    tmp_path, monkeypatch
):
    attempts = []

    def fetch(_):
        attempts.append(1)
        if len(attempts) == 1:
            raise P2pfleetError("The registry cannot be reached.", "")
        return dict.fromkeys(engine.FILES, gzip.compress(b""))

    async def failed():
        return (await node.call("public", publishers=[]))["visitors"]["engine_failed"]

    monkeypatch.setattr(engine, "fetch_engine", fetch)
    monkeypatch.setattr(site, "ENGINE_RETRY_S", 0)
    monkeypatch.setattr(site, "ENGINE_WAIT_S", 60)
    socket, file = tmp_path / VISITORS_SOCKET, next(iter(engine.FILES))
    transport = httpx.AsyncHTTPTransport(uds=str(socket))
    async with (
        open_node(config(tmp_path, slots=0, visitors=True)) as node,
        httpx.AsyncClient(transport=transport, base_url="http://node", timeout=60) as web,
    ):
        await until(socket.exists)
        assert (await web.get("/")).is_success
        assert (attempts, await failed()) == ([], False)
        for status in (503, 200):
            assert (await web.get(site.ENGINE_PATH + file)).status_code == status
            assert await failed() == (status == 503)


@pytest.mark.parametrize("scheme", ["http", "https"])
@guarded()
async def test_pairing_says_what_a_phone_lacks_without_https(tmp_path, scheme):
    devices = DevicesConfig(url=f"{scheme}://node.example.org/")
    async with open_node(config(tmp_path, devices=devices)) as node:
        warning = (await node.call("device_pair"))["warning"]
        assert ("screen locks" in (warning or "")) == (scheme == "http")
