"""The ``identity renew`` command: give a copied data folder identities of its own."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import click

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.cli.node.identity_setup import make_identity
from p2pfleet.cli.options import located
from p2pfleet.cli.output import Output, exit_codes
from p2pfleet.cli.project.admission import restart_node, start_by
from p2pfleet.config.network_file import NETWORK_FILE, load_network
from p2pfleet.core.errors import ExitCode, usage_error
from p2pfleet.core.model.ids import NetworkId, peer_text
from p2pfleet.core.model.network import NetworkFile
from p2pfleet.node.data_dir import DataDir, folder_option, join_network
from p2pfleet.node.project.folders import project_folders
from p2pfleet.node.project.joining.invitation import open_invitation, store_admission, with_known
from p2pfleet.node.project.transitions import wait_for_folder

if TYPE_CHECKING:
    from p2pfleet.runtime.crypto.membership import OpenedInvitation


@click.command(epilog=exit_codes(ExitCode.DAMAGED))
@click.argument("invitations", metavar="[INVITATION]...", nargs=-1)
@click.option(
    "--owner", is_flag=True,
    help="Confirm that this folder, which owns a network, is a copy and gives up that role.",
)  # fmt: skip
@located
def renew(output: Output, place: DataDir, invitations: tuple[str, ...], owner: bool) -> None:
    """Give a copied data folder a new identity in each of its projects.

    Run this on the copy, not on the original. Settings, consent and projects are kept; credit,
    reputation and jobs stay with the old identity, whose files are moved into a subfolder. Each
    closed network needs a new INVITATION: its text, or a file containing it. A running node
    restarts by itself.

    If keys are missing or damaged, only those are replaced.
    """
    from p2pfleet.adapters.store import lock_data_dir, peer_of
    from p2pfleet.adapters.store.identity import IDENTITY_FILE, is_lost
    from p2pfleet.node.renewal import NEXT_FILE, current_peer, finish_renewal, has_damaged_key

    home = place.folder
    networks = {one: load_network(one / NETWORK_FILE) for one in project_folders(home)}
    if not networks:
        raise usage_error(f"{home} has no project.", "Give the copy's folder with --data-dir.")
    lost = [one for one in networks if is_lost(one / IDENTITY_FILE) or has_damaged_key(one)]
    networks = {one: networks[one] for one in lost} or networks
    before = {one: None if lost else current_peer(one) for one in networks}
    for folder, network in networks.items():
        key = network.owner
        if not owner and key is not None and peer_text(key) == before[folder]:
            raise usage_error(
                f"the identity in {folder} owns the network {network.parameters.name}, and a new "
                "one would not.",
                "If another machine keeps the owner's identity, repeat this with --owner.",
            )
    opened = _invitations(invitations, list(networks.values()))
    rows, lines = [], []
    for folder, network in networks.items():
        peer = peer_of(make_identity(output, folder, network, NEXT_FILE))
        if (invited := opened.get(network.id)) is not None:
            join_network(folder, with_known(invited.network, folder))
            store_admission(folder, invited, peer)
        name = network.parameters.name
        rows.append({"network": name, "peer": peer_text(peer), "previous": before[folder]})
        lines.append(f"peer id   {peer_text(peer)} ({name})")
    if not ControlClient(home).alive():
        for folder in networks:
            wait_for_folder(folder)
            with lock_data_dir(folder):
                finish_renewal(folder)
    restarted = restart_node(output, home)
    for one in opened.values():
        output.note(start_by(one))
    output.note(
        "The old key and its records go to a subfolder identity-*. Delete that if the original "
        "machine has them."
    )
    go_on = f"p2pfleet {'status' if restarted else 'run'}{folder_option(home)}"
    output.result(
        {"identities": rows, "data_dir": str(home), "restarted": restarted, "next": go_on},
        [*lines, f"next      {go_on}"],
    )


def _invitations(
    given: Sequence[str], networks: Sequence[NetworkFile]
) -> dict[NetworkId, OpenedInvitation]:
    """Return one valid invitation for each closed network. Raises :class:`P2pfleetError`."""
    opened = {one.network.id: one for one in map(open_invitation, given)}
    closed = {one.id: one.parameters.name for one in networks if one.parameters.closed}
    for key in sorted(opened.keys() - closed.keys()):
        raise usage_error(
            f"this machine is not on the network {opened[key].network.parameters.name} "
            f"({key.hex()[:8]}), which the invitation is for.",
            "Nothing was changed.",
        )
    if missing := [name for key, name in closed.items() if key not in opened]:
        raise usage_error(
            f"a new identity needs a new invitation for each closed network: {', '.join(missing)}.",
            "The network's owner makes one with 'p2pfleet network invite'. Add it to this command.",
        )
    return opened
