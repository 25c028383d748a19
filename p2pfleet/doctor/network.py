"""Checks of connectivity: bootstrap addresses, connected peers and inbound reachability."""

import re
from collections.abc import Sequence
from functools import partial

import msgspec
import trio

from p2pfleet.adapters.control.client import start_advice
from p2pfleet.config.addresses import on_loopback
from p2pfleet.core.errors import suggest
from p2pfleet.core.model.ids import peer_text
from p2pfleet.core.state.peers.roster import REMOVED
from p2pfleet.doctor.finding import CheckContext, Finding
from p2pfleet.doctor.proxy import check_proxy
from p2pfleet.node.data_dir import folder_option
from p2pfleet.node.notices import UNREACHED, join_remedy
from p2pfleet.node.project.description import PROJECT_FILE
from p2pfleet.node.project.folders import home_of
from p2pfleet.node.project.transitions import starting_node
from p2pfleet.ports.network import PageRoute
from p2pfleet.system.internet.proxy import configured_proxy
from p2pfleet.system.lock_holder import live_holder

MOST_DIALLED = 8
DIAL_S, PAGE_S = 3.0, 10.0
# What every libp2p node says and hears first on a connection, before any handshake.
_GREETING = b"\x13/multistream/1.0.0\n"
_ADDRESS = re.compile(r"/(?:ip4|ip6|dns|dns4|dns6)/([^/]+)/tcp/([0-9]+)/")


async def entry(context: CheckContext) -> list[Finding]:
    """Check the bootstrap addresses. If none answers, try the pages, and then a proxy."""
    from p2pfleet.adapters.network.addresses import at_home

    found, config = await bootstrap(context), context.config
    if config is None or found.level == "ok":
        return [found]
    said = await dial_pages(context, config.network.swarm_key is not None)
    if working := [url for url, what in said.items() if not what]:
        seen = f"a node answers through the port of the page {working[0]}, though not by plain TCP"
        return [Finding("bootstrap", "ok", seen)]
    if said:
        pages = "; ".join(f"{url}: {what}" for url, what in said.items())
        seen = f"{found.seen}, and no node answers through a page ({pages[:300]})"
        found = msgspec.structs.replace(found, seen=seen)
    elif config.network.terms.closed and config.bootstrap and configured_proxy() is not None:
        advice = (
            "A node uses a proxy only to reach a project's page, and this one's invitation named "
            "none. If the network is a project, ask its owner for the page's link, and run: "
            f"p2pfleet join LINK{folder_option(home_of(context.folder))}"
        )
        found = msgspec.structs.replace(found, advice=f"{found.advice} {advice}")
    targets = [
        (match[1], int(match[2])) if (match := _ADDRESS.match(one)) else (one.split("/")[2], 0)
        for one in config.bootstrap[:MOST_DIALLED]
        if not at_home(one)
    ]
    proxied = await check_proxy(targets, partial(_is_node, config.network.swarm_key is not None))
    if proxied is None:
        return [found]
    if context.status is not None and context.status["peers"]:  # on its own LAN, for example
        proxied = msgspec.structs.replace(proxied, level="warning")
    return [found, proxied]


