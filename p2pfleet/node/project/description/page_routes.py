"""The pages through which a project's nodes can be reached (``protocol/transport.md``)."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from p2pfleet.core.errors import Malformed, P2pfleetError
from p2pfleet.core.model.ids import PeerId, parse_peer, peer_text
from p2pfleet.node.project.description import Project, pins, read_project
from p2pfleet.ports.network import PageRoute

if TYPE_CHECKING:
    from p2pfleet.adapters.store import JsonFile


def invited_pages(folder: Path) -> JsonFile[dict[str, str]]:
    """Return the file of the pages that the invitation of ``folder`` named, by peer id."""
    from p2pfleet.adapters.store import JsonFile

    advice = "Delete it, and join again."
    return JsonFile(folder / "invited_pages.json", {}, advice, dict[str, str])


def page_routes(folder: Path, project: Project, me: PeerId | None) -> tuple[PageRoute, ...]:
    """Return the hosts' pages and, unless a host serves it, the project's as the owner's. Blocks.

    A page may be at a private address only if the user named its server: by joining there, by
    accepting an invitation to a closed project, or by signing the description.
    """
    from p2pfleet.adapters.network.addresses import at_home  # imports multiaddr

    about = project.description
    pages = dict(project.hosts)
    if about.page not in pages.values():
        pages.setdefault(about.owner, about.page)
    servers = {urlsplit(about.page).netloc} if project.parameters.closed else set()
    with suppress(P2pfleetError):  # ``join`` reports a damaged file
        servers |= {link.partition("/")[0] for link in pins(folder).load()}

    def address_of(peer: PeerId) -> str:
        end = f"/p2p/{peer_text(peer)}"
        own = [one for one in project.network.bootstrap if one.endswith(end) and "/tcp/" in one]
        return min(own, key=at_home, default="").removesuffix(end)

    return tuple(
        PageRoute(peer, url, me == about.owner or urlsplit(url).netloc in servers, address_of(peer))
        for peer, url in pages.items()
    )


def stored_page_routes(folder: Path, me: PeerId | None = None) -> tuple[PageRoute, ...]:
    """Return the routes of the project in ``folder``, or until it is known the invitation's.

    Blocks.
    """
    with suppress(P2pfleetError, Malformed):  # the node reports a damaged project when it loads it
        if (project := read_project(folder)) is not None:
            return page_routes(folder, project, me)
        pages = invited_pages(folder).load()
        return tuple(PageRoute(parse_peer(peer), url, True) for peer, url in pages.items())
    return ()
