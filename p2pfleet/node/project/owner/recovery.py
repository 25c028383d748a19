"""Decide a node's settings, members and addresses when its project is recovered."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from msgspec.structs import replace

from p2pfleet.config.network_file import MAX_BOOTSTRAP, NETWORK_FILE, load_network, save_network
from p2pfleet.core.model.ids import PeerId, peer_text
from p2pfleet.core.model.network import NetworkFile
from p2pfleet.core.rules.hosts import Host
from p2pfleet.core.wire.messages import MemberEntry
from p2pfleet.node.project.description import Project
from p2pfleet.node.project.owner.entry_points import own_addresses
from p2pfleet.node.project.owner.hosting import first_settings, hosted_settings, new_settings
from p2pfleet.node.project.owner.key_changes import own_members, with_peer
from p2pfleet.runtime.crypto.signing import Signer


class NodeOptions(NamedTuple):
    """What the owner has given for its node: a public name, the ports, and no UPnP."""

    host: str | None
    port: int | None
    page_port: int | None
    no_upnp: bool


def recovered_settings(
    folder: Path, asked: NodeOptions, page: str, fresh: bool, away: bool
) -> dict[str, Any]:
    """Return a node's settings after a recovery. With ``away``, a host serves the ``page``.

    A folder that is not ``fresh`` keeps its ports unless others are asked for.
    """
    if away:
        return hosted_settings(asked.port) if fresh or asked.port else {}
    if fresh or asked.port or asked.page_port or asked.no_upnp:
        return first_settings(asked.port, asked.page_port, asked.no_upnp, asked.host, page)
    return new_settings(folder, asked.host, first=True, page=page)


def recovered_members(
    network: NetworkFile, folder: Path, old: Signer | None, hosts: Sequence[Host]
) -> list[MemberEntry]:
    """Return a closed network's members after a recovery: the owner's own, and the kept hosts."""
    if not network.parameters.closed:
        return []
    was_owners = old is not None and old.peer == network.owner
    members = own_members(network, folder) if was_owners else []
    known = {one.peer for one in members}
    return members + [MemberEntry(one.peer, "", True) for one in hosts if one.peer not in known]


def addresses_here(
    folder: Path, network: NetworkFile, settings: Mapping[str, Any], peer: PeerId, away: bool
) -> list[str]:
    """Return this machine's addresses under its new key; if it is ``away``, only announced ones."""
    here = [f"{one}/p2p/" for one in settings.get("announce", ())]
    if not (here or away):
        here = list(own_addresses(folder, network, peer_text(peer)))
    return [with_peer(one, peer) for one in here]


def dial_earlier(folder: Path, seen: Sequence[Project], peer: PeerId, here: Sequence[str]) -> None:
    """Let the node also dial the addresses that it no longer lists, to tell whoever is there."""
    earlier = [one for project in seen for one in project.network.bootstrap]
    earlier = [one for one in earlier if with_peer(one, peer) not in here]
    network = load_network(folder / NETWORK_FILE)
    bootstrap = tuple(dict.fromkeys((*network.bootstrap, *earlier)))[:MAX_BOOTSTRAP]
    save_network(folder / NETWORK_FILE, replace(network, bootstrap=bootstrap))
