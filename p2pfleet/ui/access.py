"""Access control for every route: the Host and Origin headers, the token, and response headers.

Browsers send a cookie to every port of a host, and so to the servers of other users. The page
therefore keeps the token in its origin's storage, and adds it to each request itself.
"""

import ipaddress
import re
import secrets
from collections import deque
from collections.abc import Collection
from dataclasses import dataclass
from typing import Final
from urllib.parse import urlsplit

from starlette.datastructures import MutableHeaders
from starlette.requests import Request
from starlette.responses import PlainTextResponse, RedirectResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from p2pfleet.core.errors import usage_error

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
_REMEDY: Final = (
    "Use the address that 'p2pfleet ui' printed. Behind a proxy or under another name, give "
    "'p2pfleet ui' the browser's address with --public-url."
)
PAGE_HEADER: Final = "X-P2pfleet-Token"
"""The page leaves ``Authorization`` to a proxy that asks for a password of its own."""
_SCRIPT: Final = re.compile(r"/[a-z-]+\.js")
# A browser adds no header to these requests. The page's files hold no data, and a download's key is
# a secret that works once.
_WITHOUT_TOKEN: Final = re.compile(r"/([a-z-]+\.(js|css|svg)|download/[\w-]+)?")
_DEFAULT_PORTS: Final = {"http": 80, "https": 443}
_HOST: Final = re.compile(r"[a-z0-9_.-]{1,253}|\[[0-9a-f:.]+\]")
# A path that starts like a route would be ambiguous, since a proxy may or may not remove it.
_PREFIX: Final = re.compile(r"(?!/(api|download|metrics)(/|$))(/[\w~-][\w.~-]*)*", re.ASCII)


@dataclass(frozen=True)
class PublicUrl:
    """The address that browsers use when it is not the server's own, as behind a proxy.

    ``origin`` is written as browsers send it. ``prefix`` is the path without its last slash.
    """

    origin: str
    host: str
    prefix: str

    @classmethod
    def parse(cls, text: str) -> PublicUrl:
        """Read an http or https URL. Raises :class:`P2pfleetError`."""
        refusal = usage_error(
            f"{text!r:.80} cannot be the dashboard's public address.",
            "Give it as the browser shows it, such as https://home.example.org/fleet/, without a "
            "user name or a query. Its path must not start with /api, /download or /metrics.",
        )
        try:
            url = urlsplit(text)
            name, port = (url.hostname or "").encode("idna").decode(), url.port
            host = f"[{ipaddress.IPv6Address(name)}]" if ":" in name else name
        except ValueError as error:
            raise refusal from error
        prefix = url.path.rstrip("/")
        plain = not (url.query or url.fragment or "@" in url.netloc) and _PREFIX.fullmatch(prefix)
        if url.scheme not in _DEFAULT_PORTS or not plain or not _HOST.fullmatch(host):
            raise refusal
        suffix = "" if port in (None, _DEFAULT_PORTS[url.scheme]) else f":{port}"
        return cls(f"{url.scheme}://{host}{suffix}", host, prefix)


class Access:
    """The credentials of one server, and the host names under which it answers.

    ``token`` is in the printed URL.
    """

    def __init__(
        self,
        token: str,
        names: Collection[str],
        any_address: bool,
        public: PublicUrl | None = None,
    ) -> None:
        self.token = token
        self.public = public
        self._launch_tokens: deque[str] = deque(maxlen=8)
        self._names = {"localhost", *(name.lower() for name in names)}
        self._any_address = any_address

    def launch_token(self) -> str:
        """Return a token that works once, for a browser, whose command line others can read."""
        self._launch_tokens.append(token := secrets.token_urlsafe(24))
        return token

    def knows_host(self, header: str) -> bool:
        """Whether a Host header names this machine. Another name may be DNS rebinding."""
        name = header.lower() if header.endswith("]") else header.lower().rsplit(":", 1)[0]
        if self.public is not None and name == self.public.host:
            return True
        try:
            return ipaddress.ip_address(name.strip("[]")).is_loopback or self._any_address
        except ValueError:
            return name in self._names

    def origin(self, request: Request) -> str:
        """Return the only origin from which the page may send ``request``.

        Another site cannot forge ``X-Forwarded-Proto``: that needs a preflight, which is refused.
        """
        if self.public is not None:
            return self.public.origin
        forwarded = request.headers.get("x-forwarded-proto", "").partition(",")[0]
        scheme = "https" if forwarded.strip().lower() == "https" else "http"
        return f"{scheme}://{request.headers.get('host', '')}"

    def logs_in(self, request: Request) -> bool:
        """Whether the request opens the page with a valid token, so that the page may have it."""
        if request.scope["path"] != "/":
            return False
        given = request.query_params.get("token", "")
        if any(_equal(given, one) for one in tuple(self._launch_tokens)):
            self._launch_tokens.remove(given)
            return True
        return _equal(given, self.token) or self.authorises(request)

    def authorises(self, request: Request) -> bool:
        """Whether the request has the token in a header."""
        scheme, _, bearer = request.headers.get("authorization", "").partition(" ")
        given = bearer if scheme.lower() == "bearer" else "", request.headers.get(PAGE_HEADER, "")
        return any(_equal(one, self.token) for one in given)


class Guard:
    """ASGI middleware that passes on only the requests that ``access`` allows.

    After a login, the scope's ``token`` is the one to give to the page.
    """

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
        access = self._access
        prefix = "" if access.public is None else access.public.prefix
        if prefix and scope["path"].startswith(f"{prefix}/"):
            scope = {**scope, "path": scope["path"].removeprefix(prefix)}
        request = Request(scope)
        refusal: Response | None = self._foreign(request)
        if refusal is None and prefix and scope["path"] == prefix:  # the page's links are relative
            refusal = RedirectResponse(f"{prefix}/?{request.query_params}")
        login = refusal is None and access.logs_in(request)
        scope = {**scope, "token": access.token if login else ""}
        is_open = request.method == "GET" and _WITHOUT_TOKEN.fullmatch(scope["path"])
        if refusal is None and not (is_open or access.authorises(request)):
            refusal = PlainTextResponse(
                "This dashboard needs its token. Open the address that 'p2pfleet ui' printed, or "
                "open p2pfleet from your applications.",
                401,
                {"WWW-Authenticate": "Bearer"},
            )

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = MutableHeaders(scope=message)
                headers.update(HEADERS)
                if request.method != "GET" and message["status"] >= 400:
                    headers["Connection"] = "close"  # the server ends it if the body is unread
            await send(message)

        await (refusal or self._app)(scope, receive, send_with_headers)

    def _foreign(self, request: Request) -> PlainTextResponse | None:
        host, origin = request.headers.get("host", ""), request.headers.get("origin")
        if not self._access.knows_host(host):
            return PlainTextResponse(f"Unknown host name. {_REMEDY}", 403)
        # Scripts hold no data. Behind a proxy that is set up wrongly, they show the refusals.
        if request.method == "GET" and _SCRIPT.fullmatch(request.scope["path"]):
            return None
        # A proxy may add the token to any request.
        as_json = request.headers.get("content-type", "").startswith("application/json")
        if origin not in (None, self._access.origin(request)) or (
            request.method == "POST" and not as_json
        ):
            return PlainTextResponse(
                f"Only the dashboard's own page may send this request. {_REMEDY}", 403
            )
        return None


def _equal(given: str, expected: str) -> bool:
    return secrets.compare_digest(given.encode(errors="replace"), expected.encode())
