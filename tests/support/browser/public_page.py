"""A project's public page, served on loopback."""

from __future__ import annotations

import functools
import html
import io
import re
import socket
import subprocess
import threading
import zipfile
from contextlib import contextmanager
from html.parser import HTMLParser
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import httpx

from p2pfleet.config.page import PageConfig
from p2pfleet.core.model.network import NetworkParameters
from p2pfleet.node.project.description import sign_project
from p2pfleet.runtime.crypto.signing import Signer
from p2pfleet.ui.public import server
from tests.adapters.telemetry import certificates

OWNER = Signer(bytes(range(32)))
NEVER = 0.0001  # tokens a second


def describe(folder, closed=False, **fields):
    parameters = NetworkParameters("birds", True, OWNER.peer, closed=closed)
    fields = {"name": "Bird calls", "page": "https://example.org/birds", **fields}
    return sign_project(folder, parameters, OWNER, 1_700_000_000_000, **fields)


def elements(html: str) -> list[tuple[str, dict]]:
    found, parser = [], HTMLParser()
    parser.handle_starttag = lambda tag, attributes: found.append((tag, dict(attributes)))
    parser.feed(html)
    return found


def self_signed(folder):
    certificates.make(folder, "page")
    return folder / "page.pem", folder / "page.key"


@contextmanager
def served(folder, **settings):
    describe(folder)
    page = PageConfig(listen="127.0.0.1", **settings)
    with server.listener_for(page) as listener, server.serving(folder, listener, page):
        url = server.address_of(listener, page)
        with httpx.Client(base_url=url, trust_env=False, timeout=60, verify=False) as client:
            yield client


def connect(client, source="127.0.0.1") -> socket.socket:
    return socket.create_connection(("127.0.0.1", client.base_url.port), 10, (source, 0))


def commands(page: str) -> dict[str, str]:
    """Return the page's command for each system."""
    found = re.findall(r'(?s)data-system="(\w+)".*?<pre[^>]*>(.*?)</pre>', page)
    return {system: html.unescape(command) for system, command in found}


def git(folder: Path, *arguments: str) -> str:
    command = ["git", "-c", "user.name=a", "-c", "user.email=a@b.test", *arguments]
    return subprocess.check_output(command, cwd=folder, text=True)


def names(content: bytes) -> set[str]:
    return {
        one.removeprefix("p2pfleet/") for one in zipfile.ZipFile(io.BytesIO(content)).namelist()
    }


@contextmanager
def hosted(folder: Path, host: str = "127.0.0.1"):
    """Serve a folder's files, and yield its address."""
    handler = functools.partial(SimpleHTTPRequestHandler, directory=folder)
    with ThreadingHTTPServer((host, 0), handler) as web:
        threading.Thread(target=web.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"http://{host}:{web.server_port}"
        finally:
            web.shutdown()
