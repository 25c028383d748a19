"""The commands that start and enlarge a closed network: ``new``, ``invite`` and ``join``."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from p2pfleet.cli.network.members import network_file
from p2pfleet.cli.node.identity_setup import make_identity
from p2pfleet.cli.node.init import (
    agree_option,
    finish_setup,
    next_command,
    note_upnp,
    profile_option,
)
from p2pfleet.cli.node.profiles.choice import require_profile
from p2pfleet.cli.node.profiles.unfinished import awaits_consent, is_unused, resume_setup
from p2pfleet.cli.options import (
    FILE,
    in_folder,
    owners_folder,
)
from p2pfleet.cli.output import Output, exit_codes
from p2pfleet.cli.project.admission import restart_node, start_by
from p2pfleet.config.addresses import require_bootstrap
from p2pfleet.config.network_file import (
    NETWORK_FILE,
    check_network_name,
    load_network,
)
from p2pfleet.config.node_file import NODE_FILE, load_config
from p2pfleet.config.toml_file import write_file
from p2pfleet.core.errors import ExitCode, usage_error
from p2pfleet.core.model.amounts import duration
from p2pfleet.core.model.ids import peer_text
from p2pfleet.core.model.network import NetworkFile
from p2pfleet.node.data_dir import folder_option, remembered_network, set_up
from p2pfleet.node.project.folders import home_of
from p2pfleet.node.project.joining.invitation import bind_folder, open_invitation, take_identity
from p2pfleet.node.project.owner.entry_points import FIRST_PORT, free_port
from p2pfleet.node.project.owner.invitations import (
    MAX_HOURS,
    MAX_USES,
    address_warning,
    issue_invitation,
)
from p2pfleet.node.project.owner.new_network import listen_addresses, new_network, usual_parameters
from p2pfleet.node.project.owner.records import folder_key, issued_file
from p2pfleet.system.console import quote

_hours = click.option(
    "--hours", type=click.FloatRange(0, MAX_HOURS, min_open=True), default=24,
    show_default=True, help="Hours until the invitation expires.",
)  # fmt: skip
bootstrap_option = click.option(
    "--bootstrap", multiple=True, metavar="ADDR", help="A bootstrap address; may be repeated."
)
_target = click.option(
    "--output", "target", type=FILE, help="Write the invitation to this file (mode 0600)."
)


def _uses(default: int) -> Callable[[Any], Any]:
    return click.option(
        "--uses", type=click.IntRange(1, MAX_USES), default=default, show_default=True,
        help="Number of machines that can join with the invitation.",
    )  # fmt: skip


@click.command(epilog=exit_codes(ExitCode.DAMAGED))
@click.argument("name")
@profile_option
@agree_option
@click.option(
    "--port", type=click.IntRange(1, 65535),
    help=f"The TCP port that other machines dial (default: the first free one from {FIRST_PORT}).",
)  # fmt: skip
@click.option(
    "--upnp/--no-upnp", default=False,
    help="Ask the router to forward ports, so that machines outside this LAN can join.",
)  # fmt: skip
@_uses(10)
@_hours
@_target
@owners_folder
def new(
    output: Output,
    folder: Path,
    name: str,
    profile: str,
    agree: bool,
    port: int | None,
    upnp: bool,
    uses: int,
    hours: float,
    target: Path | None,
) -> None:
    """Start a closed network called NAME, with this machine as its owner and first node.

    Sets up the data folder and prints an invitation that holds this machine's addresses. Then start
    the node with 'p2pfleet run', and use 'p2pfleet network join' on the other machines.
    """
    check_network_name(name)
    begun = _unfinished_network(folder, name)
    if begun is None and os.path.lexists(folder / NETWORK_FILE):
        raise usage_error(
            f"{folder} is already set up.",
            "For another network, choose another --data-dir. For another invitation, run: "
            f"p2pfleet network invite{folder_option(folder)}",
        )
    if begun is None and os.path.lexists(folder / NODE_FILE):
        raise usage_error(
            f"{folder} is already set up, although it has no network.",
            f"Choose another --data-dir, or move its {NODE_FILE} away.",
        )
    configured = (folder / NODE_FILE).exists()
    if configured and port is None:  # an invitation may name it already
        port = int(load_config(None, data_dir=folder).listen[0].split("/")[4])
    port = free_port(port)
    owner = folder_key(folder).peer
    network = begun or new_network(usual_parameters(name, owner, closed=True))
    settings = {"listen": listen_addresses(port), "upnp": upnp}
    if configured:
        profile = resume_setup(output, folder, profile, settings)
    else:
        set_up(folder, profile, network, settings)
    finish_setup(output, folder, agree)
    invitation = _invite(output, network, folder, "", hours, uses, target)
    note_upnp(output, settings)
    where = folder_option(folder)
    output.note(f"next, on this machine:       p2pfleet run{where}")
    paper = "INVITATION" if target is None else quote(target.name)
    output.note(f"then, on each other machine: p2pfleet network join {paper}")
    output.result(
        {
            **invitation,
            "peer": peer_text(owner),
            "network": {"name": name, "id": network.id.hex()},
            "data_dir": str(folder),
            "next": f"p2pfleet run{where}",
        },
        [invitation["invitation"] or invitation["file"]],
    )


def _unfinished_network(folder: Path, name: str) -> NetworkFile | None:
    """Return the network of a ``network new`` in ``folder`` that was interrupted or declined."""
    known = remembered_network(folder)
    if known is None or known.parameters.name != name or not known.parameters.closed:
        return None
    if not (folder / "identity.key").exists() or folder_key(folder).peer != known.parameters.owner:
        return None
    uninvited = is_unused(folder) and not issued_file(folder).load()
    return (
        known if not (folder / NODE_FILE).exists() or uninvited or awaits_consent(folder) else None
    )


@click.command(epilog=exit_codes(ExitCode.DAMAGED))
@click.argument("file", type=FILE, required=False)
@click.option("--name", default="", help="A display name for the new member.")
@_hours
@_uses(1)
@click.option(
    "--workers", is_flag=True,
    help="The machines that use it are your own: one vote of theirs decides a row of your tasks.",
)  # fmt: skip
@_target
@owners_folder
def invite(
    output: Output,
    folder: Path,
    file: Path | None,
    name: str,
    hours: float,
    uses: int,
    workers: bool,
    target: Path | None,
) -> None:
    """Create an invitation to the closed network in FILE (default: the data folder's).

    It holds the addresses of the owner's node, the network's bootstrap addresses and a project's
    page. Anyone who has the invitation can join, so share it like a password. The new machine uses
    it with 'p2pfleet network join'.
    """
    network = load_network(network_file(file, folder))
    document = _invite(output, network, folder, name, hours, uses, target, workers)
    output.note(
        "to withdraw it: p2pfleet network members remove "
        f"{'' if file is None else quote(file) + ' '}{document['key']}"
        f"{folder_option(folder)}"
    )
    output.result(document, [document["invitation"] or document["file"]])


def _invite(
    output: Output,
    network: NetworkFile,
    folder: Path,
    name: str,
    hours: float,
    uses: int,
    target: Path | None,
    workers: bool = False,
) -> dict[str, Any]:
    """Make an invitation, describe it, and return its JSON document."""
    document = issue_invitation(network, folder, name, hours, uses, workers)
    document["file"] = str(target.absolute()) if target else None
    if target is not None:
        write_file(target, document["invitation"] + "\n")
        document["invitation"] = None
    addresses = document["addresses"]
    if addresses:
        shown = ", ".join(one.partition("/p2p/")[0] for one in addresses[:8])
        output.note(f"the invitation leads to {shown}{', ...' if len(addresses) > 8 else ''}")
    if pages := document["pages"]:
        output.note(f"for a machine behind a proxy, the invitation leads to {pages[0]}")
    if warning := address_warning(addresses, folder):
        output.note(warning)
    often = "once" if uses == 1 else f"{uses} times"
    output.note(f"it can be used {often} within {duration(hours * 3600)}; treat it like a password")
    return document


@click.command(epilog=exit_codes(ExitCode.DAMAGED))
@click.argument("invitation")
@profile_option
@agree_option
@bootstrap_option
@in_folder("The new node's data folder.")
def join(
    output: Output,
    folder: Path,
    invitation: str,
    profile: str,
    agree: bool,
    bootstrap: tuple[str, ...],
) -> None:
    """Join a closed network with INVITATION: its text, or a file containing it ("-" for stdin).

    Sets up the data folder as 'p2pfleet init' does; an existing identity and configuration are
    kept. Then start the node with 'p2pfleet run'. The first member that it connects to admits it,
    which must happen before the invitation expires.
    """
    opened = open_invitation(invitation)
    require_bootstrap(bootstrap)
    if not awaits_consent(folder):
        require_profile(home_of(folder), profile)
    network = bind_folder(folder, opened, bootstrap)
    parameters = network.parameters
    peer = take_identity(folder, make_identity(output, folder, network), opened)
    if awaits_consent(folder):
        profile = resume_setup(output, folder, profile)
    elif not (home_of(folder) / NODE_FILE).exists():
        set_up(folder, profile, network)
    sandbox = finish_setup(output, home_of(folder), agree)
    output.note(start_by(opened))
    go_on = next_command(profile, home_of(folder))
    if restart_node(output, folder):
        go_on = f"p2pfleet status{folder_option(folder)}"
    output.result(
        {
            "peer": peer_text(peer),
            "network": {"name": parameters.name, "id": network.id.hex()},
            "data_dir": str(folder),
            "name": opened.invitation.name,
            "expires_ms": opened.invitation.expires_ms,
            "sandbox": sandbox,
            "next": go_on,
        },
        [
            f"peer id   {peer_text(peer)}",
            f"network   {parameters.name} ({network.id.hex()[:8]})",
            f"folder    {folder}",
            f"next      {go_on}",
        ],
    )
