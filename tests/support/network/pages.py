"""A host that members reach through its page, and a proxy in front of it."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from p2pfleet.core.model.ids import peer_text
from p2pfleet.ports.network import PAGE_CHANNEL, PageRoute
from tests.adapters.network.harness import QUICK, identity, node
from tests.support.browser.pages import page_of
from tests.support.browser.public_page import describe
from tests.support.waiting import until

HOST = identity(0)[0]
CLIENT = "11.1.2.3"
CONFIG = replace(QUICK, mdns=False, connect_before_page_s=0.2, connect_s=600.0, dial_s=600.0)
"""A test that waits for the ordinary TCP timeout fails."""


@pytest.fixture(autouse=True)
def no_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [one for one in os.environ if one.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)


@pytest.fixture
def place(tmp_path: Path) -> Iterator[tuple[str, int]]:
    describe(tmp_path)
    with page_of(tmp_path) as found:
        yield found


@asynccontextmanager
async def host_in(folder: Path, config: Any = CONFIG, **more: Any) -> AsyncIterator[Any]:
    own = PageRoute(HOST, "https://example.org/birds")
    config = replace(config, pages=(own,), page_channel=str(folder / PAGE_CHANNEL))
    async with node(0, config=config, **more) as host:
        await until((folder / PAGE_CHANNEL).exists)
        yield host


def member(number: int, url: str, *tcp: str, config: Any = CONFIG, **more: Any) -> Any:
    route = PageRoute(HOST, url, True, *tcp[:1])
    bootstrap = tuple(f"{one}/p2p/{peer_text(HOST)}" for one in tcp)
    return node(number, bootstrap, config=replace(config, pages=(route,)), **more)


def url_of(place: tuple[str, int], path: str = "") -> str:
    return f"http://127.0.0.1:{place[1]}{path}"


@dataclass
class Proxy:
    """A reverse proxy that states ``client``, or with ``forward`` one that takes CONNECT."""

    target: tuple[str, int]
    client: str = CLIENT
    forward: bool = False
    url: str = ""
    heads: list[bytes] = field(default_factory=list)
    carried: list[bytes] = field(default_factory=list)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Proxy]:
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
        self.url = url_of(listener.socket.getsockname())
        async with trio.open_nursery() as nursery:
            await nursery.start(trio.serve_listeners, self._serve, [listener])
            yield self
            nursery.cancel_scope.cancel()

    async def _serve(self, near: trio.SocketStream) -> None:
        async def copy(source: trio.SocketStream, sink: trio.SocketStream) -> None:
            with suppress(trio.BrokenResourceError):
                async for data in source:
                    self.carried.append(data)
                    await sink.send_all(data)
            nursery.cancel_scope.cancel()

        self.heads.append(head := await near.receive_some())
        async with await trio.open_tcp_stream(*self.target) as far, trio.open_nursery() as nursery:
            if self.forward:
                await near.send_all(b"HTTP/1.1 200 OK\r\n\r\n")
            else:
                await far.send_all(head[:-2] + f"X-Forwarded-For: {self.client}\r\n\r\n".encode())
            nursery.start_soon(copy, near, far)
            nursery.start_soon(copy, far, near)
