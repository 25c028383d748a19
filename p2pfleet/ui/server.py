"""Serve the dashboard with Hypercorn's trio worker, in a background thread."""

import ipaddress
import os
import re
import secrets
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import trio
from hypercorn.config import Config
from hypercorn.trio import serve

from p2pfleet.api.background import Background
from p2pfleet.core.errors import usage_error
from p2pfleet.system import listen
from p2pfleet.system.routes import main_host
from p2pfleet.ui.access import Access, Guard, PublicUrl
from p2pfleet.ui.app import Dashboard
from p2pfleet.ui.fleet import Fleet
from p2pfleet.ui.upkeep import Upkeep

LOOPBACK: Final = "127.0.0.1"
TOKEN_VARIABLE: Final = "P2PFLEET_UI_TOKEN"  # noqa: S105
STOP_S: Final = 3.0
_TOKEN = re.compile(r"[A-Za-z0-9_.~-]{16,256}")
_OTHER_ADDRESS = (
    "Choose another --port (0: any free one). --listen takes an address of this machine, without a "
    "port."
)


@dataclass(frozen=True)
class Served:
    """``url`` has the token, ``launch_url`` one for a single use. ``exposed``: not on loopback.

    ``listening`` is the server's own address, to which a proxy forwards.
    """

    url: str
    launch_url: str
    exposed: bool
    listening: str
    port: int
    token: str
    dashboard: Dashboard


@contextmanager
def serving(
    fleet: Fleet,
    host: str = LOOPBACK,
    port: int = 0,
    public_url: str | None = None,
    upkeep: Upkeep | None = None,
    token: str = "",
) -> Iterator[Served]:
    """Serve the dashboard while the block runs. Port 0 is any free one.

    ``public_url`` is the address that browsers use instead, such as that of a reverse proxy.
    ``token`` is the random one of a server that this one replaces.

    ``upkeep`` is offered only on loopback, without a proxy, and with a random token. Any other
    token crosses a network or is stored in another program, such as Prometheus.

    Raises:
        P2pfleetError: An address cannot be used, or the token from the environment is too weak.
    """
    token = token or _token()
    public = None if public_url is None else PublicUrl.parse(public_url)
    listener = listen("the dashboard", host, port, _OTHER_ADDRESS)
    bound, port = listener.getsockname()[:2]
    address = ipaddress.ip_address(bound)
    exposed = not address.is_loopback
    machine = socket.gethostname()
    names = (host, machine, f"{machine}.local") if exposed else (host,)
    access = Access(token, names, any_address=exposed, public=public)
    shared = exposed or public or os.environ.get(TOKEN_VARIABLE) or fleet.testnet
    dashboard = Dashboard(fleet, None if shared else upkeep, access.launch_token)
    config = Config()
    config.bind = [f"fd://{listener.detach()}"]
    config.loglevel, config.include_server_header, config.graceful_timeout = "ERROR", False, 0
    background = Background(partial(_running, Guard(dashboard.app, access), config), "dashboard")
    shown = main_host() if address.is_unspecified else f"[{host}]" if ":" in host else host
    own = f"http://{shown}:{port}"
    base = f"{own if public is None else public.origin + public.prefix}/?token="
    try:
        background.resource()
        yield Served(
            base + token, base + access.launch_token(), exposed, own, port, token, dashboard
        )
    finally:
        background.stop(STOP_S)
        dashboard.downloads.close()
        fleet.close()


@asynccontextmanager
async def _running(app: Any, config: Config) -> AsyncIterator[None]:
    async with trio.open_nursery() as nursery:
        await nursery.start(partial(serve, app, config, mode="asgi"))
        yield
        nursery.cancel_scope.cancel()


def _token() -> str:
    token = os.environ.get(TOKEN_VARIABLE) or secrets.token_urlsafe(24)
    if not _TOKEN.fullmatch(token):
        raise usage_error(
            f"{TOKEN_VARIABLE} must be 16 to 256 letters, digits, or the characters _ . ~ -",
            "Use the output of 'openssl rand -hex 16', or unset it to get a random token.",
        )
    return token
