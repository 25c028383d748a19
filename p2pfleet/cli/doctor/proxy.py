"""Recognise a network that allows outbound connections only through a proxy.

The check contacts the configured proxy only, sends it no credentials, and asks it for nothing but
the project's bootstrap addresses.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import NamedTuple
from urllib.parse import urlsplit
from urllib.request import getproxies, getproxies_environment, proxy_bypass

import trio

from p2pfleet.cli.doctor.finding import Finding

ASK_S = 5.0
ADVICE = (
    "p2pfleet cannot use a proxy. Ask the network's administrator to allow outbound TCP to the "
    "project's addresses and to other members, or use another network."
)
_DEFAULT_PORTS = {"http": 80, "https": 443}
_SOCKS_PORT = 1080
_MAX_HEAD_BYTES = 8192
_STATUS = re.compile(rb"HTTP/1\.[01] ([0-9]{3})")
_HOST = re.compile(r"[\w.:-]+", re.ASCII)
_SILENT, _LISTENS, _REACHES, _FAILS = 0, 1, 200, 504


class Proxy(NamedTuple):
    """A proxy's address, without the credentials that its variable may hold."""

    variable: str
    scheme: str
    host: str
    port: int


def configured_proxy() -> Proxy | None:
    """Return the first usable proxy in the environment or, off Linux, the system's settings."""
    proxies, variables = getproxies(), getproxies_environment()
    for kind in ("https", "all", "http"):
        if text := proxies.get(kind):
            with suppress(ValueError):
                url = urlsplit(text if "://" in text else f"http://{text}")
                if url.hostname and _HOST.fullmatch(url.hostname):
                    port = url.port or _DEFAULT_PORTS.get(url.scheme, _SOCKS_PORT)
                    source = f"{kind}_proxy" if kind in variables else "the system's settings"
                    return Proxy(source, url.scheme, url.hostname, port)
    return None


async def check_proxy(
    targets: Sequence[tuple[str, int]], is_node: Callable[[trio.SocketStream], Awaitable[bool]]
) -> Finding | None:
    """Compare failed direct connections with the way through the proxy, if one is configured.

    Args:
        targets: The public hosts and ports that did not answer. Port 0 marks a name that could not
            be resolved to a node.
        is_node: Says whether a node answers on a stream.
    """
    proxy = configured_proxy()
    targets = [one for one in targets if not proxy_bypass(one[0])]
    if proxy is None or not targets:
        return None
    answers: set[int] = set()

    async def ask(host: str, port: int) -> None:
        answers.add(await _ask(proxy, host, port, is_node))

    async with trio.open_nursery() as nursery:
        for target in targets:
            nursery.start_soon(ask, *target)
    named = f"the proxy {_authority(proxy.host, proxy.port)} ({proxy.variable})"
    if _REACHES in answers:
        seen = f"this network allows only a proxy: the project answers only through {named}"
        return Finding("proxy", "problem", seen, ADVICE)
    if answers == {_SILENT}:
        return Finding("proxy", "warning", f"{named} does not answer either")
    refusals = sorted(one for one in answers if 400 <= one < 500)
    if refusals or _LISTENS in answers:
        how = f"refuses to connect there (HTTP {refusals[0]})" if refusals else "answers"
        seen = (
            f"this network probably allows only a proxy: direct connections fail, and {named} {how}"
        )
        return Finding("proxy", "warning", seen, ADVICE)
    return Finding(
        "proxy", "warning", f"{named} cannot reach the project either, so its nodes may be down",
        f"If they are up, this network allows only a proxy. {ADVICE}",
    )  # fmt: skip


def _authority(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


async def _ask(
    proxy: Proxy, host: str, port: int, is_node: Callable[[trio.SocketStream], Awaitable[bool]]
) -> int:
    """Return how far a tunnel gets: the status of the proxy's refusal, or one of the constants."""
    result = _SILENT
    with trio.move_on_after(ASK_S), suppress(OSError, UnicodeError, trio.BrokenResourceError):
        async with await trio.open_tcp_stream(proxy.host, proxy.port) as stream:
            if proxy.scheme != "http" or not port or not _HOST.fullmatch(host):
                return _LISTENS
            result, target, head = _FAILS, _authority(host, port), b""
            await stream.send_all(f"CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n\r\n".encode())
            # Byte by byte, because the node's greeting may follow at once.
            while not head.endswith(b"\r\n\r\n") and len(head) < _MAX_HEAD_BYTES:
                if not (byte := await stream.receive_some(1)):
                    break
                head += byte
            status = int(found[1]) if (found := _STATUS.match(head)) else _FAILS
            if 400 <= status < 500:
                return status
            if 200 <= status < 300 and await is_node(stream):
                return _REACHES
    return result
