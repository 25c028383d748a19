"""Make projects with the command line, and serve their pages."""

from __future__ import annotations

import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from p2pfleet.core.model.ids import peer_text
from p2pfleet.core.model.network import NetworkParameters
from p2pfleet.node.project.description import Project, sign_project
from p2pfleet.runtime.crypto.signing import Signer

ABOUT = "# Vögel\n\nWhich “birds” sing?"
TEXTS = ("--about", "about.md", "--contact", "b@example.org")
NEW = ("project", "new", "Bird calls", *TEXTS, "--no-upnp", "--json")


@pytest.fixture(autouse=True)
def quick(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pfleet.node.project.owner.new_network.DEFAULT_BITS", 8)
    Path("about.md").write_text(ABOUT, encoding="utf-8")


class Site:
    """A project's page. ``answer`` replaces the normal reply."""

    def __init__(self, url: str, folder: Path) -> None:
        self.url, self.folder, self.body = url, folder, b""
        self.answer: Callable[[Any], None] | None = None

    def publish(self, key: int = 1, terms: Any = None, **fields: Any) -> Project:
        signer, folder = Signer(bytes([key]) * 32), self.folder / str(key)
        folder.mkdir(parents=True, exist_ok=True)
        address = f"/ip4/127.0.0.1/tcp/9/p2p/{peer_text(signer.peer)}"
        fields = {"name": "Bird calls", "page": self.url, "addresses": (address,), **fields}
        parameters = NetworkParameters("birds", owner=signer.peer, **(terms or {}))
        project = sign_project(folder, parameters, signer, 1, **fields)
        self.body = project.document
        return project


def reply(request: Any, body: bytes = b"", status: int = 200, **headers: str) -> None:
    request.send_response(status)
    for name, value in headers.items():
        request.send_header(name.replace("_", "-"), value)
    request.end_headers()
    request.wfile.write(body)


@contextmanager
def serving(folder: Path, tls: ssl.SSLContext | None = None) -> Iterator[Site]:
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            with suppress(OSError):
                if site.answer is not None:
                    site.answer(self)
                else:
                    reply(self, site.body, 200 if self.path == "/project.json" else 404)

        def log_message(self, *_: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        site = Site(f"http{'s' * bool(tls)}://127.0.0.1:{server.server_port}", folder)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield site
        finally:
            server.shutdown()


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with serving(tmp_path / "site") as found:
        yield found
