"""Answer one HTTP request on a connection, with h11 and an ASGI application.

Hypercorn's handler starts several tasks for each connection and takes about 60 % more processor
time, which a job on the same machine loses.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from email.utils import formatdate
from http import HTTPStatus
from typing import Final, cast
from urllib.parse import unquote

import h11
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Message

REQUEST_MAX_BYTES: Final = 16 * 1024
CLOSE_S: Final = 2.0
_BAD_REQUEST: Final = PlainTextResponse("That is no HTTP request.\n", 400)
_NO_NODE: Final = PlainTextResponse(
    "This project takes no more tabs at the moment.\n", 503, {"Retry-After": "30"}
)
FORWARD: Final = "p2pfleet.forward"
"""The type of the message with which the application hands the connection to the node."""
Forward = Callable[[Message, asyncio.Transport], Awaitable[None]]


class Connection(asyncio.Protocol):
    """Reads a request's head. The application sees no body, and its response is sent at once."""

    def __init__(self) -> None:
        self._http = h11.Connection(h11.SERVER)
        self._left = REQUEST_MAX_BYTES
        self._request: h11.Request | None = None
        self._heard, self._closed = asyncio.Event(), asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        self._left -= len(data)
        if self._left < 0:
            self._transport.abort()
        elif not self._heard.is_set():
            self._http.receive_data(data)
            try:
                event = self._http.next_event()
            except h11.RemoteProtocolError:
                self._heard.set()
                return
            if isinstance(event, h11.Request):
                self._request = event
                self._heard.set()

    def eof_received(self) -> bool:
        """Stay open for the response; TLS cannot."""
        return self._heard.is_set() and self._transport.can_write_eof()

    def connection_lost(self, error: Exception | None) -> None:
        self._heard.set()
        self._closed.set()

    async def serve(self, app: ASGIApp, client: tuple[str, int], forward: Forward) -> None:
        """Wait for the request, answer it, and return when the connection has closed."""
        await self._heard.wait()
        if self._transport.is_closing():
            return
        request, sent = self._request, list[Message]()

        async def receive() -> Message:
            return {"type": "http.request"}

        async def send(message: Message) -> None:
            sent.append(message)

        if request is None:
            await _BAD_REQUEST({"type": "http"}, receive, send)
        else:
            path, _, query = request.target.partition(b"?")
            scope = {
                "type": "http",
                "method": request.method.decode(),
                "path": unquote(path),
                "query_string": query,
                "headers": list(request.headers),
                "client": client,
            }
            await app(scope, receive, send)
            if sent[0]["type"] == FORWARD:
                try:
                    await forward(sent.pop(), self._transport)
                    return
                except OSError:
                    await _NO_NODE(scope, receive, send)
                    asyncio.get_running_loop().call_later(CLOSE_S, self._transport.abort)
        self._transport.write(self._response(sent))
        self._transport.close()
        await self._closed.wait()

    def _response(self, sent: list[Message]) -> bytes:
        status = HTTPStatus(sent[0]["status"])
        added = [(b"date", formatdate(usegmt=True).encode()), (b"connection", b"close")]
        head = h11.Response(
            status_code=status.value, reason=status.phrase, headers=sent[0]["headers"] + added
        )
        parts = [self._http.send(head)]
        if self._request is None or self._request.method != b"HEAD":
            parts += [self._http.send(h11.Data(one["body"])) for one in sent[1:]]
        return b"".join(filter(None, parts))
