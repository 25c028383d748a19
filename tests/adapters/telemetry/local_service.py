"""A web service on 127.0.0.1, in a thread: what stands for Home Assistant, evcc and the others."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

Answerer = Callable[[str, dict[str, str], bytes], tuple[int, bytes]]
"""Takes the path with its query, the headers in lower case, and the body."""


class Service:
    """Where it is, and the paths that it was asked for."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.asked: list[str] = []


@contextmanager
def serving(answerer: Answerer, extra_headers: dict[str, str] | None = None) -> Iterator[Service]:
    """Answer requests until the block ends."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        # Headers and content in one piece: in two, each answer waits for an acknowledgement.
        wbufsize = -1

        def do_GET(self) -> None:
            service.asked.append(self.path)
            body = self.rfile.read(int(self.headers.get("content-length", 0)))
            headers = {name.lower(): value for name, value in self.headers.items()}
            status, content = answerer(self.path, headers, body)
            self.send_response(status)
            self.send_header("content-length", str(len(content)))
            for name, value in (extra_headers or {}).items():
                self.send_header(name, value)
            if status == 302:
                self.send_header("location", "/elsewhere")
            self.end_headers()
            try:
                self.wfile.write(content)
            except OSError:
                self.close_connection = True

        do_POST = do_GET

        def log_message(self, *_: Any) -> None:
            """Nothing: a test's output is its own."""

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    server.daemon_threads = True
    service = Service(f"http://127.0.0.1:{server.server_address[1]}")
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.02})
    thread.start()
    try:
        yield service
    finally:
        server.shutdown()
        server.server_close()
        thread.join(5)
