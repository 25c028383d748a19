"""An HTTP client with size and time limits, schema checks and no redirects."""

from __future__ import annotations

import json
from collections.abc import Mapping
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from typing import TYPE_CHECKING, Annotated
from urllib.parse import urlsplit

import msgspec
import trio
from msgspec import Meta

from p2pfleet.system import local_network
from p2pfleet.system.internet.tls import client_context, distrust

if TYPE_CHECKING:
    import httpx

MAX_ANSWER_BYTES = 1 << 20
ANSWER_S = 20.0
MAX_RETRY_AFTER_S = 86_400.0

Url = Annotated[str, Meta(max_length=500)]


class NoAnswer(Exception):
    """A request failed. ``retry_after_s`` is how long the service asked the client to wait."""

    def __init__(self, trouble: str, advice: str, retry_after_s: float = 0.0) -> None:
        super().__init__(trouble)
        self.trouble = trouble
        self.advice = advice
        self.retry_after_s = retry_after_s


class NotThere(NoAnswer):
    """The service answers, but has nothing at this address."""


class Refused(NoAnswer):
    """The service does not accept the token for this request."""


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
        verify=client_context(),
        timeout=10.0,
        follow_redirects=False,
        trust_env=False,
        headers={"Accept": "application/json", "User-Agent": "p2pfleet"},
        limits=httpx.Limits(max_connections=2, max_keepalive_connections=1),
    )


async def ask[Answer](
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
                if answer.status_code != 200:
                    raise _failure(host, answer.status_code, answer.headers.get("Retry-After", ""))
                content = bytearray()
                async for part in answer.aiter_bytes(65536):
                    content += part
                    if len(content) > MAX_ANSWER_BYTES:
                        raise NoAnswer(f"{host} sent more than 1 MiB.", "Check the address.")
    except trio.TooSlowError, httpx.TimeoutException:
        raise NoAnswer(
            f"{host} does not answer in time.", "The node retries automatically."
        ) from None
    except (httpx.HTTPError, httpx.InvalidURL, httpx.StreamError, OSError, ValueError) as error:
        if refused := distrust(error, "its operator"):
            raise NoAnswer(f"{host} is refused: {refused.reason}.", refused.advice) from None
        why = str(error).rstrip(".") or type(error).__name__
        advice = "Check the address."
        if local_network.may_be_denied(error, urlsplit(url).hostname or ""):
            advice = f"{local_network.ADVICE} {advice}"
        raise NoAnswer(f"{host} cannot be reached: {why}.", advice) from None
    try:
        return msgspec.json.decode(bytes(content), type=schema)
    except (msgspec.DecodeError, RecursionError, ValueError) as error:
        raise NoAnswer(
            f"{host} sent an unexpected response: {error}.", "Check the address and version."
        ) from None


def _failure(host: str, status: int, retry_after: str) -> NoAnswer:
    if status in (401, 403):
        return Refused(f"{host} does not accept the token.", "Put a valid token in the token file.")
    if status == 429 or status >= 500:
        wait_s = retry_after_s(retry_after, datetime.now(UTC))
        what = "too many requests" if status == 429 else "a server error"
        when = f"in {wait_s:.0f} s, as the service asks" if wait_s else "later"
        return NoAnswer(f"{host} answered {status}: {what}.", f"The node retries {when}.", wait_s)
    kind = NotThere if status == 404 else NoAnswer
    return kind(f"{host} answered {status}.", "Check the address; the node will retry.")


def retry_after_s(header: str, now: datetime) -> float:
    """Parse ``Retry-After`` (seconds or a date); at most a day, and 0 if it is unreadable."""
    try:
        if header.isdecimal():
            seconds = float(header)
        else:
            moment = parsedate_to_datetime(header)
            seconds = (moment.replace(tzinfo=moment.tzinfo or UTC) - now).total_seconds()
    except ValueError, OverflowError:
        return 0.0
    return min(max(seconds, 0.0), MAX_RETRY_AFTER_S)
