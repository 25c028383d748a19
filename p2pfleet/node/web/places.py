"""Choose how many peers a node takes, and tell of the machines that get no place."""

from __future__ import annotations

import logging
import math
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import trio

from p2pfleet.adapters.network.config import ROOM, NetworkConfig
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.events import PlacesCounted
from p2pfleet.core.model.ids import PeerId, peer_text
from p2pfleet.core.rules.hosts import (
    BASE_FILES,
    HOST_FILES,
    HOST_PEERS,
    PLACE_FILES,
    Host,
    hosts_in,
    places_for,
)
from p2pfleet.core.state.node.handlers import places
from p2pfleet.core.state.node.node import Node
from p2pfleet.core.wire.names import ADDRESS_FULL_PROTOCOL, FULL_PROTOCOL
from p2pfleet.node.project import read_project
from p2pfleet.runtime.driver import Driver
from p2pfleet.runtime.replies.node import HostPlacesView, ProjectNotice
from p2pfleet.system import allow_open_files, usable_cores, usable_memory

if TYPE_CHECKING:
    from p2pfleet.adapters.network import OpenNetwork

log = logging.getLogger(__name__)

LOOK_S: Final = 2.0
LOG_EVERY_S: Final = 600.0
_MORE_PLACES: Final = (
    "Add a host with 'p2pfleet project update --server NAME' on the owner's machine, move to a "
    "larger server, or raise 'places' in the host's node.toml."
)
_OTHER_ADDRESS: Final = "The further machines at such an address need another internet connection."


def host_places(config: NodeConfig) -> int:
    """Return a host's places, and raise this process's limit on open files for them."""
    files = allow_open_files(HOST_FILES)
    return config.places or places_for(usable_memory().total // 2**20, usable_cores(), files)


def with_places(network: NetworkConfig, config: NodeConfig, me: PeerId) -> NetworkConfig:
    """Raise the limits of a host, of a project's owner or publisher, and of any closed network's
    member, which may publish at any time. Reads the stored description before the core does."""
    project = None
    with suppress(P2pfleetError):  # the node reports a damaged file when it loads it
        project = read_project(config.data_dir)
    if project and not config.slots and any(host.peer == me for host in project.hosts):
        return network.for_host(host_places(config))
    closed = config.network.terms.closed
    publishers = (project.description.owner, *project.description.publishers) if project else ()
    if not (closed or me in publishers or config.places):
        return network
    count = config.places or (HOST_PEERS if closed else 2 * ROOM)
    allow_open_files(BASE_FILES + PLACE_FILES * count)
    return network.for_rooms(count)


def _hosts(node: Node) -> tuple[Host, ...]:
    known = node.consent.description
    return () if known is None else hosts_in(known.description.addresses)


def places_view(node: Node) -> list[HostPlacesView]:
    """Describe the hosts that report to this node. A volunteer gets no current reports."""
    reports = node.places.reports | ({node.me: places.report(node)} if node.is_host else {})
    return [
        HostPlacesView(
            peer=peer_text(peer), page=page, places=one.places, taken=one.taken,
            waiting=one.waiting, waiting_at_addresses=one.waiting_at_addresses,
        )
        for peer, page in _hosts(node)
        if node.me in node.consent.name_readers and (one := reports.get(peer))
    ]  # fmt: skip


@dataclass(frozen=True)
class PlacesWatch:
    """Passes the network's refusals on to the core, to ``status`` and to the log."""

    driver: Driver
    network: OpenNetwork

    def notices(self) -> list[ProjectNotice]:
        """Say why this node has no host, or how many machines the hosts refuse."""
        node, found = self.driver.node, list[tuple[str, str]]()
        if node.consent.description is None:
            return []
        about = node.consent.description.description
        for one in places_view(node):
            host = f"The host at {one['page']}"
            if count := one["waiting"]:
                text = f"{host} is full, with {one['places']:,} places"
                found.append((f"{text}; machines without a place: {count:,}.", _MORE_PLACES))
            if count := one["waiting_at_addresses"]:
                text = f"{host} limits the machines from one IP address"
                found.append((f"{text}; machines beyond that: {count:,}.", _OTHER_ADDRESS))
        refusals = {} if node.connected_hosts() else self.network.refusals()
        for peer, page in _hosts(node):
            if refusals.get(peer) == FULL_PROTOCOL:
                why = "it is full"
                remedy = f"ask {about.contact or 'the owner'} for a further host or a larger one"
            elif peer in refusals:
                why = "it has too many connections from this IP address"
                remedy = "stop another node at this address, or use another internet connection"
            else:
                continue
            text = f"The host at {page} refuses this node, because {why}."
            found.append((text, f"This node keeps trying. If it lasts, {remedy}."))
        return [
            ProjectNotice(kind="places", project=about.name, text=text, remedy=remedy)
            for text, remedy in found
        ]

    async def run(self) -> None:
        """Run until cancelled."""
        node, logged_at = self.driver.node, -math.inf
        while True:
            if node.is_host and (counted := self._count()) != node.places.own:
                await self.driver.carry_out(counted)
            if trio.current_time() - logged_at >= LOG_EVERY_S:
                for one in self.notices():
                    logged_at = trio.current_time()
                    log.warning("%s %s", one["text"], one["remedy"])
            await trio.sleep(LOOK_S)
            if not node.consent.hosts:
                await self.driver.next_batch().wait()

    def _count(self) -> PlacesCounted:
        """Count the refused machines that no other host has taken."""
        placed, refusals = places.placed(self.driver.node), self.network.refusals()
        why = [reason for peer, reason in refusals.items() if places.mark(peer) not in placed]
        counts = why.count(FULL_PROTOCOL), why.count(ADDRESS_FULL_PROTOCOL)
        return PlacesCounted(self.network.places, *counts)
