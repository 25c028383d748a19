"""The ``network members`` commands: list, add and remove the members of a closed network."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import msgspec

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.cli.network.owner import (
    FILE,
    FOLDER,
    Issued,
    folder_of,
    issued_file,
    network_file,
    owners_folder,
    signer_of,
)
from p2pfleet.cli.options import common
from p2pfleet.cli.output import Output, duration, exit_codes
from p2pfleet.config.network_file import load_network, save_network
from p2pfleet.core.errors import ExitCode, Malformed, usage_error
from p2pfleet.core.model.ids import parse_peer, peer_text
from p2pfleet.core.model.network import NetworkFile
from p2pfleet.node.data_dir import is_on, join_network, remembered_network

if TYPE_CHECKING:
    from p2pfleet.core.wire.messages import MemberEntry

Row = dict[str, Any]
_RELOADED = "the running node is sending the updated list to the other members"
_TELL = "start a node with this file to send the updated list to the other members"


@click.group()
def members() -> None:
    """Manage the owner-signed member list of a closed network."""


@members.command(epilog=exit_codes(ExitCode.DAMAGED))
@click.argument("file", metavar="[FILE]")
@click.argument("peer", nargs=-1, metavar="PEER...")
@click.option("--name", default="", help="A display name; only with a single PEER.")
@owners_folder
@common
@click.pass_obj
def add(output: Output, file: str, peer: tuple[str, ...], name: str, data_dir: Path | None) -> None:
    """Add each PEER to the members of the network in FILE (default: the data folder's)."""
    path, peers = _file_and_rest(file, peer, data_dir)
    if name and len(peers) > 1:
        raise usage_error("--name applies to a single peer.", "Add named peers one at a time.")
    _change(output, path, data_dir, lambda _: [_entry(one, name) for one in peers])


@members.command(epilog=exit_codes(ExitCode.DAMAGED))
@click.argument("file", metavar="[FILE]")
@click.argument("who", nargs=-1, metavar="WHO...")
@owners_folder
@common
@click.pass_obj
def remove(output: Output, file: str, who: tuple[str, ...], data_dir: Path | None) -> None:
    """Remove each WHO from the network in FILE (default: the data folder's).

    WHO is the name or peer id of a member, or the name or key of an invitation. Members disconnect
    a removed peer as soon as they receive the updated list. Removing an invitation also removes
    every peer that joined with it.
    """
    path, texts = _file_and_rest(file, who, data_dir)

    def removals(network: NetworkFile) -> list[MemberEntry]:
        folder = folder_of(data_dir)
        rows, invitations = _rows(network, folder), _invitations(network, folder)
        return [_removal(text, rows, invitations) for text in texts]

    _change(output, path, data_dir, removals)


@members.command("list", epilog=exit_codes(ExitCode.DAMAGED))
@click.argument("file", type=FILE, required=False)
@click.option(
    "--data-dir", type=FOLDER, metavar="DIR",
    help="The data folder of a member, whose node knows who joined by invitation (default: "
    "P2PFLEET_DATA_DIR, or the platform's data folder).",
)  # fmt: skip
@common
@click.pass_obj
def list_(output: Output, file: Path | None, data_dir: Path | None) -> None:
    """List the members of the network in FILE (default: the data folder's).

    The owner also sees the invitations that have not expired.
    """
    folder = folder_of(data_dir)
    network = remembered_network(folder) if file is None else load_network(file)
    if network is None:
        _show(output, ControlClient(folder).call("members"), [])
    else:
        _show(output, _rows(network, folder), _invitations(network, folder))


def _file_and_rest(
    first: str, rest: tuple[str, ...], data_dir: Path | None
) -> tuple[Path, tuple[str, ...]]:
    """Split the arguments ``[FILE] WHO...``."""
    if first.endswith(".toml") and not rest:
        raise click.UsageError(f"name a member after {first}.")
    if rest and (first.endswith(".toml") or "/" in first or Path(first).is_file()):
        return Path(first), rest
    return network_file(None, data_dir), (first, *rest)


def _rows(network: NetworkFile, folder: Path) -> list[Row]:
    """Return the owner, the listed keys, and the invited peers that the folder's node knows."""
    from p2pfleet.runtime.crypto.membership import listed, member_rows

    owner = network.parameters.owner
    rows = [] if owner is None else [_row(peer_text(owner), "", True, "owner")]
    rows += [{**row, "how": "listed"} for row in member_rows(listed(network).values())]
    if not is_on(folder, network):
        return rows
    client = ControlClient(folder)
    heard: list[Row] = client.call("members") if client.alive() else _stored_rows(network, folder)
    merged = {row["peer"]: row for row in rows}
    for row in heard:
        # The file may be newer or older than what the node has heard; a removal in either shows.
        mine = merged.get(row["peer"], row)
        admitted = row["admitted"] and mine["admitted"]
        merged[row["peer"]] = {**mine, "name": mine["name"] or row["name"], "admitted": admitted}
    return list(merged.values())


def _stored_rows(network: NetworkFile, folder: Path) -> list[Row]:
    """Return the members that a stopped node knew, with the list in ``network`` applied."""
    from p2pfleet.adapters.store import SqliteStore, lock_data_dir
    from p2pfleet.core.rules.closed import belongs, invited
    from p2pfleet.core.wire.verified import VerifiedAcceptance, VerifiedMembers
    from p2pfleet.runtime.crypto.membership import member_rows, opened_pages
    from p2pfleet.runtime.crypto.signing import open_sealed

    if not (folder / "node.sqlite").exists():
        return []
    with lock_data_dir(folder), closing(SqliteStore.open(folder / "node.sqlite")) as store:
        stored = [open_sealed(one) for one in (*store.members(), *store.acceptances())]
    pages = [
        one.members for one in (*stored, *opened_pages(network)) if isinstance(one, VerifiedMembers)
    ]
    newest = {page.page: page for page in sorted(pages, key=lambda page: page.sequence)}
    entries = {entry.peer: entry for page in newest.values() for entry in page.entries}
    owner = network.parameters.owner
    named = invited([one for one in stored if isinstance(one, VerifiedAcceptance)], entries, owner)
    return [{**row, "how": "listed"} for row in member_rows(entries.values())] + [
        _row(peer_text(peer), by.invitation.name, belongs(peer, entries, named, owner), "invited")
        for peer, by in named.items()
        if peer not in entries
    ]


def _row(peer: str, name: str, admitted: bool, how: str) -> Row:
    return {"peer": peer, "name": name, "admitted": admitted, "how": how}


def _invitations(network: NetworkFile, folder: Path) -> list[Issued]:
    """Return the invitations made in ``folder`` that were not withdrawn."""
    from p2pfleet.runtime.crypto.membership import listed

    withdrawn = {peer_text(key) for key, entry in listed(network).items() if not entry.admitted}
    issued = issued_file(folder).load()
    return [one for one in issued if one.network == network.id.hex() and one.key not in withdrawn]


def _removal(text: str, rows: list[Row], invitations: list[Issued]) -> MemberEntry:
    """Return the entry that removes whom ``text`` names.

    A name that no known member has may be that of an invitation. Withdrawing it also removes a peer
    that another member admitted without the owner's node hearing of it.
    """
    names = {one.key: one.name for one in invitations} | {one["peer"]: one["name"] for one in rows}
    found = [one["peer"] for one in rows if text and one["name"] == text and one["admitted"]]
    found = found or [one.key for one in invitations if text and one.name == text]
    if len(found) > 1:
        raise usage_error(
            f"{len(found)} members or invitations are named {text!r:.60}.",
            f"Use the id instead: {', '.join(found[:8])}",
        )
    peer = found[0] if found else text
    try:
        parse_peer(peer)
    except Malformed as error:
        raise usage_error(
            f"No member or invitation is named {text!r:.60}, and it is not a peer id.",
            "For the names, run: p2pfleet network members list",
        ) from error
    if any(one["peer"] == peer and one["how"] == "owner" for one in rows):
        raise usage_error(
            "The owner cannot be removed from the network.",
            "The owner's key signs the member list, so its holder can always rejoin.",
        )
    return msgspec.structs.replace(_entry(peer, names.get(peer, "")), admitted=False)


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
            "Give a peer id (p2pfleet status prints it), and a name of at most 40 characters.",
        ) from error


