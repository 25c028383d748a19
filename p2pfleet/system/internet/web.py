"""The HTTP client of all downloads: whom it trusts, when it uses a proxy, and what it follows."""

from __future__ import annotations

import ipaddress
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import SplitResult, urlsplit

from p2pfleet import __version__
from p2pfleet.system.internet.tls import client_context_for

if TYPE_CHECKING:
    import httpx

REDIRECTS_MAX: Final = 5
_HEADERS: Final = {
    "Accept-Encoding": "identity",
    "Cache-Control": "no-cache",
    "User-Agent": f"p2pfleet/{__version__}",
}


class DownloadFailed(Exception):
    """Says why, as a clause. ``status`` is that of an answer other than 200, or else 0."""

    def __init__(self, reason: str, status: int = 0) -> None:
        super().__init__(reason)
        self.status = status


def is_local(url: SplitResult) -> bool:
    """Whether ``url`` is on this machine."""
    try:
        return url.hostname == "localhost" or ipaddress.ip_address(url.hostname or "").is_loopback
    except ValueError:
        return False


def client_for(url: str, timeout_s: float) -> httpx.Client:
    """Return a client for one request. Blocks: it reads certificates."""
    import httpx

    trusted = client_context_for(url)
    return httpx.Client(verify=trusted, timeout=timeout_s, **_settings(url))


def async_client_for(url: str) -> httpx.AsyncClient:
    """Like :func:`client_for`. The caller limits the time."""
    import httpx

    trusted = client_context_for(url)
    return httpx.AsyncClient(verify=trusted, timeout=None, **_settings(url))  # noqa: S113


def _settings(url: str) -> dict[str, Any]:
    uses_proxy = not is_local(urlsplit(url))  # a proxy must not answer for this machine
    return {"headers": _HEADERS, "trust_env": uses_proxy}


def download(
    url: str, timeout_s: float, announced: Callable[[int], object] = int
) -> Iterator[bytes]:
    """Yield the body at ``url``. Redirects must use https, or stay with the server.

    Args:
        timeout_s: The longest silence of the server.
        announced: Gets the length that the server states, or 0, before the body is read.

    Raises:
        DownloadFailed: Its cause is the error of httpx, if there was one.
    """
    import httpx

    server = urlsplit(url)[:2]
    try:
        for _ in range(REDIRECTS_MAX + 1):
            with client_for(url, timeout_s) as client, client.stream("GET", url) as answer:
                if answer.next_request is None:
                    yield from _body(answer, announced)
                    return
                url = str(answer.next_request.url)
            if urlsplit(url).scheme != "https" and urlsplit(url)[:2] != server:
                raise DownloadFailed(f"it redirects to {url[:120]}, which is not https")
    except (httpx.HTTPError, httpx.InvalidURL, OSError) as error:
        raise DownloadFailed(str(error).rstrip(".") or type(error).__name__) from error
    raise DownloadFailed(f"it redirects more than {REDIRECTS_MAX} times")


def _body(answer: httpx.Response, announced: Callable[[int], object]) -> Iterator[bytes]:
    if answer.status_code != 200:
        raise DownloadFailed(f"status {answer.status_code}", answer.status_code)
    announced(int(answer.headers.get("content-length", 0)))
    return answer.iter_bytes()
