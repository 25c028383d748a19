"""Take a project back with its recovery key.

A thief may have written the newest description, so the new one starts from the recovery file. From
the descriptions that can be seen, only the chain of keys, the required versions and the hosts that
the owner vouches for are taken.
"""

import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from msgspec.structs import replace

from p2pfleet.config.editing import set_keys
from p2pfleet.config.network_file import MAX_BOOTSTRAP, NETWORK_FILE, load_network, save_network
from p2pfleet.config.node_file import NODE_FILE, load_config
from p2pfleet.core.errors import ExitCode, Malformed, P2pfleetError
from p2pfleet.core.model.ids import PeerId, peer_text
from p2pfleet.core.model.network import NetworkFile
from p2pfleet.core.rules.hosts import KEPT_PREFIX, Host, hosts_in
from p2pfleet.core.rules.required import Required
from p2pfleet.core.state.peers.succession import appointed
from p2pfleet.core.wire.messages import MemberEntry
from p2pfleet.node.data_dir import is_on, set_up
from p2pfleet.node.project.description import PROJECT_FILE, Project, put_project, read_project
from p2pfleet.node.project.description.links import Link, fetch_project
from p2pfleet.node.project.folders import make_place
from p2pfleet.node.project.owner.description import addresses_after, check_unused, publishers_after
from p2pfleet.node.project.owner.entry_points import own_addresses
from p2pfleet.node.project.owner.held_key import MakeKey, key_in, next_key
from p2pfleet.node.project.owner.hosting import (
    first_settings,
    hosted_settings,
    listed,
    new_settings,
)
from p2pfleet.node.project.owner.hosts import fitted, own_hosts, record_hosts, recovered_hosts
from p2pfleet.node.project.owner.kept import adopted_file
from p2pfleet.node.project.owner.key_changes import own_members, recovered, signed_again, with_peer
from p2pfleet.node.project.owner.recovery_file import Recovery
from p2pfleet.node.project.owner.requirement import recovered_requirement
from p2pfleet.runtime.crypto.signing import Signer


class NodeOptions(NamedTuple):
    """What the owner has given for its node: a public name, the ports, and UPnP."""

    host: str | None
    port: int | None
    page_port: int | None
    upnp: bool | None


class Plan(NamedTuple):
    """What a recovery will do, given the descriptions that were ``seen``.

    Attributes:
        hosted: The description's entries for the hosts that are kept.
        unknown_hosts: Those of them that were not added in this folder.
        left_hosts: The hosts that are dropped, since a thief may have added them.
        about_required: What to tell the owner about ``required``.
        fresh: Whether the folder has no node yet.
        away: Whether a host serves the page.
    """

    seen: list[Project]
    hosted: list[str]
    unknown_hosts: list[Host]
    left_hosts: list[Host]
    required: Required
    about_required: str
    fresh: bool
    away: bool
    settings: dict[str, Any]


def check_key(recovery: Recovery, file: Path, place: Link) -> None:
    """Raise :class:`P2pfleetError` unless ``recovery`` is the key of the project at ``place``."""
    network = recovery.network.id.hex()
    if not network.startswith(place.fingerprint):
        raise P2pfleetError(
            f"{file} is the recovery key of {recovery.texts['name']!r:.90} (#{network[:32]}), and "
            "not of the project at that link.",
            "Nothing was changed.",
            ExitCode.UNTRUSTED,
        )


