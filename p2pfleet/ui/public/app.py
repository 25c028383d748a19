"""The page's routes. Every response is prepared once, and the node is asked at a bounded rate."""

from __future__ import annotations

import asyncio
import gzip
import logging
import math
import time
from pathlib import Path
from typing import Final
from urllib.parse import unquote, urlsplit

from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route, Router
from starlette.types import Receive, Scope, Send

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.ui.public.connection import FORWARD
from p2pfleet.ui.public.content import Published, ask_node, read_published
from p2pfleet.ui.public.limits import Rate, RateLimit, Visitors
from p2pfleet.ui.public.render import POLICY, render
from p2pfleet.ui.public.tabs import forwarded_head

log = logging.getLogger(__name__)

REFRESH_S: Final = 2.0
"""The least time between the node's answer and the next question to it."""
STALE_S, WAIT_S = 10.0, 2.0
"""A visitor waits at most ``WAIT_S`` for a new page if the prepared one is ``STALE_S`` old."""
ALL_REQUESTS: Final = Rate(per_s=500, burst=1000)
OWN_REQUESTS: Final = Rate(per_s=10, burst=700)  # a class shares one address; a tab needs 20
_HEADERS: Final = {"Cache-Control": "no-cache", "X-Content-Type-Options": "nosniff"}
_PAGE_HEADERS: Final = {
    **_HEADERS,
    "Content-Security-Policy": f"{POLICY}; frame-ancestors 'none'",
    "Vary": "Accept-Encoding",
}
_NOT_FOUND: Final = PlainTextResponse("There is no such page.\n", 404, _HEADERS)
_TOO_MANY: Final = PlainTextResponse(
    "Too many requests. Try again in a few seconds.\n", 429, {**_HEADERS, "Retry-After": "5"}
)


class Site:
    """An ASGI application with the page and the signed documents of the project in ``folder``.

    Raises:
        P2pfleetError: There is no project, or its file is damaged.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._published = read_published(folder)
        self._problem = ""
        self._responses = self._prepare(self._published, ask=False)
        self._prepared_s = -math.inf
        self._refreshing: asyncio.Task[None] | None = None

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if (path := self._tab_path(scope["path"])) is not None:
            page, visitor = self._published.project.description.page, scope["visitor"]
            head = forwarded_head(scope["method"], path, scope["headers"], visitor, page)
            await send({"type": FORWARD, "head": head, "visitor": visitor})
            return
        age_s = time.monotonic() - self._prepared_s
        if age_s >= REFRESH_S:
            self._refreshing = self._refreshing or asyncio.create_task(self._refresh())
            if age_s >= STALE_S:
                await asyncio.wait([self._refreshing], timeout=WAIT_S)
        plain, packed = self._responses.get(scope["path"], (_NOT_FOUND, _NOT_FOUND))
        accepted = b",".join(_header(scope, b"accept-encoding"))
        await (packed if b"gzip" in accepted else plain)(scope, receive, send)

    def _tab_path(self, path: str) -> str | None:
        """Return what follows ``tab/``; ``None`` for a path of the page's own."""
        prefix = unquote(urlsplit(self._published.project.description.page).path)
        for base in (f"{prefix}/tab/", "/tab/"):
            if path.startswith(base) and path not in self._responses:
                return path.removeprefix(base)
        return None

    async def _refresh(self) -> None:
        try:
            self._responses = await asyncio.to_thread(lambda: self._prepare(self._reread()))
        finally:
            self._prepared_s, self._refreshing = time.monotonic(), None

    def _reread(self) -> Published:
        try:
            self._published, self._problem = read_published(self._folder, self._published), ""
        except P2pfleetError as error:
            if error.message != self._problem:
                log.warning("%s The page keeps the last description.", error.message)
            self._problem = error.message
        return self._published

    def _prepare(self, published: Published, ask: bool = True) -> dict[str, tuple[Response, ...]]:
        """Return each path's response, plain and for a client that accepts gzip."""
        project = published.project
        figures = ask_node(self._folder, project) if ask else None
        html = render(project, figures, time.time(), live=True)
        plain = Response(html, 200, _PAGE_HEADERS, "text/html")
        zipped = {**_PAGE_HEADERS, "Content-Encoding": "gzip"}
        packed = Response(gzip.compress(html, 6), 200, zipped, "text/html")
        documents = {
            name: Response(content, 200, _HEADERS, "application/json")
            for name, content in published.files.items()
        }
        # A proxy may pass on the path of the page's address, or strip it.
        prefix = urlsplit(project.description.page).path
        slash = Response(None, 307, {"Location": f"./{prefix.rpartition('/')[2]}/"})
        responses: dict[str, tuple[Response, ...]] = {unquote(prefix): (slash, slash)}
        for base in ("/", f"{unquote(prefix)}/"):
            responses[base] = responses[f"{base}index.html"] = plain, packed
            responses |= {base + name: (one, one) for name, one in documents.items()}
        return responses


class PublicApp:
    """Passes GET and HEAD requests within the rate limits on to ``site``."""

    def __init__(self, site: Site, visitors: Visitors) -> None:
        self._router = Router([Route("/{path:path}", site, methods=["GET"])])
        self._visitors = visitors
        self._limit = RateLimit(ALL_REQUESTS, OWN_REQUESTS)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        forwarded = _header(scope, b"x-forwarded-for")
        visitor = self._visitors.of_request(scope["client"][0], forwarded)
        allowed = self._limit.allows(visitor, time.monotonic())
        await (self._router if allowed else _TOO_MANY)({**scope, "visitor": visitor}, receive, send)


def _header(scope: Scope, name: bytes) -> list[bytes]:
    return [value for key, value in scope["headers"] if key == name]
