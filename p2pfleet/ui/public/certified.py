"""Serve port 80 for the certificate authority, and renew the page's certificate meanwhile."""

import logging
import socket
import threading
from functools import partial
from pathlib import Path
from typing import Final
from urllib.parse import quote

import trio
from msgspec.structs import replace

from p2pfleet.adapters.browser import http
from p2pfleet.adapters.browser.limits import Quota
from p2pfleet.config.page import PageConfig
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.node.project.web.tls_certificate import HTTP_PORT, LOCAL_RETRY_S, Renewal
from p2pfleet.system import listen
from p2pfleet.ui.public.limits import Clients

log = logging.getLogger(__name__)

LOOK_S: Final = 2.0
CONNECTION_S: Final = 5.0
CONNECTIONS_MAX, OWN_CONNECTIONS_MAX = 256, 16
ALLOW_PORTS: Final = (
    "If permission is denied, allow ordinary users these ports: echo "
    "net.ipv4.ip_unprivileged_port_start=80 | sudo tee /etc/sysctl.d/p2pfleet.conf && sudo sysctl "
    "--system"
)
PORT_ADVICE: Final = (
    "If another web server has the port, stop it or use 'p2pfleet project host --behind-proxy'. "
    + ALLOW_PORTS
)


class Certified:
    """Keeps the certificate of a ``page``, in threads that end with the process."""

    def __init__(self, folder: Path, page: PageConfig) -> None:
        if page.listen == "::":  # a machine without IPv6 cannot bind that
            page = replace(page, listen=None)
        self._page, self._renewal = page, Renewal(folder, page)
        self._answers: dict[bytes, http.Response] = {}
        self._open, self._clients = Quota(CONNECTIONS_MAX, OWN_CONNECTIONS_MAX), Clients(())
        self._listening = False
        self._ready = threading.Event()

    def start(self) -> PageConfig:
        """Start the threads, wait until there is a certificate, and return the page with it."""
        threading.Thread(target=self._renew, name="certificate", daemon=True).start()
        while self._renewal.validity() is None:
            self._ready.wait(LOOK_S)
            self._ready.clear()
        return replace(self._page, certificate=str(self._renewal.file), key=None)

    def _renew(self) -> None:
        pause = threading.Event()
        while True:
            try:
                self._renewal.step(self._answer, self._listen())
            except Exception as error:  # the page goes on with the certificate that it has
                known = isinstance(error, P2pfleetError)
                log.warning("the certificate cannot be renewed: %s", error, exc_info=not known)
                pause.wait(LOCAL_RETRY_S)
            self._ready.set()
            pause.wait(LOOK_S)

    def _answer(self, path: str, text: str) -> None:
        headers = {"Content-Type": "application/octet-stream"}
        self._answers = {path.encode(): http.Response(200, headers, text.encode())}

    def _listen(self) -> P2pfleetError | None:
        """Serve port 80 unless that is being done, and return why that is not possible."""
        if not self._listening:
            try:
                advice = PORT_ADVICE if self._page.url else ALLOW_PORTS
                listener = listen("the page", self._page.listen, HTTP_PORT, advice)
            except P2pfleetError as error:
                return error
            threading.Thread(target=trio.run, args=(self._run, listener), daemon=True).start()
            self._listening = True
        return None

    async def _run(self, listener: socket.socket) -> None:
        await http.accept(listener, lambda peer: partial(self._serve, peer), logging.DEBUG)

    async def _serve(self, peer: str, stream: trio.SocketStream) -> None:
        client = self._clients.of_peer(peer)
        with self._open.hold(client) as allowed, trio.move_on_after(CONNECTION_S):
            if allowed and (request := await http.read_request(stream)):
                await stream.send_all(b"".join(self._response(request).encoded(request.method)))

    def _response(self, request: http.Request) -> http.Response:
        if request.target.startswith(b"/.well-known/acme-challenge/"):
            return self._answers.get(request.target, http.NOT_FOUND)
        path = request.target if request.target.startswith(b"/") else b"/"
        location = f"{self._page.certified_url}{quote(path, safe='/%?&=+@,:')}"
        return http.plain(308, "This page needs https.", {"Location": location})
