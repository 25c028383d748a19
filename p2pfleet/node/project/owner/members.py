"""Read and change the owner-signed member list of a closed network."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import msgspec

from p2pfleet.config.network_file import load_network, save_network
from p2pfleet.core.errors import Malformed, suggest, usage_error
from p2pfleet.core.model.ids import parse_peer, peer_text
from p2pfleet.core.model.network import NetworkFile
from p2pfleet.node.data_dir import is_on, join_network, remembered_network
from p2pfleet.node.project.owner.records import Issued, folder_key, issued_file
from p2pfleet.node.project.transitions import tell_node, with_or_without_node
from p2pfleet.ports.replies.peers import MEMBERS, Member

if TYPE_CHECKING:
    from p2pfleet.core.wire.messages import MemberEntry


@dataclass(frozen=True)
class Change:
    """The ``network`` after a change, the ``changed`` rows, and whether a node was ``told``."""

    network: NetworkFile
    changed: list[dict[str, Any]]
    told: bool


def add_members(file: Path, folder: Path, peers: Sequence[str], name: str = "") -> Change:
    """List ``peers`` in the network in ``file``, signing with the key in ``folder``.

    Raises:
        P2pfleetError: The key is not the owner's, or a peer id or the name is invalid.
    """
    return _change(file, folder, lambda _: [_entry(one, name) for one in peers])


def remove_members(file: Path, folder: Path, who: Sequence[str]) -> Change:
    """Remove members or withdraw invitations, each given by its name or id.

    Raises:
        P2pfleetError: The key in ``folder`` is not the owner's, or a name is unknown or ambiguous.
    """

    def removals(network: NetworkFile) -> list[MemberEntry]:
        rows, invitations = known_members(network, folder), issued_invitations(network, folder)
        return [_removal(text, rows, invitations) for text in who]

    return _change(file, folder, removals)


def name_workers(
    network: NetworkFile, folder: Path, who: Sequence[str], undo: bool = False
) -> None:
    """Let one vote of these members, or of the users of these invitations, decide a row.

    Raises:
        P2pfleetError: The key in ``folder`` is not the owner's, or a name is unknown or ambiguous.
    """
    from p2pfleet.publishing.node.own_machines import workers_file
    from p2pfleet.runtime.crypto.membership import check_owner

    check_owner(network, folder_key(folder, existing=True))
    rows, invitations = known_members(network, folder), issued_invitations(network, folder)
    keys, file = {_named(text, rows, invitations).peer for text in who}, workers_file(folder)
    known = file.load()
    if undo:  # the other users of its invitation stay workers
        used = [(parse_peer(r["peer"]), r.get("invitation_key")) for r in rows if r.get("worker")]
        ended = {parse_peer(key) for peer, key in used if key and peer in keys} & known
        known = known.union(peer for peer, key in used if key and parse_peer(key) in ended) - ended
    file.save(known - keys if undo else known | keys)
    _update_folder(folder, network)


def removed_peers(network: NetworkFile, folder: Path, who: Sequence[str]) -> set[str]:
    """Return the peers that :func:`remove_members` would remove. It raises the same errors."""
    rows, invitations = known_members(network, folder), issued_invitations(network, folder)
    keys = {peer_text(_removal(text, rows, invitations).peer) for text in who}
    return keys | {row["peer"] for row in rows if row.get("invitation_key") in keys}


def known_members(network: NetworkFile, folder: Path) -> list[Member]:
    """Return the owner, the listed keys, and the invited peers that the folder's node knows."""
    from p2pfleet.node.project.owner.names import machine_names_file
    from p2pfleet.publishing.node.own_machines import workers_file
    from p2pfleet.runtime.crypto.membership import listed

    owner = network.owner
    rows = [] if owner is None else [_row(peer_text(owner), "", True, "owner")]
    rows += map(_listed, listed(network).values())
    if not is_on(folder, network):
        return rows
    merged = {row["peer"]: row for row in rows}
    for row in _heard_rows(network, folder):
        # The file may be newer or older than what the node has heard; a removal in either shows.
        mine = merged.get(row["peer"], row)
        admitted = row["admitted"] and mine["admitted"]
        merged[row["peer"]] = {**mine, "name": mine["name"] or row["name"], "admitted": admitted}
        if "invitation_key" in row:
            merged[row["peer"]]["invitation_key"] = row["invitation_key"]
    for peer, name in machine_names_file(folder).load().items():
        if peer in merged:
            merged[peer]["machine"] = name
    workers = set(map(peer_text, workers_file(folder).load()))
    for row in merged.values():
        if row["admitted"] and not workers.isdisjoint((row["peer"], row.get("invitation_key"))):
            row["worker"] = True
    return list(merged.values())


def _heard_rows(network: NetworkFile, folder: Path) -> list[Member]:
    return with_or_without_node(folder, MEMBERS.call_sync, lambda: _stored_rows(network, folder))


