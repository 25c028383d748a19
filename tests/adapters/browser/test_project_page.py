"""Tabs through the project page's process, directly and behind nginx."""

from __future__ import annotations

import re
import socket
import ssl
from contextlib import ExitStack
from pathlib import Path

import httpx
import numpy as np
import pytest

from p2pfleet.adapters.browser import VISITORS_SOCKET
from p2pfleet.system import channel
from p2pfleet.ui.public import server
from p2pfleet.ui.public import tabs as forwarding
from p2pfleet.ui.public.content import Figures, Tabs
from p2pfleet.ui.public.render import render
from tests.cli import fake_node
from tests.ports import free_port
from tests.sandbox import models
from tests.sandbox.guarded import guarded
from tests.support.browser.pages import MANUAL, page_of
from tests.support.browser.public_page import describe, self_signed
from tests.support.waiting import until
from tests.ui.proxy import nginx_from

from .gateway import gateway, loaded, work_of
from .real_tab import ENGINE, threaded_browser
from .scripted_tab import ScriptedTab, Socket, onnx_compute

WIDE = models.matmul(1024)
ROWS = models.bundle(x=np.ones((300, 1024), np.float32))


def test_start_is_offered_only_where_it_works(tmp_path: Path) -> None:
    project = describe(tmp_path)
    for visitors, live in ((Tabs(1, 90_400_000), True), (Tabs(1, 1), False), (None, True)):
        html = render(project, Figures(0, (), None, visitors), 0, live=live).decode()
        assert ('id="start"' in html) == ("up to 87 MiB" in html) == bool(visitors and live)
        assert "failed to download" not in html
    html = render(project, Figures(0, (), None, Tabs(0, 1, True)), 0, live=True).decode()
    assert "failed to download" in html


@guarded()
async def test_the_page_forwards_tabs_and_states_who_they_are(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(server, "CONNECTIONS_MAX", 2)
    describe(tmp_path)
    with page_of(tmp_path) as place:
        async with httpx.AsyncClient(
            base_url=f"http://127.0.0.1:{place[1]}", trust_env=False
        ) as web:
            assert (await web.get("/tab/")).status_code == 503
            async with gateway(tmp_path / VISITORS_SOCKET, visitors=True, title="Birds") as there:
                for path in ("/tab/", "/birds/tab/"):
                    assert ">Birds</h1>" in (await web.get(path)).text
                assert (await web.get("/tab/%0d%0ax:%20y")).status_code == 404

                tabs = []
                for _ in range(3):  # more than the page's own connections
                    script = ScriptedTab(place, onnx_compute(), path="/tab/socket")
                    there.nursery.start_soon(script.run)
                    tabs.append(await there.tabs.receive())
                done = await (await loaded(tabs[0], work_of(WIDE))).execute(ROWS)
                assert done.outputs == onnx_compute()(WIDE, ROWS)
                script.close()
                await until(lambda: len(there.connected) == 2)

                evil = "https://evil.test"
                assert (
                    await Socket.open(place, "/tab/socket", evil, x_tab_origin=evil)
                ).status == 403
                there.place = place
                for stated, address in (("9.9.9.9", "9.9.9.9"), ("2001:db8::7", "2001:db8::")):
                    _, tab = await there.raw(
                        path="/tab/socket", origin="https://example.org",
                        x_forwarded_for=stated, x_tab_address="1.1.1.1",
                    )  # fmt: skip
                    assert tab.address == address


@guarded()
async def test_forwarded_connections_are_limited_for_each_address(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(server, "OWN_TUNNELS_MAX", 1)
    monkeypatch.setattr(server, "TUNNELS_MAX", 2)
    describe(tmp_path)
    with page_of(tmp_path) as place:
        async with gateway(tmp_path / VISITORS_SOCKET, visitors=True):
            opened = [
                await Socket.open(place, "/tab/socket", x_forwarded_for=address)
                for address in ("1.1.1.1", "1.1.1.1", "2.2.2.2", "3.3.3.3")
            ]
            assert [one.status for one in opened] == [101, 503, 101, 503]


@pytest.mark.parametrize("tls", [False, True])
def test_a_forwarded_connection_lasts_until_its_tab_stops_reading(tmp_path, monkeypatch, tls):
    def flood() -> None:
        while True:
            node.sendall(bytes(2**16))

    monkeypatch.setattr(forwarding, "STALL_S", 0.1)
    describe(tmp_path)
    files = zip(("certificate", "key"), map(str, self_signed(tmp_path)), strict=True)
    with (
        channel.listen(tmp_path / VISITORS_SOCKET) as listener,
        page_of(tmp_path, **dict(files if tls else ())) as place,
        ExitStack() as stack,
    ):
        tab = stack.enter_context(socket.create_connection(place, 60))
        if tls:
            context = ssl.create_default_context()
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            tab = stack.enter_context(context.wrap_socket(tab))
        tab.sendall(b"GET /tab/socket HTTP/1.0\r\n\r\n")
        node = stack.enter_context(listener.socket.accept()[0])
        node.settimeout(60)
        assert node.recv(2**16).startswith(b"GET /socket ")
        tab.sendall(b"up")
        node.sendall(b"down")
        assert (node.recv(9), tab.recv(9)) == (b"up", b"down")
        with pytest.raises(ConnectionError):
            flood()


@pytest.mark.long
@guarded(300)
async def test_one_press_of_start_behind_nginx_as_the_manual_configures_it(tmp_path: Path) -> None:
    port = free_port()
    url = f"https://home.test:{port}/papers"
    describe(tmp_path, page=url)
    figures = {"online": 0, "jobs": [], "work": None}
    (example,) = re.findall(r"```nginx\n(.*?)```", MANUAL.read_text(), re.DOTALL)
    settings = {"visitors": True, "download_bytes": 10**7, "engine_folder": ENGINE}
    with fake_node.serving(tmp_path) as node, page_of(tmp_path) as place:
        node.answers["public"] = lambda _: (
            figures | {"visitors": {"online": 0, "download_bytes": 10**7}}
        )
        changes = {
            "listen 443": f"listen 127.0.0.1:{port}",
            "/etc/ssl/example.org/fullchain.pem": str(tmp_path / "home.pem"),
            "/etc/ssl/example.org/privkey.pem": str(tmp_path / "home.key"),
            "8742": str(place[1]),
        }
        with nginx_from(tmp_path, example, changes):
            async with (
                gateway(tmp_path / VISITORS_SOCKET, **settings) as there,
                threaded_browser() as browser,
            ):
                page = await browser.start_tab(f"{url}/", ignore_https_errors=True)
                tab = await there.tabs.receive()
                assert await browser.call(page.evaluate, "crossOriginIsolated"), "for more cores"
                done = await (await loaded(tab, work_of(WIDE))).execute(ROWS)
                expected = models.arrays(onnx_compute()(WIDE, ROWS))["y"]
                np.testing.assert_allclose(models.arrays(done.outputs)["y"], expected, atol=1e-4)
                await browser.call(page.reload, wait_until="networkidle")
                await browser.shows(page, "state", "Not started")
