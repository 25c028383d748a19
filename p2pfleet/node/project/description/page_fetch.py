"""Download a project's documents from its page."""

from __future__ import annotations

import ipaddress
import logging
import zlib
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

import trio

from p2pfleet.core.errors import Malformed, P2pfleetError
from p2pfleet.node.project.description.document import (
    KEYS_FILE,
    MAX_DOCUMENT_BYTES,
    PROJECT_FILE,
    Project,
    parse_project,
)
from p2pfleet.system.internet.web import REDIRECTS_MAX, async_client_for, is_local

if TYPE_CHECKING:
    import httpx

log = logging.getLogger(__name__)

FETCH_S = 15.0
_TOO_LARGE = f"it is larger than the limit of {MAX_DOCUMENT_BYTES // 1024} KiB"

Allowed = Callable[[str], Awaitable[bool]]
"""Decides whether a URL may be requested."""


async def fetch_keys(page: str) -> Project | None:
    """Return the verified project in a page's ``keys.json``; ``None`` on any failure.

    Most projects have no such file, and web hosts answer that in many ways.
    """
    return await _fetch_project(f"{page}/{KEYS_FILE}", None)


async def fetch_offers(page: str, allowed: Allowed) -> list[Project]:
    """Return the verified projects in a page's ``keys.json`` and ``project.json``, in this order.

    It takes at most ``FETCH_S``, and leaves out a file that fails.
    """
    found = dict[str, Project | None].fromkeys((KEYS_FILE, PROJECT_FILE))

    async def get(name: str) -> None:
        found[name] = await _fetch_project(f"{page}/{name}", allowed)

    async with trio.open_nursery() as nursery:
        for name in found:
            nursery.start_soon(get, name)
    return [one for one in found.values() if one is not None]


async def _fetch_project(url: str, allowed: Allowed | None) -> Project | None:
    try:
        return parse_project((await fetch(url, allowed))[0])
    except Exception as error:
        log.debug("%s holds no project: %r", url, error)
        return None


async def fetch(url: str, allowed: Allowed | None = None) -> tuple[bytes, bool]:
    """Download a document, within ``FETCH_S`` and ``MAX_DOCUMENT_BYTES``, following redirects.

    Returns:
        Its bytes, and whether every request went by https or stayed on this machine.

    Raises:
        Malformed: The answer is too large or redirects badly, or a URL is not ``allowed``.
        P2pfleetError: The status is not 200. The errors of httpx and trio pass through.
    """
    protected = True
    with trio.fail_after(FETCH_S):
        for _ in range(REDIRECTS_MAX + 1):
            if allowed is not None and not await allowed(url):
                raise Malformed(f"{url[:120]} may not be requested")
            parts = urlsplit(url)
            protected &= parts.scheme == "https" or is_local(parts)
            client = await trio.to_thread.run_sync(async_client_for, url)
            async with client, client.stream("GET", url) as answer:
                if answer.next_request is None:
                    return await _body(answer), protected
                url = str(answer.next_request.url)
            if urlsplit(url).scheme not in ("https", parts.scheme):
                raise Malformed(f"it redirects to {url[:120]}, which is not https")
    raise Malformed(f"it redirects more than {REDIRECTS_MAX} times")


async def _body(answer: httpx.Response) -> bytes:
    if answer.status_code != 200:
        absent = answer.status_code in (404, 410)
        raise P2pfleetError(
            f"{str(answer.url)[:200]} answers with status {answer.status_code}.",
            "There is no p2pfleet project at this link; check it."
            if absent
            else "Try again later.",
        )
    if int(answer.headers.get("Content-Length", 0)) > MAX_DOCUMENT_BYTES:
        raise Malformed(_TOO_LARGE)
    data = b""
    async for part in answer.aiter_raw():
        data += part
        if len(data) > MAX_DOCUMENT_BYTES:
            raise Malformed(_TOO_LARGE)
    if answer.headers.get("Content-Encoding", "").lower() in ("gzip", "deflate"):
        try:  # some hosts compress whatever the client asks for
            data = zlib.decompressobj(zlib.MAX_WBITS | 32).decompress(data, MAX_DOCUMENT_BYTES + 1)
        except zlib.error as error:
            raise Malformed("its compression is damaged") from error
        if len(data) > MAX_DOCUMENT_BYTES:
            raise Malformed(_TOO_LARGE)
    return data


async def is_public(url: str) -> bool:
    """Whether the host of ``url`` has addresses, and only such as are on the Internet."""
    with suppress(OSError, ValueError):
        found = await trio.socket.getaddrinfo(urlsplit(url).hostname, 0)
        hosts = [ipaddress.ip_address(one[4][0]) for one in found]
        return all((getattr(one, "ipv4_mapped", None) or one).is_global for one in hosts)
    return False
