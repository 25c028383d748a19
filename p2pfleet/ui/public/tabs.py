"""Forward visitors' tabs (``tab/``) and other nodes (``p2p``) to the node's local channels.

The node limits the time and the bytes of each connection, and checks the origin of a tab.
"""

import math
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import quote, urlsplit

import trio

from p2pfleet.adapters.browser.config import ADDRESS_HEADER, ORIGIN_HEADER, VISITORS_SOCKET
from p2pfleet.adapters.browser.http import BROKEN, Request, Response, plain
from p2pfleet.ports.network import PAGE_CHANNEL, PAGE_PATH, PEER_ADDRESS_HEADER
from p2pfleet.system import channel

READ_BYTES: Final = 256 * 1024
CONNECT_S: Final = 15.0
STALL_S: Final = 60.0
"""A client that reads nothing for this long is cut off: the node's closing would go unseen."""
_PASSED: Final = frozenset({
    b"host", b"origin", b"user-agent", b"connection", b"upgrade", b"sec-websocket-key",
    b"sec-websocket-version",
})  # fmt: skip
_NO_TABS: Final = plain(
    503, "This project takes no more tabs at the moment.", {"Retry-After": "30"}
)
_NO_NODES: Final = plain(
    503, "No node takes connections here at the moment.", {"Retry-After": "30"}
)
_NO_WEBSOCKET: Final = plain(
    400, "This is a WebSocket for nodes. A proxy must pass on the Upgrade header."
)
_NO_BROWSERS: Final = plain(403, "Only nodes can connect here, not web pages.")


class Forward(NamedTuple):
    """What to send on which of the node's channels, and the response if that is not possible."""

    channel: str
    head: bytes
    refusal: Response


def forward_tab(request: Request, path: str, client: str, page: str) -> Forward:
    """Return a tab's request for the node. Only this process states the address and the origin."""
    url = urlsplit(page)
    default_port = ":443" if url.scheme == "https" else ":80"
    origin = f"{url.scheme}://{url.netloc.removesuffix(default_port)}"
    stated = {ADDRESS_HEADER: client.partition("/")[0], ORIGIN_HEADER: origin}
    return Forward(VISITORS_SOCKET, _head(request, path, page, stated), _NO_TABS)


def forward_peer(request: Request, client: str, page: str) -> Forward | Response:
    """Return another node's request for the node, or else the reason to refuse it."""
    if request.header(b"origin"):  # any website could connect from its readers' addresses
        return _NO_BROWSERS
    if request.header(b"upgrade").lower() != "websocket":
        return _NO_WEBSOCKET
    head = _head(request, PAGE_PATH, page, {PEER_ADDRESS_HEADER: client.partition("/")[0]})
    return Forward(PAGE_CHANNEL, head + request.early, _NO_NODES)


def _head(request: Request, path: str, page: str, stated: dict[bytes, str]) -> bytes:
    lines = [
        *((name, value) for name, value in request.headers if name in _PASSED),
        *((name, value.encode()) for name, value in stated.items()),
    ]
    if b"host" not in dict(lines):  # as HTTP/1.0 allows
        lines.append((b"host", urlsplit(page).netloc.encode()))
    start = f"{request.method.decode()} /{quote(path)} HTTP/1.1\r\n".encode()
    return start + b"".join(b"%s: %s\r\n" % line for line in lines) + b"\r\n"


async def tunnel(folder: Path, forward: Forward, client: trio.abc.Stream) -> None:
    """Send the request to the node, and copy bytes both ways until one side closes.

    Raises:
        OSError: The node does not listen on that channel. Nothing was written.
    """

    async def copy(source: trio.abc.Stream, target: trio.abc.Stream, stall_s: float) -> None:
        with suppress(*BROKEN, trio.TooSlowError):
            while data := await source.receive_some(READ_BYTES):
                with trio.fail_after(stall_s):
                    await target.send_all(data)
        nursery.cancel_scope.cancel()

    link = await trio.to_thread.run_sync(channel.connect, folder / forward.channel, CONNECT_S)
    with trio.socket.from_stdlib_socket(link) as connected:
        node = trio.SocketStream(connected)
        await node.send_all(forward.head)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(copy, client, node, math.inf)
            nursery.start_soon(copy, node, client, STALL_S)
