"""Check a project's hosts for its owner or a publisher, with or without a running node."""

import trio

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.ids import parse_peer, peer_text
from p2pfleet.doctor.finding import CheckContext, Finding
from p2pfleet.node.project.description import read_project
from p2pfleet.node.project.description.page_routes import page_routes
from p2pfleet.node.project.web.host_probe import Probe, probe
from p2pfleet.node.project.web.host_views import probed
from p2pfleet.node.renewal import current_peer
from p2pfleet.ports.network import PageRoute
from p2pfleet.ports.replies.node import HostStatus


async def hosts(context: CheckContext) -> list[Finding]:
    """Take what connected hosts have told the node, and ask the pages of the others."""
    try:
        project, me = read_project(context.folder), current_peer(context.folder)
    except P2pfleetError, OSError:  # other checks report it
        return []
    if project is None or me is None:
        return []
    if parse_peer(me) not in (project.description.owner, *project.description.publishers):
        return []
    known = context.status["hosts"] if context.status else []
    views = {one["peer"]: one for one in known if one["state"] == "connected"}
    probes: dict[str, Probe] = {}

    async def ask(route: PageRoute) -> None:
        probes[peer_text(route.peer)] = await probe(route)

    async with trio.open_nursery() as nursery:
        for route in page_routes(context.folder, project, parse_peer(me)):
            if route.peer in dict(project.hosts) and peer_text(route.peer) not in views:
                nursery.start_soon(ask, route)
    online, found = bool(views) or any(one.state == "up" for one in probes.values()), []
    for host in project.hosts:
        peer = peer_text(host.peer)
        found += _findings(views.get(peer) or probed(project, host, probes[peer], online))
    return found


def _findings(view: HostStatus) -> list[Finding]:
    seen = f"{view['page']}: {view['summary']}"
    found = [Finding("host", "warning", one["text"], one["remedy"]) for one in view["problems"]]
    return found or [Finding("host", "unknown" if view["state"] == "unknown" else "ok", seen)]