def _change(
    output: Output,
    file: Path,
    data_dir: Path | None,
    change: Callable[[NetworkFile], Sequence[MemberEntry]],
) -> None:
    from p2pfleet.runtime.crypto.membership import (
        check_owner,
        member_rows,
        merged_pages,
        with_entries,
    )

    folder = folder_of(data_dir)
    signer = signer_of(folder, existing=True)
    found = load_network(file)
    check_owner(found, signer)
    known = remembered_network(folder)
    if known is not None and known.id == found.id:  # FILE may be an older copy
        found = merged_pages(known, found)
    changes = change(found)
    after = with_entries(found, signer, changes, time.time_ns() // 10**6)
    save_network(file, after)
    told = _update_folder(folder, after)
    output.note(_RELOADED if told else _TELL)
    rows = [row for row in _rows(after, folder) if row["how"] != "owner"]
    _show(output, rows, _invitations(after, folder), changed=member_rows(changes), told=told)


def _update_folder(folder: Path, network: NetworkFile) -> bool:
    """Save the list in the owner's data folder too; return whether a running node loaded it."""
    if not is_on(folder, network):
        return False
    join_network(folder, network)
    client = ControlClient(folder)
    if not client.alive():
        return False
    client.call("reload_network")
    return True


def _show(output: Output, rows: list[Row], invitations: list[Issued], **more: Any) -> None:
    now_ms = time.time_ns() // 10**6
    valid = [one for one in invitations if one.expires_ms > now_ms]
    lines = [
        f"{row['peer']}  {row['how'] if row['admitted'] else 'removed':<10}  {row['name']}".rstrip()
        for row in rows
    ]
    for one in valid:
        left = duration((one.expires_ms - now_ms) / 1000)
        terms = f"(for {one.uses} machine{'s' * (one.uses > 1)}, expires in {left})"
        lines.append(f"{one.key}  invitation  {f'{one.name} {terms}'.lstrip()}")
    document = {"members": rows, "invitations": msgspec.to_builtins(valid), **more}
    output.result(document, lines or ["no members except the owner"])
