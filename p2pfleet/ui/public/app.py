"""The page's routes. Every response is prepared once, and the node is asked at a bounded rate."""

import gzip
import logging
import math
import time
from pathlib import Path
from typing import Final
from urllib.parse import unquote, urlsplit

import msgspec
import trio

from p2pfleet.adapters.browser.http import NOT_FOUND, Request, Response, plain
from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.node.project.description.source import Source
from p2pfleet.node.project.web.health import HEALTH_PATH, Summary
from p2pfleet.ports.network import PAGE_PATH
from p2pfleet.ports.replies.public import HEALTH
from p2pfleet.ui.public.archive import ARCHIVE_FILE, Archive
from p2pfleet.ui.public.content import (
    NODE_TIMEOUT_S,
    Published,
    ask_node,
    program_of,
    read_published,
)
from p2pfleet.ui.public.render import POLICY, render
from p2pfleet.ui.public.tabs import Forward, forward_peer, forward_tab

log = logging.getLogger(__name__)

REFRESH_S: Final = 2.0
"""The least time between the node's answer and the next question to it."""
STALE_S, WAIT_S = 10.0, 2.0
"""A client waits at most ``WAIT_S`` for a new page if the prepared one is ``STALE_S`` old."""
_HEADERS: Final = {"Cache-Control": "no-cache", "X-Content-Type-Options": "nosniff"}
_PAGE_HEADERS: Final = {
    **_HEADERS,
    "Content-Security-Policy": f"{POLICY}; frame-ancestors 'none'",
    "Content-Type": "text/html; charset=utf-8",
    "Vary": "Accept-Encoding",
}


class Site:
    """The page and the signed documents of the project in ``folder``.

    A host's page has a ``url`` of its own. It links there, since the other hosts may be down.

    Raises:
        P2pfleetError: There is no project, or its file is damaged.
    """

    def __init__(self, folder: Path, url: str | None = None) -> None:
        self._folder, self._url = folder, url
        self._published = read_published(folder)
        self._problem = self._program_problem = ""
        self._responses = self._prepare(self._published, ask=False)
        self._prepared_s = -math.inf
        self._refreshed: trio.Event | None = None
        self._health, self._health_s, self._asking = NOT_FOUND, -math.inf, trio.Lock()

    def forwarded(self, request: Request, path: str, client: str) -> Forward | Response | None:
        """Return the request for the node, or its refusal; ``None`` if ``path`` is not for it."""
        if path in self._responses:
            return None
        project = self._published.project
        page = project.description.page
        for url in (page, *(host.page for host in project.hosts), ""):
            base = unquote(urlsplit(url).path)
            if path == f"{base}/{PAGE_PATH}":
                return forward_peer(request, client, page)
            if path == f"{base}/tab":
                return plain(301, "The page is at tab/.", {"Location": "tab/"})
            if path.startswith(f"{base}/tab/"):
                return forward_tab(request, path.removeprefix(f"{base}/tab/"), client, page)
        return None

    async def get(self, request: Request, path: str) -> Response:
        """Return the response for one of the page's own paths."""
        if self._url is not None:
            bases = "", unquote(urlsplit(self._url).path)
            if path.removesuffix("/") in [f"{base}/{HEALTH_PATH}" for base in bases]:
                return await self._current_health()
        age_s = time.monotonic() - self._prepared_s
        if age_s >= REFRESH_S:
            if self._refreshed is None:
                self._refreshed = trio.Event()
                trio.lowlevel.spawn_system_task(self._refresh, self._refreshed)
            if age_s >= STALE_S:
                with trio.move_on_after(WAIT_S):
                    await self._refreshed.wait()
        whole, packed = self._responses.get(path, (NOT_FOUND, NOT_FOUND))
        return packed if "gzip" in request.header(b"accept-encoding") else whole

    async def _current_health(self) -> Response:
        """Unlike the page, it is never served stale: a monitor may ask only every few minutes."""
        async with self._asking:
            if time.monotonic() - self._health_s >= REFRESH_S:
                self._health = await trio.to_thread.run_sync(self._ask_health)
                self._health_s = time.monotonic()
            return self._health

    def _ask_health(self) -> Response:
        try:
            found = Summary.of(*HEALTH.call_sync(ControlClient(self._folder, NODE_TIMEOUT_S)))
        except P2pfleetError:
            found = Summary.of("node")
        headers = _HEADERS | {"Cache-Control": "no-store", "Content-Type": "application/json"}
        return Response(200 if found.ok else 503, headers, msgspec.json.encode(found) + b"\n")

    async def _refresh(self, refreshed: trio.Event) -> None:
        try:
            self._responses = await trio.to_thread.run_sync(
                lambda: self._prepare(self._reread()), abandon_on_cancel=True
            )
        except Exception:  # the last page is still served
            log.exception("the project page could not be refreshed")
        self._prepared_s, self._refreshed = time.monotonic(), None
        refreshed.set()

    def _reread(self) -> Published:
        try:
            self._published, self._problem = read_published(self._folder, self._published), ""
        except P2pfleetError as error:
            if error.message != self._problem:
                log.warning("%s The page keeps the last description.", error.message)
            self._problem = error.message
        return self._published

    def _program(self) -> Source | Archive | None:
        try:
            program, self._program_problem = program_of(self._folder), ""
        except P2pfleetError as error:
            if error.message != self._program_problem:
                log.warning("the page offers no program: %s", error)
            program, self._program_problem = None, error.message
        return program

    def _prepare(self, published: Published, ask: bool = True) -> dict[str, tuple[Response, ...]]:
        """Return each path's response, plain and for a client that accepts gzip."""
        project, program = published.project, self._program()
        figures = ask_node(self._folder, project) if ask else None
        listed = self._url in [host.page for host in project.hosts]
        page = self._url if self._url and listed else project.description.page
        link = f"{page}#{project.fingerprint}"
        html = render(project, figures, time.time(), live=True, link=link, program=program)
        plain = Response(200, _PAGE_HEADERS, html)
        packed = Response(200, _PAGE_HEADERS | {"Content-Encoding": "gzip"}, gzip.compress(html, 6))
        documents = {
            name: Response(200, _HEADERS | {"Content-Type": "application/json"}, content)
            for name, content in published.files.items()
        }
        if isinstance(program, Archive):
            zipped = _HEADERS | {"Content-Type": "application/zip"}
            documents[ARCHIVE_FILE] = Response(200, zipped, program.content)
        # A proxy may pass on the path of the page's address, or strip it.
        prefix = urlsplit(page).path
        slash = Response(307, {"Location": f"./{prefix.rpartition('/')[2]}/"}, b"")
        responses: dict[str, tuple[Response, ...]] = {unquote(prefix): (slash, slash)}
        for base in ("/", f"{unquote(prefix)}/"):
            responses[base] = responses[f"{base}index.html"] = plain, packed
            responses |= {base + name: (one, one) for name, one in documents.items()}
        return responses
