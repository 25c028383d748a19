"""Forward what is under ``tab/`` to the node, which serves visitors' tabs on a local channel.

The node limits the time and the bytes of each connection, and checks a WebSocket's origin.
"""

from __future__ import annotations

import math
from contextlib import suppress
from pathlib import Path
from typing import Final
from urllib.parse import quote, urlsplit

import trio

from p2pfleet.adapters.browser.config import ADDRESS_HEADER, ORIGIN_HEADER, VISITORS_SOCKET
from p2pfleet.adapters.browser.http import BROKEN, Request
from p2pfleet.system import channel

READ_BYTES: Final = 256 * 1024
CONNECT_S: Final = 15.0
STALL_S: Final = 60.0
"""A tab that reads nothing for this long is cut off, since the node's closing would go unseen."""
_PASSED: Final = frozenset({
    b"host", b"origin", b"user-agent", b"connection", b"upgrade", b"sec-websocket-key",
    b"sec-websocket-version",
})  # fmt: skip


def forwarded_head(request: Request, path: str, client: str, page: str) -> bytes:
    """Return the request for the node. Only this process states the address and the origin."""
    url = urlsplit(page)
    default_port = ":443" if url.scheme == "https" else ":80"
    lines = [
        *((name, value) for name, value in request.headers if name in _PASSED),
        (ADDRESS_HEADER, client.partition("/")[0].encode()),
        (ORIGIN_HEADER, f"{url.scheme}://{url.netloc.removesuffix(default_port)}".encode()),
    ]
    if b"host" not in dict(lines):  # as HTTP/1.0 allows
        lines.append((b"host", url.netloc.encode()))
    start = f"{request.method.decode()} /{quote(path)} HTTP/1.1\r\n".encode()
    return start + b"".join(b"%s: %s\r\n" % line for line in lines) + b"\r\n"


async def tunnel(folder: Path, head: bytes, tab: trio.abc.Stream) -> None:
    """Send ``head`` to the node, and copy bytes both ways until one side closes.

    Raises:
        OSError: The node takes no visitors. Nothing was written.
    """

    async def copy(source: trio.abc.Stream, target: trio.abc.Stream, stall_s: float) -> None:
        with suppress(*BROKEN, trio.TooSlowError):
            while data := await source.receive_some(READ_BYTES):
                with trio.fail_after(stall_s):
                    await target.send_all(data)
        nursery.cancel_scope.cancel()

    link = await trio.to_thread.run_sync(channel.connect, folder / VISITORS_SOCKET, CONNECT_S)
    with trio.socket.from_stdlib_socket(link) as connected:
        node = trio.SocketStream(connected)
        await node.send_all(head)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(copy, tab, node, math.inf)
            nursery.start_soon(copy, node, tab, STALL_S)
