"""The HTTP proxy that the environment or the system's settings name, and tunnels through it."""

from __future__ import annotations

import re
from base64 import b64encode
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING
from urllib.parse import unquote, urlsplit
from urllib.request import getproxies, getproxies_environment

if TYPE_CHECKING:
    import trio

HOST = re.compile(r"[\w.:-]+", re.ASCII)
NO_STATUS = 504
_DEFAULT_PORTS = {"http": 80, "https": 443}
_SOCKS_PORT = 1080
_MAX_HEAD_BYTES = 8192
_STATUS = re.compile(rb"HTTP/1\.[01] ([0-9]{3})")


@dataclass(frozen=True)
class Proxy:
    """A proxy's address. ``credentials`` is ``user:password``, or empty."""

    variable: str
    scheme: str
    host: str
    port: int
    credentials: str = field(default="", repr=False)


def configured_proxy() -> Proxy | None:
    """Return the first usable proxy in the environment or, off Linux, the system's settings."""
    proxies, variables = getproxies(), getproxies_environment()
    for kind in ("https", "all", "http"):
        if text := proxies.get(kind):
            with suppress(ValueError):
                url = urlsplit(text if "://" in text else f"http://{text}")
                if url.hostname and HOST.fullmatch(url.hostname):
                    port = url.port or _DEFAULT_PORTS.get(url.scheme, _SOCKS_PORT)
                    source = f"{kind}_proxy" if kind in variables else "the system's settings"
                    user = unquote(f"{url.username}:{url.password or ''}") if url.username else ""
                    return Proxy(source, url.scheme, url.hostname, port, user)
    return None


def authority(host: str, port: int) -> str:
    """Return a host and a port as a URL writes them."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


async def request_tunnel(
    stream: trio.abc.Stream, host: str, port: int, credentials: str = ""
) -> int:
    """Send CONNECT to the proxy on ``stream``, and return its status or else ``NO_STATUS``."""
    target, head = authority(host, port), b""
    lines = [f"CONNECT {target} HTTP/1.1", f"Host: {target}"]
    if credentials:
        lines.append(f"Proxy-Authorization: Basic {b64encode(credentials.encode()).decode()}")
    await stream.send_all("\r\n".join([*lines, "", ""]).encode())
    # Byte by byte, because the target's first bytes may follow at once.
    while not head.endswith(b"\r\n\r\n") and len(head) < _MAX_HEAD_BYTES:
        if not (byte := await stream.receive_some(1)):
            break
        head += byte
    return int(found[1]) if (found := _STATUS.match(head)) else NO_STATUS