def _stored_rows(network: NetworkFile, folder: Path) -> list[Member]:
    """Return the members that a stopped node knew, with the list in ``network`` applied."""
    from p2pfleet.adapters.store import SqliteStore, lock_data_dir
    from p2pfleet.core.rules.closed import belongs, invited
    from p2pfleet.core.wire.verified import VerifiedAcceptance, VerifiedMembers
    from p2pfleet.runtime.crypto.membership import opened_pages
    from p2pfleet.runtime.crypto.signing import open_sealed

    if not (folder / "node.sqlite").exists():
        return []
    with lock_data_dir(folder), closing(SqliteStore.open(folder / "node.sqlite")) as store:
        stored = [open_sealed(one) for one in (*store.members(), *store.acceptances())]
    pages = [
        one.members for one in (*stored, *opened_pages(network)) if isinstance(one, VerifiedMembers)
    ]
    owner = network.owner  # the store may still hold pages by an earlier key
    pages = sorted((page for page in pages if page.owner == owner), key=lambda page: page.sequence)
    newest = {page.page: page for page in pages}
    entries = {entry.peer: entry for page in newest.values() for entry in page.entries}
    named = invited([one for one in stored if isinstance(one, VerifiedAcceptance)], entries, owner)
    rows = list(map(_listed, entries.values())) + [
        _row(peer_text(peer), by.invitation.name, belongs(peer, entries, named, owner), "invited")
        for peer, by in named.items()
        if peer not in entries
    ]
    for row in rows:
        if accepted := named.get(parse_peer(row["peer"])):
            row["invitation_key"] = peer_text(accepted.admission.key)
    return rows


def _row(
    peer: str, name: str, admitted: bool, how: Literal["owner", "listed", "invited"]
) -> Member:
    return {"peer": peer, "name": name, "admitted": admitted, "how": how}


def _listed(entry: MemberEntry) -> Member:
    return _row(peer_text(entry.peer), entry.name, entry.admitted, "listed")


def issued_invitations(network: NetworkFile, folder: Path) -> list[Issued]:
    """Return the invitations made in ``folder`` that were not withdrawn."""
    from p2pfleet.runtime.crypto.membership import listed

    withdrawn = {peer_text(key) for key, entry in listed(network).items() if not entry.admitted}
    issued = issued_file(folder).load()
    return [one for one in issued if one.network == network.id.hex() and one.key not in withdrawn]


def with_uses(invitations: Sequence[Issued], rows: Sequence[Member]) -> list[dict[str, Any]]:
    """Describe each invitation, with the number of ``rows`` that have ``used`` it.

    Removed members count too. It is a lower bound, because other members also admit machines.
    """
    used = Counter(row.get("invitation_key") for row in rows)
    return [{**msgspec.to_builtins(one), "used": used[one.key]} for one in invitations]


def _removal(text: str, rows: list[Member], invitations: list[Issued]) -> MemberEntry:
    """Return the entry that removes whom ``text`` names.

    Withdrawing an invitation also removes a peer that another member admitted without the owner's
    node hearing of it.
    """
    entry = _named(text, rows, invitations)
    if any(one["peer"] == peer_text(entry.peer) and one["how"] == "owner" for one in rows):
        raise usage_error(
            "The owner cannot be removed from the network.",
            "The owner's key signs the member list, so its holder can always rejoin.",
        )
    return msgspec.structs.replace(entry, admitted=False)


def _named(text: str, rows: list[Member], invitations: list[Issued]) -> MemberEntry:
    """Return whom ``text`` names. A name that no known member has may be that of an invitation."""
    names = {one.key: one.name for one in invitations} | {one["peer"]: one["name"] for one in rows}
    found = [one["peer"] for one in rows if text and one["name"] == text and one["admitted"]]
    found = found or [one.key for one in invitations if text and one.name == text]
    if len(found) > 1:
        raise usage_error(
            f"{len(found)} members or invitations are named {text!r:.60}.",
            f"Use the id instead: {', '.join(found[:8])}",
        )
    there = [one["peer"] for one in rows if text and one.get("machine") == text and one["admitted"]]
    if there and not found:
        raise usage_error(
            f"{text!r:.60} is a machine, and workers can move between machines.",
            f"Use the ids of those that last ran there: {' '.join(there[:8])}",
        )
    peer = found[0] if found else text
    try:
        parse_peer(peer)
    except Malformed as error:
        raise usage_error(
            f"No member or invitation is named {text!r:.60}, and it is not a peer id.",
            suggest("For the names, run: {}", "network members list"),
        ) from error
    return _entry(peer, names.get(peer, ""))


def _entry(text: str, name: str) -> MemberEntry:
    from p2pfleet.core.wire.codec import decode, encode
    from p2pfleet.core.wire.messages import MemberEntry

    try:
        entry: MemberEntry = decode(
            encode(MemberEntry(parse_peer(text), name, True)), MemberEntry, 1024
        )
        return entry
    except Malformed as error:
        raise usage_error(
            f"{text!r:.80} cannot be listed: {error}.",
            "Give a peer id ('p2pfleet status' on that machine prints it), "
            "and a name of at most 40 characters.",
        ) from error


def _change(
    file: Path, folder: Path, change: Callable[[NetworkFile], Sequence[MemberEntry]]
) -> Change:
    from p2pfleet.node.project.description import read_project
    from p2pfleet.runtime.crypto.membership import (
        check_owner,
        member_rows,
        merged_pages,
        with_entries,
    )

    signer = folder_key(folder, existing=True)
    found = load_network(file)
    known = remembered_network(folder)
    if known is not None and known.id == found.id:  # the file may be an older copy
        found = merged_pages(known, found)
    check_owner(found, signer)
    changes = change(found)
    if (project := read_project(folder)) and project.network.id == found.id:
        found = msgspec.structs.replace(found, members_key=signer.members_key())
    after = with_entries(found, signer, changes, time.time_ns() // 10**6)
    save_network(file, after)
    return Change(after, member_rows(changes), _update_folder(folder, after))


def _update_folder(folder: Path, network: NetworkFile) -> bool:
    """Save the list in the owner's data folder too; return whether a running node loaded it."""
    if not is_on(folder, network):
        return False
    join_network(folder, network)
    return tell_node(folder, "reload_network")
