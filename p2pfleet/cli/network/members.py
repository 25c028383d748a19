"""Membership of a closed network: ``network members``, ``invite`` and ``join``."""

from __future__ import annotations

import os
import secrets
import shlex
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from p2pfleet.cli.node.identity_setup import make_identity
from p2pfleet.cli.options import common
from p2pfleet.cli.output import Output, duration, exit_codes
from p2pfleet.config.network_file import NETWORK_FILE, load_network, save_network
from p2pfleet.config.node_file import default_data_dir
from p2pfleet.config.toml_file import MAX_FILE_BYTES, write_file
from p2pfleet.core.errors import ExitCode, Malformed, P2pfleetError
from p2pfleet.core.model.ids import PeerId, parse_peer, peer_text
from p2pfleet.core.model.network import NetworkFile
from p2pfleet.node.data_dir import folder_option, join_network, remembered_network

if TYPE_CHECKING:
    from p2pfleet.core.wire.messages import MemberEntry
    from p2pfleet.runtime.crypto.signing import Signer

FILE = click.Path(path_type=Path, dir_okay=False)
FOLDER = click.Path(path_type=Path, file_okay=False)
_RELOADED = "the running node is sending the updated list to the other members"
_TELL = "start a node with this file to send the updated list to the other members"


def signer_of(data_dir: Path | None, existing: bool = False) -> Signer:
    """The key of a data folder; unless it has to exist, it is made if there is none yet."""
    from p2pfleet.adapters.store import load_or_create_identity
    from p2pfleet.runtime.crypto.signing import Signer

    file = folder_of(data_dir) / "identity.key"
    if existing and not os.path.lexists(file):
        raise P2pfleetError(
            f"There is no identity in {file.parent}.",
            "Give the network owner's data folder with --data-dir.",
            ExitCode.USAGE,
        )
    return Signer(load_or_create_identity(file))


def folder_of(data_dir: Path | None) -> Path:
    """The data folder that an option means."""
    return (data_dir or default_data_dir()).expanduser().absolute()


_owner = click.option(
    "--data-dir", type=FOLDER, metavar="DIR",
    help="The owner's data folder (default: P2PFLEET_DATA_DIR, or the platform's data folder).",
)  # fmt: skip


# ---- members ---------------------------------------------------------------------------------


@click.group()
def members() -> None:
    """Manage the owner-signed member list of a closed network."""


@members.command(epilog=exit_codes(ExitCode.DAMAGED))
@click.argument("file", type=FILE)
@click.argument("peer", nargs=-1, required=True)
@click.option("--name", default="", help="A display name; only with a single PEER.")
@_owner
@common
@click.pass_obj
def add(
    output: Output, file: Path, peer: tuple[str, ...], name: str, data_dir: Path | None
) -> None:
    """Add each PEER to the members of the network in FILE."""
    if name and len(peer) > 1:
        raise P2pfleetError(
            "--name applies to a single peer.", "Add named peers one at a time.", ExitCode.USAGE
        )
    _change(output, file, data_dir, lambda _, entries: [_entry(one, name) for one in peer])


@members.command(epilog=exit_codes(ExitCode.DAMAGED))
@click.argument("file", type=FILE)
@click.argument("who", nargs=-1, required=True)
@_owner
@common
@click.pass_obj
def remove(output: Output, file: Path, who: tuple[str, ...], data_dir: Path | None) -> None:
    """Remove each WHO (a peer id, a member's name, or an invitation key) from the network.

    Members disconnect a removed peer as soon as they receive the updated list. Removing an
    invitation also removes every peer that joined with it.
    """

    def removed(owner: PeerId, entries: dict[PeerId, MemberEntry]) -> list[MemberEntry]:
        import msgspec

        found = []
        for text in who:
            named = [one for one in entries.values() if one.name == text and one.admitted]
            if len(named) > 1:
                raise P2pfleetError(
                    f"{len(named)} members are named {text!r:.60}.",
                    "Use the peer id instead; see: p2pfleet network members list",
                    ExitCode.USAGE,
                )
            entry = named[0] if named else _entry(text, "")
            if entry.peer == owner:
                raise P2pfleetError(
                    "The owner cannot be removed from the network.",
                    "The owner's key signs the member list, so its holder can always rejoin.",
                    ExitCode.USAGE,
                )
            known = entries.get(entry.peer, entry)
            found.append(msgspec.structs.replace(known, admitted=False))
        return found

    _change(output, file, data_dir, removed)


