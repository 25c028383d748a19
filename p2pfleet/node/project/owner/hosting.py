"""The ports and addresses at which the owner's machine serves a project and its page."""

import ipaddress
import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from p2pfleet.config.addresses import check_announced
from p2pfleet.config.node_file import load_config
from p2pfleet.config.page import DEFAULT_PAGE_PORT
from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.core.wire.messages import PROJECT_ADDRESSES_MAX
from p2pfleet.node.project.description import Project
from p2pfleet.node.project.description.links import parse_link
from p2pfleet.node.project.owner.entry_points import free_port
from p2pfleet.node.project.owner.new_network import listen_addresses


def first_settings(
    port: int | None, page_port: int | None, upnp: bool, host: str | None, page: str | None
) -> dict[str, Any]:
    """Return the keys of ``node.toml`` for a new owner's node."""
    port = free_port(port)
    settings: dict[str, Any] = {
        "listen": listen_addresses(port),
        "upnp": upnp,
        "page_port": _page_port(page_port, page, port),
    }
    if host is not None:
        settings["announce"] = [announced(host, port)]
    return settings


def hosted_settings(port: int | None) -> dict[str, Any]:
    """Return the keys of ``node.toml`` for an owner's node that only dials its hosts."""
    listen = {"listen": listen_addresses(port)} if port and free_port(port) else {}
    return {"upnp": False, **listen}


def plain_settings() -> dict[str, Any]:
    """Return the keys of ``node.toml`` for a page that gives up its certificate."""
    return {"page_port": _page_port(None, None, 0), "page_acme": ""}


def new_settings(
    folder: Path, host: str | None, first: bool, page: str | None = None
) -> dict[str, Any]:
    """Return the keys of ``node.toml`` that ``--host`` or a ``first`` page of this machine need."""
    config, settings = load_config(None, data_dir=folder), dict[str, Any]()
    port = int(config.listen[0].split("/")[4])
    if not port and (host is not None or first):
        port = free_port(None)
        settings["listen"] = [re.sub(r"/tcp/0\Z", f"/tcp/{port}", one) for one in config.listen]
    if host is not None:
        settings["announce"] = [announced(host, port)]
    if first and config.page.port is None:
        settings["page_port"] = _page_port(None, page, port)
    return settings


def announced(host: str, port: int) -> str:
    """Return the address of ``port`` at a name or IP address. Raises :class:`P2pfleetError`."""
    name = host.strip().strip("[]").rstrip(".").lower()
    try:
        address = f"/ip{ipaddress.ip_address(name).version}/{name}/tcp/{port}"
    except ValueError:
        with suppress(UnicodeError):
            name = name.encode("idna").decode("ascii")
        address = f"/dns/{name}/tcp/{port}"
    if check_announced(address) is not None or name in ("0.0.0.0", "::"):  # noqa: S104
        raise usage_error(
            f"{host[:120]!r} is not a host name or IP address.",
            "Give it without a scheme or port, as in: --host papers.example.org",
        )
    return address


def _page_port(wanted: int | None, page: str | None, node_port: int) -> int:
    """Return the port on which to serve the page: by default that of a plain-http ``page``."""
    named = urlsplit(page).port if page and page.startswith("http://") else None
    usual = range(DEFAULT_PAGE_PORT, DEFAULT_PAGE_PORT + 100)
    for port in [wanted] if wanted else [*filter(None, [named]), *usual]:
        with suppress(P2pfleetError):
            if port != node_port:
                return free_port(port)
    raise usage_error(
        f"Cannot serve the page on port {wanted or DEFAULT_PAGE_PORT}: it is taken or not allowed.",
        "Choose another one with --page-port.",
    )


def own_page(folder: Path) -> str:
    """Return the address of the page that this machine serves. UPnP does not forward its port."""
    from p2pfleet.adapters.network.addresses import (
        at_home,
        expand,
        is_link_local,
        on_loopback,
        parse_listen,
    )

    config = load_config(None, data_dir=folder)
    if config.page.acme:
        return config.page.certified_url
    own = config.announce or [str(one) for one in expand(map(parse_listen, config.listen))]
    named = {*config.announce, *config.listen}
    # Of the addresses that the owner names a public one is best; expand() has sorted the others.
    best = min(
        own,
        key=lambda one: (
            is_link_local(one) and one not in named,
            on_loopback(one),
            one.startswith("/ip6/"),
            one in named and at_home(one),
        ),
    )
    host = best.split("/")[2]
    scheme = "https" if config.page.certificate else "http"
    return parse_link(f"{scheme}://{f'[{host}]' if ':' in host else host}:{config.page.port}").page


def is_own_page(folder: Path, project: Project) -> bool:
    """Whether the node of ``folder`` serves the project's page."""
    page, link = load_config(None, data_dir=folder).page, project.description.page
    own = link == page.certified_url if page.acme else link.endswith(f":{page.port}")
    return own and not project.page_is_hosted


def is_reachable(addresses: Sequence[str]) -> bool:
    """Whether a name or a public IPv4 address is among the bootstrap ``addresses``."""
    from p2pfleet.adapters.network.addresses import at_home

    return any(not at_home(one) and not one.startswith("/ip6/") for one in addresses)


def listed(found: Sequence[str], closed: bool) -> tuple[str, ...]:
    """Leave out private addresses beside a public one, as the running node does."""
    from p2pfleet.adapters.network.addresses import at_home

    if not closed and is_reachable(found):
        found = [one for one in found if not at_home(one)]
    return tuple(found[: PROJECT_ADDRESSES_MAX // 2])