class Recovering:
    """A checked request to recover a project into ``folder``.

    ``before_ms`` is a time at which nobody else had the key; earlier figures and bans are kept.

    Raises:
        P2pfleetError: A publisher or an address is invalid, or the folder has another identity.
    """

    def __init__(
        self, folder: Path, recovery: Recovery, fields: dict[str, Any], publishers: Sequence[str],
        addresses: Sequence[str], before_ms: int | None,
    ) -> None:  # fmt: skip
        self._folder, self._recovery, self._before_ms = folder, recovery, before_ms
        self._fields = recovery.texts | fields
        network = recovery.network
        self._publishers = publishers_after(network, (), publishers, ()) if publishers else ()
        self._addresses = addresses_after((), addresses, ())
        self._addresses += [f"{KEPT_PREFIX}{before_ms}"] if before_ms else []
        if not is_on(folder, network):
            check_unused(folder)

    def plan(
        self, place: Link, vouched: Sequence[str], asked: NodeOptions, note: Callable[[str], None]
    ) -> Plan:
        """Read the descriptions in the folder and at ``place``, and decide what to keep."""
        folder, page = self._folder, self._fields["page"]
        seen, own = _seen(folder, place, self._recovery, note), own_hosts(folder).load()
        hosted, left = recovered_hosts(own, seen, page, vouched)
        required, about_required = recovered_requirement(folder, seen)
        kept = hosts_in(tuple(hosted))
        unknown = [one for one in kept if one.entry not in own]
        fresh = not (folder / NODE_FILE).exists()
        away = asked.host is None and any(one.page == page for one in kept)
        closed = self._recovery.network.parameters.closed
        settings = _recovered_settings(folder, asked, page, fresh, away, closed)
        if not (fresh or asked.page_port) and load_config(None, data_dir=folder).page.acme:
            settings.pop("page_port", None)  # the page keeps its certificate
        return Plan(seen, hosted, unknown, left, required, about_required, fresh, away, settings)

    def apply(self, plan: Plan, profile: str, make: MakeKey) -> tuple[Project, int]:
        """Give the project to a new key. Return it, and how many members that key has listed."""
        folder = self._folder
        if not is_on(folder, self._recovery.network):
            make_place(folder, self._recovery.network)
        network, old = load_network(folder / NETWORK_FILE), key_in(folder)
        if plan.fresh:
            set_up(folder, profile, network)
        set_keys(folder, plan.settings)
        members = _recovered_members(network, folder, old, hosts_in(tuple(plan.hosted)))
        with next_key(make, folder, network, folder) as new:
            here = _addresses_here(folder, network, plan.settings, new.peer, plan.away)
            entries = (*plan.hosted, *listed(here, network.parameters.closed), *self._addresses)
            fields = self._fields | {
                "publishers": (new.peer, *self._publishers),
                "addresses": fitted(entries, len(plan.required.entries)),
                "required": plan.required,
            }
            now_ms = time.time_ns() // 10**6
            project = recovered(self._recovery, plan.seen, new, now_ms, fields)
            after = signed_again(network, project, new, members, now_ms)
            adopted_file(folder).save(-1 if self._before_ms else None)
            put_project(folder, project, new.peer, after)
        _dial_earlier(folder, plan.seen, new.peer, here)
        record_hosts(folder, plan.hosted)
        return project, len(members)


def _seen(
    folder: Path, place: Link, recovery: Recovery, note: Callable[[str], None]
) -> list[Project]:
    """Return the project as the folder and the page have it. Recovery needs neither."""
    found, file = list[Project](), folder / PROJECT_FILE
    try:
        found += filter(None, [read_project(folder)])
    except P2pfleetError:
        file.replace(file.with_suffix(".damaged"))
    try:
        found.append(fetch_project(place)[0])
    except P2pfleetError, Malformed:
        note(f"{place.page} does not serve the project now; recovery does not need it.")
    found = [one for one in found if one.parameters == recovery.network.parameters]
    own = recovery.changes
    if any(
        appointed(one.changes) != appointed(own) and one.changes != own[: len(one.changes)]
        for one in found
    ):
        note(
            "Warning: the old key has also signed key changes that leave out this recovery key. "
            "Members that heard of those first will not follow until they leave and join again."
        )
    return found


def _recovered_settings(
    folder: Path, asked: NodeOptions, page: str, fresh: bool, away: bool, closed: bool
) -> dict[str, Any]:
    """Return a node's settings after a recovery. With ``away``, a host serves the ``page``.

    A folder that is not ``fresh`` keeps its ports unless others are asked for.
    """
    if away:
        return hosted_settings(asked.port) if fresh or asked.port else {}
    if fresh or asked.port or asked.page_port or asked.upnp is not None:
        upnp = not closed if asked.upnp is None else asked.upnp
        return first_settings(asked.port, asked.page_port, upnp, asked.host, page)
    return new_settings(folder, asked.host, first=True, page=page)


def _recovered_members(
    network: NetworkFile, folder: Path, old: Signer | None, hosts: Sequence[Host]
) -> list[MemberEntry]:
    """Return a closed network's members after a recovery: the owner's own, and the kept hosts."""
    if not network.parameters.closed:
        return []
    was_owners = old is not None and old.peer == network.owner
    members = own_members(network, folder) if was_owners else []
    known = {one.peer for one in members}
    return members + [MemberEntry(one.peer, "", True) for one in hosts if one.peer not in known]


def _addresses_here(
    folder: Path, network: NetworkFile, settings: Mapping[str, Any], peer: PeerId, away: bool
) -> list[str]:
    """Return this machine's addresses under its new key; if it is ``away``, only announced ones."""
    here = [f"{one}/p2p/" for one in settings.get("announce", ())]
    if not (here or away):
        here = list(own_addresses(folder, network, peer_text(peer)))
    return [with_peer(one, peer) for one in here]


def _dial_earlier(folder: Path, seen: Sequence[Project], peer: PeerId, here: Sequence[str]) -> None:
    """Let the node also dial the addresses that it no longer lists, to tell whoever is there."""
    earlier = [one for project in seen for one in project.network.bootstrap]
    earlier = [one for one in earlier if with_peer(one, peer) not in here]
    network = load_network(folder / NETWORK_FILE)
    bootstrap = tuple(dict.fromkeys((*network.bootstrap, *earlier)))[:MAX_BOOTSTRAP]
    save_network(folder / NETWORK_FILE, replace(network, bootstrap=bootstrap))
