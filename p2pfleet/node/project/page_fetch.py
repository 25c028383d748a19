"""Download a project's documents from its page."""

from __future__ import annotations

import ipaddress
import logging
import zlib
from typing import TYPE_CHECKING
from urllib.parse import SplitResult, urlsplit

import trio

from p2pfleet import __version__
from p2pfleet.core.errors import Malformed, P2pfleetError
from p2pfleet.node.project.document import KEYS_FILE, MAX_DOCUMENT_BYTES, Project, parse_project

if TYPE_CHECKING:
    import httpx

log = logging.getLogger(__name__)

FETCH_S = 15.0
REDIRECTS_MAX = 5
_TOO_LARGE = f"it is larger than the limit of {MAX_DOCUMENT_BYTES // 1024} KiB"


async def fetch_keys(page: str, follow: bool = True) -> Project | None:
    """Return the verified project in a page's ``keys.json``; ``None`` on any failure.

    Most projects have no such file, and web hosts answer that in many ways.
    """
    try:
        return parse_project((await fetch(f"{page}/{KEYS_FILE}", follow))[0])
    except Exception as error:
        log.debug("%s has no key changes: %r", page, error)
        return None


async def fetch(url: str, follow: bool = True) -> tuple[bytes, bool]:
    """Download a document, within ``FETCH_S`` and ``MAX_DOCUMENT_BYTES``; ``follow`` redirects.

    Returns:
        Its bytes, and whether every request went by https or stayed on this machine.

    Raises:
        Malformed: The answer is too large, or redirects badly.
        P2pfleetError: The status is not 200. The errors of httpx and trio pass through.
    """
    import httpx

    from p2pfleet.system.tls import client_context

    headers = {
        "Accept-Encoding": "identity",
        "Cache-Control": "no-cache",
        "User-Agent": f"p2pfleet/{__version__}",
    }
    protected, trusted = True, client_context()
    with trio.fail_after(FETCH_S):
        for _ in range(REDIRECTS_MAX + 1):
            parts = urlsplit(url)
            protected &= parts.scheme == "https" or is_local(parts)
            # A proxy must not answer for this machine.
            client = httpx.AsyncClient(verify=trusted, timeout=None, trust_env=not is_local(parts))  # noqa: S113
            async with client, client.stream("GET", url, headers=headers) as answer:
                if answer.next_request is None or not follow:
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


def is_local(url: SplitResult) -> bool:
    """Whether ``url`` is on this machine."""
    try:
        return url.hostname == "localhost" or ipaddress.ip_address(url.hostname or "").is_loopback
    except ValueError:
        return False
