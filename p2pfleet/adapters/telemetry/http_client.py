"""An HTTP client with size and time limits, schema checks and no redirects."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated, TypeVar
from urllib.parse import urlsplit

import msgspec
import trio
from msgspec import Meta

if TYPE_CHECKING:
    import httpx

MAX_ANSWER_BYTES = 1 << 20
ANSWER_S = 20.0

Answer = TypeVar("Answer")
Url = Annotated[str, Meta(max_length=500)]


class NoAnswer(Exception):
    """A service could not be asked, or what it said cannot be used: a sentence, and advice."""

    def __init__(self, trouble: str, advice: str) -> None:
        super().__init__(trouble)
        self.trouble = trouble
        self.advice = advice


class NotThere(NoAnswer):
    """The service answers, but has nothing at this address."""


def check_url(url: str) -> str:
    """A base address without the slash at its end. Raises ValueError with a sentence for people."""
    try:
        parts = urlsplit(url)
        usable = parts.scheme in ("http", "https") and bool(parts.hostname) and not parts.query
        usable = usable and (parts.port is None or parts.port > 0)
    except ValueError:
        usable = False
    if not usable or any(ord(char) <= 32 for char in url):
        raise ValueError(f"{url!r} is not a URL, such as https://evcc.example:7070")
    if "@" in parts.netloc:
        raise ValueError("a URL must not contain a password; put it in a file of its own")
    return url.rstrip("/")


def client() -> httpx.AsyncClient:
    """Asks services, one after the other; close it (``async with``)."""
    import httpx

    return httpx.AsyncClient(
        timeout=10.0,
        follow_redirects=False,
        trust_env=False,
        headers={"Accept": "application/json", "User-Agent": "p2pfleet"},
        limits=httpx.Limits(max_connections=2, max_keepalive_connections=1),
    )


async def ask(
    asking: httpx.AsyncClient,
    url: str,
    schema: type[Answer],
    *,
    params: Mapping[str, str] | None = None,
    token: str = "",
    query: object = None,
) -> Answer:
    """The answer to GET, or to POST with a JSON ``query``; raises NoAnswer."""
    import httpx

    host = urlsplit(url).netloc
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    body = None if query is None else json.dumps(query).encode()
    if body is not None:
        headers["Content-Type"] = "application/json"
    method = "GET" if body is None else "POST"
    try:
        with trio.fail_after(ANSWER_S):
            async with asking.stream(
                method, url, params=params, headers=headers, content=body
            ) as answer:
                if answer.status_code in (401, 403):
                    raise NoAnswer(
                        f"{host} does not accept the token.", "Put a valid token in the token file."
                    )
                if answer.status_code != 200:
                    kind = NotThere if answer.status_code == 404 else NoAnswer
                    raise kind(
                        f"{host} answered {answer.status_code}.",
                        "Check the address; the node will retry.",
                    )
                content = bytearray()
                async for part in answer.aiter_bytes(65536):
                    content += part
                    if len(content) > MAX_ANSWER_BYTES:
                        raise NoAnswer(f"{host} sent more than 1 MiB.", "Check the address.")
    except (trio.TooSlowError, httpx.TimeoutException):
        raise NoAnswer(
            f"{host} does not answer in time.", "The node retries automatically."
        ) from None
    except (httpx.HTTPError, httpx.InvalidURL, httpx.StreamError, OSError, ValueError) as error:
        why = str(error).rstrip(".") or type(error).__name__
        raise NoAnswer(f"{host} cannot be reached: {why}.", "Check the address.") from None
    try:
        return msgspec.json.decode(bytes(content), type=schema)
    except (msgspec.DecodeError, RecursionError, ValueError) as error:
        raise NoAnswer(
            f"{host} sent an unexpected response: {error}.", "Check the address and version."
        ) from None