async def bootstrap(context: CheckContext) -> Finding:
    """Whether the addresses that a newcomer starts from answer. Dials them, for three seconds."""
    config = context.config
    if config is None:
        return Finding("bootstrap", "unknown", "no network is configured yet")
    if not config.bootstrap:
        if "bootstrap" in config.roles:
            return Finding("bootstrap", "ok", "none; this is a bootstrap node")
        return Finding(
            "bootstrap", "warning", "the network file has no bootstrap address",
            "Ask the network's operator for one and add it to network.toml. Without one, only "
            "nodes on the same LAN are found.",
        )  # fmt: skip
    asked = await _without_dnsaddr(config.bootstrap[:MOST_DIALLED])
    said = await dial(asked, encrypted=config.network.swarm_key is not None)
    silent = [f"{address}: {what}" for address, what in zip(asked, said, strict=True) if what]
    seen = f"{len(asked) - len(silent)} of {len(asked)} addresses answer"
    if len(silent) < len(asked):
        return Finding("bootstrap", "ok", seen)
    seen = f"{seen} ({'; '.join(silent)[:300]})"
    # Who was in the network before finds the others by its address book.
    known = context.status is not None or (context.folder / "node.sqlite").exists()
    return Finding(
        "bootstrap", "warning" if known else "problem", seen,
        "Check that this machine is online and that its firewall allows outbound connections; "
        + (
            "a running node looks for new addresses on the project's page. If the page has moved "
            "too, ask the project's owner for the new link, and run: p2pfleet join LINK"
            + folder_option(home_of(context.folder))
            if (context.folder / PROJECT_FILE).exists()
            else "then ask the network's operator for a current network.toml."
        ),
    )  # fmt: skip


async def _without_dnsaddr(addresses: Sequence[str]) -> list[str]:
    """Replace each ``/dnsaddr`` by the addresses in its records, if it has any."""
    found: list[str] = []
    for address in addresses:
        nodes = []
        if address.startswith("/dnsaddr/"):
            from p2pfleet.adapters.network.names import resolve_dnsaddr

            with trio.move_on_after(DIAL_S):
                nodes = await resolve_dnsaddr(address)
        found += [f"{way}/p2p/{peer_text(peer)}" for peer, way in nodes] or [address]
    return found[:MOST_DIALLED]


async def dial(addresses: Sequence[str], encrypted: bool) -> list[str]:
    """Why each of these addresses does not answer as a node would; empty if it does.

    Of a network whose connections are ``encrypted`` a stranger learns only that something listens.
    """
    found = ["no answer"] * len(addresses)

    async def one(number: int) -> None:
        match = _ADDRESS.match(addresses[number])
        if match is None:
            found[number] = "its DNS records name no node with a TCP address"
            return
        try:
            stream = await trio.open_tcp_stream(match[1], int(match[2]))
            async with stream:
                other = "the service at this address is not a p2pfleet node"
                found[number] = "" if await _is_node(encrypted, stream) else other
        except trio.BrokenResourceError:
            found[number] = "the connection was closed"
        except OSError as error:
            found[number] = error.strerror or "unknown host name, or nothing is listening"

    with trio.move_on_after(DIAL_S):
        async with trio.open_nursery() as nursery:
            for number in range(len(addresses)):
                nursery.start_soon(one, number)
    return found


async def dial_pages(context: CheckContext, encrypted: bool) -> dict[str, str]:
    """Why no node answers through each of the project's pages; empty if one does."""
    from p2pfleet.adapters.network.websocket import open_websocket
    from p2pfleet.node.project.description.page_routes import stored_page_routes
    from p2pfleet.system.internet.tls import client_context

    if used := _pages_in_use(context):
        return dict.fromkeys(used, "")
    routes = await trio.to_thread.run_sync(stored_page_routes, context.folder)
    found = {route.url: "no answer" for route in routes}

    async def one(route: PageRoute) -> None:
        try:
            stream, _ = await open_websocket(route, client_context, DIAL_S)
            async with stream:
                found[route.url] = "" if await _is_node(encrypted, stream) else "it refuses us"
        except trio.BrokenResourceError:
            found[route.url] = "the connection was closed"
        except OSError as error:
            found[route.url] = error.strerror or str(error)

    with trio.move_on_after(PAGE_S):
        async with trio.open_nursery() as nursery:
            for route in routes:
                nursery.start_soon(one, route)
    return found


def _pages_in_use(context: CheckContext) -> list[str]:
    """The pages through which the running node of this project is connected."""
    if (status := context.status) is None:
        return []
    own = (one for one in status["projects"] if one["network"] == status["network"]["id"])
    return [url for one in own for url in one.get("through_pages", [])]