@members.command("list", epilog=exit_codes(ExitCode.DAMAGED))
@click.argument("file", type=FILE, required=False)
@click.option(
    "--data-dir", type=FOLDER, metavar="DIR",
    help="Query the node running in this data folder; its list includes invited members.",
)  # fmt: skip
@common
@click.pass_obj
def list_(output: Output, file: Path | None, data_dir: Path | None) -> None:
    """List the members of the network in FILE, or those known to a running node."""
    from p2pfleet.runtime.crypto.membership import listed, member_rows

    if file is None:
        from p2pfleet.adapters.control.client import ControlClient

        rows = ControlClient(folder_of(data_dir)).call("members")
    else:
        found = load_network(file)
        rows = [{**row, "how": "listed"} for row in member_rows(listed(found).values())]
        if found.parameters.owner is not None:
            owner = peer_text(found.parameters.owner)
            rows.insert(0, {"peer": owner, "name": "", "admitted": True, "how": "owner"})
    _show_rows(output, rows)


def _entry(text: str, name: str) -> MemberEntry:
    from p2pfleet.core.wire.codec import decode, encode
    from p2pfleet.core.wire.messages import MemberEntry

    try:
        entry: MemberEntry = decode(
            encode(MemberEntry(parse_peer(text), name, True)), MemberEntry, 1024
        )
        return entry
    except Malformed as error:
        raise P2pfleetError(
            f"{text!r:.80} cannot be listed: {error}.",
            "Give a peer id (p2pfleet status prints it), and a name of at most 40 characters.",
            ExitCode.USAGE,
        ) from error


