"""Access control for every route: the Host and Origin headers, the token, and response headers."""

from __future__ import annotations

import ipaddress
import secrets
from collections.abc import Collection
from typing import Final

from starlette.datastructures import MutableHeaders
from starlette.requests import Request
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

HEADERS: Final = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
        "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
        "require-trusted-types-for 'script'"
    ),
    "Cache-Control": "no-store",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
}


class Access:
    """The credentials of one server, and the host names under which it answers.

    ``token`` is in the printed URL. ``launch_token`` works once; it is given to the browser, whose
    command line other users of the machine can read.
    """

    def __init__(self, token: str, port: int, names: Collection[str], any_address: bool) -> None:
        self.token = token
        self.launch_token = secrets.token_urlsafe(24)
        self.cookie = f"p2pfleet-{port}"  # browsers share cookies between the ports of a host
        self._names = {"localhost", *(name.lower() for name in names)}
        self._any_address = any_address

    def knows_host(self, header: str) -> bool:
        """Whether a Host header names this machine. Another name may be DNS rebinding."""
        name = header.lower() if header.endswith("]") else header.lower().rsplit(":", 1)[0]
        try:
            return ipaddress.ip_address(name.strip("[]")).is_loopback or self._any_address
        except ValueError:
            return name in self._names

    def logs_in(self, request: Request) -> bool:
        """Whether the request opens the page with a valid token in its URL."""
        given = request.query_params.get("token", "") if request.scope["path"] == "/" else ""
        if _equal(given, self.launch_token):
            self.launch_token = secrets.token_urlsafe(24)
            return True
        return _equal(given, self.token)

    def authorises(self, request: Request) -> bool:
        """Whether the request has the token as a cookie or as a bearer token."""
        scheme, _, bearer = request.headers.get("authorization", "").partition(" ")
        given = bearer if scheme.lower() == "bearer" else request.cookies.get(self.cookie, "")
        return _equal(given, self.token)


class Guard:
    """ASGI middleware that passes on only the requests that ``access`` allows."""

    def __init__(self, app: ASGIApp, access: Access) -> None:
        self._app = app
        self._access = access

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            await self._app(scope, receive, send)
            return
        if scope["type"] != "http":
            await send({"type": "websocket.close"})
            return
        request, access = Request(scope), self._access
        refusal = self._foreign(request)
        login = refusal is None and access.logs_in(request)
        if refusal is None and not login and not access.authorises(request):
            refusal = PlainTextResponse(
                "This dashboard needs its token. Open the address that 'p2pfleet ui' printed.",
                401,
                {"WWW-Authenticate": "Bearer"},
            )

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = MutableHeaders(scope=message)
                headers.update(HEADERS)
                if login:
                    cookie = f"{access.cookie}={access.token}; Path=/; HttpOnly; SameSite=Strict"
                    headers.append("Set-Cookie", cookie)
            await send(message)

        await (refusal or self._app)(scope, receive, send_with_headers)

    def _foreign(self, request: Request) -> PlainTextResponse | None:
        host, origin = request.headers.get("host", ""), request.headers.get("origin")
        if not self._access.knows_host(host):
            return PlainTextResponse(
                "Unknown host name. Use the address that 'p2pfleet ui' printed.", 403
            )
        # A page on another port is the same site, so its requests carry the cookie.
        as_json = request.headers.get("content-type", "").startswith("application/json")
        if origin not in (None, f"http://{host}") or (request.method == "POST" and not as_json):
            return PlainTextResponse("Only the dashboard's own page may send this request.", 403)
        return None


def _equal(given: str, expected: str) -> bool:
    return secrets.compare_digest(given.encode(errors="replace"), expected.encode())
