"""Forward what is under ``tab/`` to the node, which serves visitors' tabs on a local channel.

The node limits the time and the bytes of each connection, and checks a WebSocket's origin.
"""

from __future__ import annotations

import asyncio
import ipaddress
from collections.abc import Iterable
from pathlib import Path
from typing import Final
from urllib.parse import quote, urlsplit

from p2pfleet.adapters.browser.config import ADDRESS_HEADER, ORIGIN_HEADER, VISITORS_SOCKET
from p2pfleet.system import channel

DRAIN_S: Final = 15.0
_PASSED: Final = frozenset({
    b"host", b"origin", b"user-agent", b"connection", b"upgrade", b"sec-websocket-key",
    b"sec-websocket-version",
})  # fmt: skip


def forwarded_head(
    method: str, path: str, headers: Iterable[tuple[bytes, bytes]], visitor: bytes | None, page: str
) -> bytes:
    """Return the request for the node. Only this process states the address and the origin."""
    url = urlsplit(page)
    default_port = ":443" if url.scheme == "https" else ":80"
    address = ""
    if visitor is not None:  # an IPv4 address, a /64, or nothing for all unreadable ones
        address = str(ipaddress.ip_address(visitor.ljust(16 if len(visitor) == 8 else 4, b"\0")))
    lines = [
        *((name, value) for name, value in headers if name in _PASSED),
        (ADDRESS_HEADER, address.encode()),
        (ORIGIN_HEADER, f"{url.scheme}://{url.netloc.removesuffix(default_port)}".encode()),
    ]
    if b"host" not in dict(lines):  # as HTTP/1.0 allows
        lines.append((b"host", url.netloc.encode()))
    start = f"{method} /{quote(path)} HTTP/1.1\r\n".encode()
    return start + b"".join(b"%s: %s\r\n" % line for line in lines) + b"\r\n"


async def tunnel(folder: Path, head: bytes, visitor: asyncio.Transport) -> None:
    """Send ``head`` to the node, and copy bytes both ways until one side closes.

    Raises:
        OSError: The node takes no visitors. Nothing was written.
    """
    to_node, to_visitor = _Pipe(), _Pipe()
    visitor.pause_reading()
    to_visitor.other = visitor
    link = await asyncio.to_thread(channel.connect, folder / VISITORS_SOCKET, DRAIN_S)
    node, _ = await asyncio.get_running_loop().create_connection(lambda: to_visitor, sock=link)
    try:
        if visitor.is_closing():
            return
        to_node.other = node
        visitor.set_protocol(to_node)
        to_node.other.write(head)
        visitor.resume_reading()
        await asyncio.wait([to_node.lost, to_visitor.lost], return_when=asyncio.FIRST_COMPLETED)
        visitor.close()
        await asyncio.wait([to_node.lost], timeout=DRAIN_S)
    finally:
        node.abort()


class _Pipe(asyncio.Protocol):
    """Writes what it reads to ``other``, and stops ``other`` while its own buffer is full."""

    other: asyncio.Transport

    def __init__(self) -> None:
        self.lost: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def data_received(self, data: bytes) -> None:
        if not self.other.is_closing():
            self.other.write(data)

    def pause_writing(self) -> None:
        self.other.pause_reading()

    def resume_writing(self) -> None:
        self.other.resume_reading()

    def connection_lost(self, error: Exception | None) -> None:
        self.lost.set_result(None)