def _change(
    output: Output,
    file: Path,
    data_dir: Path | None,
    change: Callable[[PeerId, dict[PeerId, MemberEntry]], Sequence[MemberEntry]],
) -> None:
    from p2pfleet.runtime.crypto.membership import (
        check_owner,
        listed,
        member_rows,
        merged_pages,
        with_entries,
    )

    signer = signer_of(data_dir, existing=True)
    found = load_network(file)
    check_owner(found, signer)
    known = remembered_network(folder_of(data_dir))
    if known is not None and known.id == found.id:  # FILE may be an older copy
        found = merged_pages(known, found)
    changes = change(signer.peer, listed(found))
    after = with_entries(found, signer, changes, time.time_ns() // 10**6)
    save_network(file, after)
    told = _hand_over(folder_of(data_dir), after)
    output.note(_RELOADED if told else _TELL)
    rows = [{**row, "how": "listed"} for row in member_rows(listed(after).values())]
    _show_rows(output, rows, changed=member_rows(changes), told=told)


def _hand_over(folder: Path, network: NetworkFile) -> bool:
    """Keep the list in the owner's own data folder, too; whether a running node took it in."""
    from p2pfleet.adapters.control.client import ControlClient

    known = remembered_network(folder)
    if known is None or known.id != network.id:
        return False
    join_network(folder, network)
    client = ControlClient(folder)
    if not client.alive():
        return False
    client.call("reload_network")
    return True


def _show_rows(output: Output, rows: list[dict[str, Any]], **more: Any) -> None:
    lines = [
        f"{row['peer']}  {row['how'] if row['admitted'] else 'removed':<8}  {row['name']}".rstrip()
        for row in rows
    ]
    output.result({"members": rows, **more}, lines or ["no members except the owner"])


# ---- invitations -----------------------------------------------------------------------------


@click.command(epilog=exit_codes(ExitCode.DAMAGED))
@click.argument("file", type=FILE)
@click.option("--name", default="", help="A display name for the new member.")
@click.option(
    "--hours", type=click.FloatRange(0, 720, min_open=True), default=24, show_default=True,
    help="Hours until the invitation expires.",
)  # fmt: skip
@click.option(
    "--uses", type=click.IntRange(1, 256), default=1, show_default=True,
    help="Number of machines that can join with it.",
)  # fmt: skip
@click.option("--output", "target", type=FILE, help="Write it to this file (mode 0600).")
@_owner
@common
@click.pass_obj
def invite(
    output: Output,
    file: Path,
    name: str,
    hours: float,
    uses: int,
    target: Path | None,
    data_dir: Path | None,
) -> None:
    """Create an invitation to the closed network in FILE.

    Anyone who has the invitation can join, so share it like a password. The new machine uses it
    with 'p2pfleet network join'.
    """
    from p2pfleet.runtime.crypto.membership import write_invitation

    signer = signer_of(data_dir, existing=True)
    found = load_network(file)
    if not found.bootstrap:
        output.note(
            "The network has no bootstrap address, so the new machine cannot find it: add one to "
            f"{file} first, or join with --bootstrap."
        )
    body, text = write_invitation(
        found,
        signer,
        secrets.token_bytes(32),
        name=name,
        uses=uses,
        life_ms=round(hours * 3_600_000),
        now_ms=time.time_ns() // 10**6,
    )
    document = {
        "invitation": None if target else text,
        "file": str(target.absolute()) if target else None,
        "key": peer_text(body.key),
        "name": name,
        "uses": uses,
        "expires_ms": body.expires_ms,
    }
    if target is not None:
        write_file(target, text + "\n")
    often = "once" if uses == 1 else f"{uses} times"
    output.note(
        f"can be used {often} within {duration(hours * 3600)}; to revoke it: p2pfleet network "
        f"members remove {shlex.quote(str(file))} {peer_text(body.key)}"
    )
    output.result(document, [text if target is None else str(target.absolute())])


@click.command(epilog=exit_codes(ExitCode.DAMAGED))
@click.argument("invitation")
@click.option("--data-dir", type=FOLDER, metavar="DIR", help="The new node's data folder.")
@click.option(
    "--bootstrap", multiple=True, metavar="ADDR", help="A bootstrap address; may be repeated."
)
@common
@click.pass_obj
def join(
    output: Output, invitation: str, data_dir: Path | None, bootstrap: tuple[str, ...]
) -> None:
    """Join a closed network with INVITATION: its text, or a file containing it ("-" for stdin).

    Creates the data folder's identity if needed. The first member that the node connects to admits
    it.
    """
    import msgspec

    from p2pfleet.adapters.store import peer_of
    from p2pfleet.runtime.crypto.membership import read_invitation, use_invitation

    opened = read_invitation(_text_of(invitation))
    if opened.invitation.expires_ms < time.time_ns() // 10**6:
        raise P2pfleetError(
            "The invitation has expired.", "Ask the network's owner for another.", ExitCode.USAGE
        )
    network = msgspec.structs.replace(
        opened.network, bootstrap=tuple(dict.fromkeys((*opened.network.bootstrap, *bootstrap)))
    )
    folder = folder_of(data_dir)
    join_network(folder, network)
    load_network(folder / NETWORK_FILE)  # what the invitation brought may hold mistakes
    peer = peer_of(make_identity(output, folder, network))
    _keep_admission(folder, use_invitation(opened, peer))
    parameters = network.parameters
    output.result(
        {
            "peer": peer_text(peer),
            "network": {"name": parameters.name, "id": network.id.hex()},
            "data_dir": str(folder),
            "name": opened.invitation.name,
            "expires_ms": opened.invitation.expires_ms,
        },
        [
            f"peer id   {peer_text(peer)}",
            f"network   {parameters.name} ({network.id.hex()[:8]})",
            f"folder    {folder}",
            f"next      p2pfleet run{folder_option(folder)}",
        ],
    )


def _text_of(invitation: str) -> str:
    """The text itself, or what a file of that name holds."""
    if invitation.startswith("p2pfleet-invitation-"):
        return invitation
    try:
        with click.open_file(invitation, "rb") as stream:
            data: bytes = stream.read(MAX_FILE_BYTES + 1)
            return data.decode("utf-8", "replace")
    except OSError as error:
        raise P2pfleetError(
            f"{invitation!r:.80} is neither an invitation nor a readable file: "
            f"{error.strerror or error}.",
            "Give the text that 'p2pfleet network invite' printed, or a file containing it.",
            ExitCode.USAGE,
        ) from error


def _keep_admission(folder: Path, sealed: Any) -> None:
    """What the node shows wherever it comes to, until it is a member. Holds no secret."""
    from p2pfleet.core.wire.codec import encode
    from p2pfleet.durable_file import replace_file
    from p2pfleet.runtime.crypto.membership import ADMISSION_FILE

    replace_file(folder / ADMISSION_FILE, encode(sealed))