async def _is_node(encrypted: bool, stream: trio.abc.Stream) -> bool:
    if encrypted:
        return True
    await stream.send_all(_GREETING)
    heard = b""
    while len(heard) < len(_GREETING) and (part := await stream.receive_some(64)):
        heard += part
    return heard.startswith(_GREETING)


def peers(context: CheckContext) -> Finding:
    """Who is connected."""
    if context.status is None:
        if live_holder(context.folder) or starting_node(home_of(context.folder)):
            return Finding("peers", "unknown", "the node does not answer; it may be starting")
        begin = start_advice(folder_option(home_of(context.folder)))
        return Finding("peers", "unknown", "no node is running", begin)
    if not context.status["peers"] and context.status["clock"]["warning"]:
        return Finding("peers", "warning", "none until the clocks agree", "See the 'clock' check.")
    outside = context.status["network"]["outside"]
    notices = context.status["project_notices"]
    refused = any(one["kind"] == "places" for one in notices)
    if outside == UNREACHED:
        check = "places" if refused else "bootstrap"
        return Finding("peers", "problem", outside, f"See the '{check}' check.")
    if outside:
        seen, _, advice = str(outside).partition(". Ask ")
        if outside.startswith(REMOVED):  # no invitation admits a removed key
            return Finding(
                "peers", "problem", seen, suggest("The owner runs: {}", "network members add")
            )
        return Finding(
            "peers", "problem", seen, f"Ask {advice}" if advice else join_remedy(context.folder)
        )
    count = context.status["peers"]
    if count:
        pages = "".join(f"; through the port of the page {url}" for url in _pages_in_use(context))
        return Finding("peers", "ok", f"{count} connected{pages}")
    if refused:
        return Finding("peers", "warning", "none connected", "See the 'places' check.")
    return Finding(
        "peers",
        "warning",
        f"none connected after {context.status['uptime_s']:.0f} s",
        suggest(
            "Wait a minute. If none connects, see the 'bootstrap' check and '{}'.", "peers --banned"
        ),
    )


def project_notices(context: CheckContext) -> list[Finding]:
    """What the running node says about the pages and releases of all its projects."""
    notices = [] if context.status is None else context.status["project_notices"]
    hosts = [] if context.status is None else context.status["hosts"]
    checked = {one["text"] for host in hosts for one in host["problems"]}  # by ``doctor.hosts``
    names = {"release": "versions", "required": "versions", "peers": "versions"}
    names |= {"places": "places", "host": "host"}
    return [
        Finding(names.get(one["kind"], "page"), "warning", one["text"], one["remedy"])
        for one in notices
        if one["text"] not in checked
    ]


def reachability(context: CheckContext) -> Finding:
    """Whether others can dial this node, as they found when they tried."""
    name = "reachability"
    if context.status is None:
        return Finding(name, "unknown", "can be tested only while a node is running")
    addresses = context.status["addresses"]
    reachable = context.status["reachable"]
    relayed = any("/p2p-circuit" in address for address in addresses)
    if reachable:
        return Finding(name, "ok", "peers can dial this node")
    if all(map(on_loopback, addresses)):
        return Finding(name, "ok", "listening on loopback only, as on a local testnet")
    if _pages_in_use(context):
        how = "peers connect through a relay" if relayed else "it has no relay at the moment"
        return Finding(name, "ok", f"connected through the port of a page; {how}")
    if reachable is None:
        return Finding(name, "unknown", "no peer has tested it yet")
    if relayed:
        return Finding(name, "ok", "behind NAT; peers connect through a relay")
    return Finding(
        name, "warning",
        "peers cannot dial this node and it has no relay, so it has outbound connections only",
        "Enable UPnP on your router and set upnp = true (node.toml), or set a fixed port in listen "
        'and forward it, or keep relay = "auto". The machine\'s firewall must let the node in too.',
    )  # fmt: skip
