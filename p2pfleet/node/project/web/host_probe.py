"""Ask the page of a host that is not connected whether it or this machine is at fault.

No third party is contacted, so silence proves nothing about either.
"""

import errno
import socket
import ssl
from contextlib import suppress
from typing import Final, Literal, NamedTuple
from urllib.parse import urlsplit

import msgspec
import trio

from p2pfleet.node.project.description.page_fetch import is_public
from p2pfleet.node.project.web.health import HEALTH_PATH, Summary
from p2pfleet.ports.network import PageRoute
from p2pfleet.system.internet.proxy import configured_proxy
from p2pfleet.system.internet.web import async_client_for, is_local
from p2pfleet.system.routes import LOOPBACK, main_host
from p2pfleet.system.sockets import causes

ANSWER_S: Final = 10.0
_BODY_BYTES: Final = 4096
_EXPIRED: Final = 10  # OpenSSL's X509_V_ERR_CERT_HAS_EXPIRED


class Probe(NamedTuple):
    """What a request has shown. A host that is ``up`` has a ``summary``."""

    state: Literal["up", "down", "unreachable", "unknown"]
    why: str = ""
    summary: Summary | None = None


async def probe(route: PageRoute) -> Probe:
    """Request a host's health URL. Never raises."""
    import httpx

    if not (route.trusted or await is_public(route.url)):  # a description must not reach the LAN
        return Probe("unknown", "this machine finds no public address for it")
    try:
        status, body = await _get(f"{route.url}/{HEALTH_PATH}")
    except (
        trio.TooSlowError, httpx.HTTPError, httpx.InvalidURL, OSError, ValueError, ImportError,
    ) as error:  # fmt: skip
        return await trio.to_thread.run_sync(failure, error, route.url)
    with suppress(ValueError, RecursionError, msgspec.MsgspecError):
        summary = msgspec.json.decode(body, type=Summary)
        if "node" in summary.problems:
            return Probe("down", "its page answers, but its node does not")
        return Probe("up", summary=summary)
    is_down = status >= 500 and status != 511  # that one is a captive portal's
    return Probe("down" if is_down else "unreachable", f"its page answers with HTTP {status}")


async def _get(url: str) -> tuple[int, bytes]:
    client, body = await trio.to_thread.run_sync(async_client_for, url), b""
    with trio.fail_after(ANSWER_S):
        async with client, client.stream("GET", url) as answer:
            if "json" not in answer.headers.get("Content-Type", ""):  # a proxy's error page
                return answer.status_code, b""
            async for part in answer.aiter_raw():
                if len(body := body + part) > _BODY_BYTES:
                    raise ValueError("the answer is too long")
    return answer.status_code, body


def failure(error: BaseException, url: str) -> Probe:
    """Say what a failed request for ``url`` shows. Blocks."""
    found = [one for one in causes(error) if isinstance(one, OSError) and one.errno]
    local = is_local(urlsplit(url))
    for one in found:
        if isinstance(one, ssl.SSLCertVerificationError):  # or a captive portal's
            how = "has expired" if one.verify_code == _EXPIRED else "is not trusted"
            return Probe("unreachable", f"its certificate {how}")
        if isinstance(one, ConnectionRefusedError) and (local or configured_proxy() is None):
            return Probe("down", "the server refuses connections")
    codes = {one.errno for one in found}
    no_route = codes and codes <= {errno.ENETUNREACH, errno.ENETDOWN, socket.EAI_AGAIN}
    if not local and (no_route or main_host() == LOOPBACK):
        return Probe("unknown", "this machine seems to be offline")
    unnamed = any(isinstance(one, socket.gaierror) for one in found)
    return Probe("unreachable", "its name is not found" if unnamed else "it does not answer")
