"""Recognise a network that allows outbound connections only through a proxy.

The check contacts the configured proxy only, sends it no credentials, and asks it for nothing but
the project's bootstrap addresses.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from urllib.request import proxy_bypass

import trio

from p2pfleet.doctor.finding import Finding
from p2pfleet.system.internet.proxy import HOST, Proxy, authority, configured_proxy, request_tunnel

ASK_S = 5.0
ADVICE = (
    "A node uses only an http:// proxy, and only to connect through a project's page. Ask the "
    "network's administrator to allow that or outbound TCP to the project's addresses, or use "
    "another network."
)
_SILENT, _LISTENS, _REACHES, _FAILS = 0, 1, 200, 504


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
    named = f"the proxy {authority(proxy.host, proxy.port)} ({proxy.variable})"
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


async def _ask(
    proxy: Proxy, host: str, port: int, is_node: Callable[[trio.SocketStream], Awaitable[bool]]
) -> int:
    """Return how far a tunnel gets: the status of the proxy's refusal, or one of the constants."""
    result = _SILENT
    with trio.move_on_after(ASK_S), suppress(OSError, UnicodeError, trio.BrokenResourceError):
        async with await trio.open_tcp_stream(proxy.host, proxy.port) as stream:
            if proxy.scheme != "http" or not port or not HOST.fullmatch(host):
                return _LISTENS
            result = _FAILS
            status = await request_tunnel(stream, host, port)
            if 400 <= status < 500:
                return status
            if 200 <= status < 300 and await is_node(stream):
                return _REACHES
    return result
