"""The ``network members`` commands: list, add and remove the members of a closed network."""

import time
from pathlib import Path
from typing import Any

import click

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.cli.jobs.collection import collect_first, no_collect_option
from p2pfleet.cli.options import (
    BY_DEFAULT,
    FILE,
    in_folder,
    owners_folder,
)
from p2pfleet.cli.output import Output, exit_codes
from p2pfleet.config.network_file import NETWORK_FILE, load_network
from p2pfleet.core.errors import ExitCode, suggest, usage_error
from p2pfleet.core.model.amounts import duration
from p2pfleet.core.model.ids import peer_text
from p2pfleet.node.data_dir import is_on, remembered_network
from p2pfleet.node.project.description import read_project
from p2pfleet.node.project.owner.members import (
    Change,
    add_members,
    issued_invitations,
    known_members,
    name_workers,
    remove_members,
    removed_peers,
    with_uses,
)
from p2pfleet.node.project.owner.records import Issued
from p2pfleet.ports.replies.peers import MEMBERS, Member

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
def add(output: Output, folder: Path, file: str, peer: tuple[str, ...], name: str) -> None:
    """Add each PEER to the members of the network in FILE (default: the data folder's)."""
    path, peers = _file_and_rest(file, peer, folder)
    if name and len(peers) > 1:
        raise usage_error("--name applies to a single peer.", "Add named peers one at a time.")
    _report(output, folder, add_members(path, folder, peers, name))


@members.command(epilog=exit_codes(ExitCode.DAMAGED))
@click.argument("file", metavar="[FILE]")
@click.argument("who", nargs=-1, metavar="WHO...")
@no_collect_option
@owners_folder
def remove(output: Output, folder: Path, file: str, who: tuple[str, ...], no_collect: bool) -> None:
    """Remove each WHO from the network in FILE (default: the data folder's).

    WHO is the name or peer id of a member, or the name or key of an invitation. Members disconnect
    a removed peer as soon as they receive the updated list. Removing an invitation also removes
    every peer that joined with it.

    A removed member's votes are no longer accepted, so the results of your open jobs that wait at
    other nodes are collected first.
    """
    path, texts = _file_and_rest(file, who, folder)
    if is_on(folder, network := load_network(path)):
        removed, project = removed_peers(network, folder, texts), read_project(folder)
        listed = map(peer_text, project.description.publishers if project else ())
        then = "The results of a removed member are refused, and its own jobs are deleted."
        collect_first(output, folder, no_collect, then, others=removed.intersection(listed))
    _report(output, folder, remove_members(path, folder, texts))


@members.command(epilog=exit_codes(ExitCode.DAMAGED))
@click.argument("who", nargs=-1, required=True, metavar="WHO...")
@click.option("--undo", is_flag=True, help="Their rows need a second vote again.")
@owners_folder
def workers(output: Output, folder: Path, who: tuple[str, ...], undo: bool) -> None:
    """Name each WHO as one of your own machines, whose vote alone decides a row of your tasks.

    WHO is the name or peer id of a member, or the name or key of an invitation, which stands for
    all that have used it or will. Their rows are still audited. For new machines, use
    'p2pfleet network invite --workers'.
    """
    network = load_network(network_file(None, folder))
    name_workers(network, folder, who, undo)
    _show(output, known_members(network, folder), issued_invitations(network, folder))


@members.command("list", epilog=exit_codes(ExitCode.DAMAGED))
@click.argument("file", type=FILE, required=False)
@in_folder(f"The data folder of a member, whose node knows who joined by invitation {BY_DEFAULT}.")
def list_(output: Output, folder: Path, file: Path | None) -> None:
    """List the members of the network in FILE (default: the data folder's).

    A member that has joined with an invitation is shown as 'invited'. The owner also sees the
    machine on which each worker last ran, and the unexpired invitations with the uses that this
    node has heard of. Removing a member does not give its use back.
    """
    network = remembered_network(folder) if file is None else load_network(file)
    if network is None:
        _show(output, MEMBERS.call_sync(ControlClient(folder)), [])
    else:
        _show(output, known_members(network, folder), issued_invitations(network, folder))


def network_file(file: Path | None, folder: Path) -> Path:
    """Return ``file``, or without it the data folder's network file."""
    if file is None and not (folder / NETWORK_FILE).exists():
        raise usage_error(
            f"{folder} has not joined a network.",
            suggest("Give the network's FILE, or start a network with: {}", "network new NAME"),
        )
    return file or folder / NETWORK_FILE


def _file_and_rest(first: str, rest: tuple[str, ...], folder: Path) -> tuple[Path, tuple[str, ...]]:
    """Split the arguments ``[FILE] WHO...``."""
    if first.endswith(".toml") and not rest:
        raise click.UsageError(f"name a member after {first}.")
    if rest and (first.endswith(".toml") or "/" in first or Path(first).is_file()):
        return Path(first), rest
    return network_file(None, folder), (first, *rest)


def _report(output: Output, folder: Path, change: Change) -> None:
    output.note(_RELOADED if change.told else _TELL)
    rows = [row for row in known_members(change.network, folder) if row["how"] != "owner"]
    invitations = issued_invitations(change.network, folder)
    _show(output, rows, invitations, changed=change.changed, told=change.told)


def _label(row: Member) -> str:
    name = f"{row['name']} on {row['machine']}" if row.get("machine") else row["name"]
    return f"{name}{' (your worker)' * row.get('worker', False)}".lstrip()


def _show(output: Output, rows: list[Member], invitations: list[Issued], **more: Any) -> None:
    now_ms = time.time_ns() // 10**6
    valid = with_uses([one for one in invitations if one.expires_ms > now_ms], rows)
    lines = [
        f"{row['peer']}  {row['how'] if row['admitted'] else 'removed':<10}  {_label(row)}".rstrip()
        for row in rows
    ]
    for one in valid:
        uses, used, left = one["uses"], one["used"], duration((one["expires_ms"] - now_ms) / 1000)
        spent = "used up, " if used >= uses else f"used by {used}, " if used else ""
        label = f"{one['name']} (for {uses} machine{'s' * (uses > 1)}, {spent}expires in {left})"
        lines.append(f"{one['key']}  invitation  {label.lstrip()}")
    document = {"members": rows, "invitations": valid, **more}
    output.result(document, lines or ["no members except the owner"])
