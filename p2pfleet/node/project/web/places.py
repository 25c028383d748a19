"""Choose how many peers a node takes, and tell of the machines that are refused."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import trio

from p2pfleet.adapters.network.config import ROOM, NetworkConfig
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.events import PlacesCounted
from p2pfleet.core.model.ids import PeerId, peer_text, short_peer
from p2pfleet.core.rules.hosts import (
    BASE_FILES,
    HOST_FILES,
    HOST_PEERS,
    HOSTS_MAX,
    PLACE_FILES,
    Host,
    hosts_in,
    places_for,
)
from p2pfleet.core.state.node.handlers import places
from p2pfleet.core.state.node.node import Node
from p2pfleet.core.wire.names import ADDRESS_FULL_PROTOCOL, FULL_PROTOCOL
from p2pfleet.node.project.description import read_project
from p2pfleet.ports.replies.node import HostPlacesView, ProjectNotice
from p2pfleet.runtime.driver import Driver
from p2pfleet.runtime.views.idle import absent_key_holders
from p2pfleet.system import allow_open_files, usable_cores, usable_memory

if TYPE_CHECKING:
    from p2pfleet.adapters.network import OpenNetwork

log = logging.getLogger(__name__)

LOOK_S: Final = 2.0
LOG_EVERY_S: Final = 600.0
_MORE_PLACES: Final = (
    "Add a host with 'p2pfleet project update --add-host NAME' on the owner's machine, move to a "
    "larger server, or raise 'places' in the host's node.toml."
)
_OTHER_ADDRESS: Final = (
    f"One address gets {ROOM} places, or a quarter of all if that is more. Raise 'places' in that "
    "node's node.toml, or give the further machines another internet connection."
)
_INVITE: Final = "If they should join, the owner runs 'p2pfleet network invite' with enough --uses."
_ADD: Final = "If they should take part, the owner runs 'p2pfleet network members add'."
_NON_MEMBERS: Final = {
    "removed": ("the owner has removed them", _ADD),
    "withdrawn": ("their invitation was withdrawn", _INVITE),
    "spent": ("their invitation is used up", _INVITE),
    "expired": ("their invitation has expired", _INVITE),
    "early": ("their invitation is dated in the future", "Check this clock and the owner's."),
    "list-full": ("the network has its 4,096 invited machines", _ADD),
    "unknown": ("they are not in its list of members", _ADD),
}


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
    reports = node.hosts.places.reports | ({node.me: places.report(node)} if node.is_host else {})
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
    network_name: str

    def notices(self) -> list[ProjectNotice]:
        """Say who refuses this node and whom this node or the hosts refuse, and why."""
        known = self.driver.node.consent.description
        name = self.network_name if known is None else known.description.name
        return [
            ProjectNotice(kind="places", project=name, text=text, remedy=remedy)
            for text, remedy in (*self._at_hosts(), *self._given(), *self._got())
        ]

    def is_refused(self) -> bool:
        """Whether a node that this one needs has answered with a refusal."""
        return any(self._got())

    def _at_hosts(self) -> Iterator[tuple[str, str]]:
        for one in places_view(self.driver.node):
            host = f"The host at {one['page']}"
            if count := one["waiting"]:
                text = f"{host} is full, with {one['places']:,} places"
                yield f"{text}; machines without a place: {count:,}.", _MORE_PLACES
            if count := one["waiting_at_addresses"]:
                text = f"{host} limits the machines from one IP address"
                yield f"{text}; machines beyond that: {count:,}.", _OTHER_ADDRESS

    def _given(self) -> Iterator[tuple[str, str]]:
        node, causes = self.driver.node, dict(_NON_MEMBERS)
        # Whoever an ordinary volunteer has no place for connects to another.
        entry = not node.consent.hosts and (not node.slots or node.me == node.consent.signer)
        if not node.is_host and (entry or any(j.own and j.private for j in node.jobs.values())):
            more = "Raise 'places' in its node.toml, and restart it."
            causes[FULL_PROTOCOL] = f"all its {self.network.places:,} places are taken", more
            causes[ADDRESS_FULL_PROTOCOL] = "too many come from one IP address", more
        counts = Counter(self.network.refused_peers().values())
        for cause, (why, remedy) in causes.items():
            if count := counts[cause]:
                yield f"This node refuses machines, because {why}; lately: {count:,}.", remedy

    def _needed(self) -> dict[PeerId, str]:
        """Name the peers whose refusal keeps this node from work."""
        node, found = self.driver.node, dict[PeerId, str]()
        if not node.membership.present():
            found = {peer: f"The node {short_peer(peer)}" for peer in self.network.refusals()}
        if not node.connected_hosts():
            if node.consent.signer is not None and (found or not node.jobs):
                found[node.consent.signer] = "The owner's node"
            found |= {peer: f"The host at {page}" for peer, page in _hosts(node)}
        return found | dict.fromkeys(absent_key_holders(node), "The publisher of a private job")

    def _got(self) -> Iterator[tuple[str, str]]:
        node, refusals = self.driver.node, self.network.refusals()
        known, needed = node.consent.description, self._needed() if refusals else {}
        contact = (known and known.description.contact) or "the owner"
        for peer in [one for one in needed if one in refusals][-HOSTS_MAX:]:
            if refusals[peer] == FULL_PROTOCOL:
                why, remedy = "it is full", f"ask {contact} to raise 'places' there"
                if peer in node.consent.hosts:
                    remedy = f"ask {contact} for a further host or a larger one"
            elif refusals[peer] == ADDRESS_FULL_PROTOCOL:
                why = "it has too many connections from this IP address"
                remedy = "stop another node at this address, or use another internet connection"
            elif refusals[peer] in _NON_MEMBERS and not node.outside:  # else ``Notices`` tells
                why, remedy = "it does not count it as a member", f"ask {contact} to add it"
            else:
                continue
            text = f"{needed[peer]} refuses this node, because {why}."
            yield text, f"This node keeps trying. If it lasts, {remedy}."

    async def run(self) -> None:
        """Run until cancelled."""
        node, logged = self.driver.node, dict[str, float]()
        while True:
            if node.is_host and (counted := self._count()) != node.hosts.places.own:
                await self.driver.carry_out(counted)
            now = trio.current_time()
            logged = {cause: at for cause, at in logged.items() if now - at < LOG_EVERY_S}
            for one in self.notices():
                if (cause := one["text"].partition(";")[0]) not in logged:  # without its count
                    logged[cause] = now
                    log.warning("%s %s", one["text"], one["remedy"])
            await trio.sleep(LOOK_S)

    def _count(self) -> PlacesCounted:
        """Count the refused machines that no other host has taken."""
        placed, refusals = places.placed(self.driver.node), self.network.refused_peers()
        why = [reason for peer, reason in refusals.items() if places.mark(peer) not in placed]
        counts = why.count(FULL_PROTOCOL), why.count(ADDRESS_FULL_PROTOCOL)
        return PlacesCounted(self.network.places, *counts)
