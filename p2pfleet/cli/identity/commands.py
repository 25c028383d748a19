"""The ``identity`` commands: show, export, import and renew the node's key."""

from __future__ import annotations

import time
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

import click

from p2pfleet.cli.identity.renew import renew
from p2pfleet.cli.jobs.collection import collect_first, no_collect_option
from p2pfleet.cli.options import FILE, located
from p2pfleet.cli.output import Output, exit_codes
from p2pfleet.config.network_file import NETWORK_FILE, load_network
from p2pfleet.config.node_file import NODE_FILE
from p2pfleet.core.errors import ExitCode, P2pfleetError, usage_error
from p2pfleet.core.model.ids import PeerId, peer_text
from p2pfleet.core.model.network import NetworkFile
from p2pfleet.core.model.puzzle import fits
from p2pfleet.durable_file import replace_file, write_new_file
from p2pfleet.node.data_dir import DataDir, folder_option, join_network, remembered_network
from p2pfleet.node.project.transitions import wait_for_folder
from p2pfleet.system.console import quote

if TYPE_CHECKING:
    from p2pfleet.adapters.store.identity_export import Export

IDENTITY_FILE = "identity.key"
LEAST_PASSPHRASE = 10
_MOVED = "Another machine gets them without the names and the order of their rows."
_UNCOLLECTED = "Only the present identity can collect them, within 180 days at most."
ONE_PLACE = (
    "An identity must not run in two places: only one of the nodes can take part, and what both "
    "sign can, rarely, prove a fault, after which no peer trusts the identity."
)
LOST = "Its reputation, credit and published jobs stay with the old identity."

_passphrase_file = click.option(
    "--passphrase-file", metavar="FILE",
    help="Read the passphrase from FILE (one line) instead of prompting.",
)  # fmt: skip


@click.group(commands=[renew])
def identity() -> None:
    """Show, export, import or renew the node's identity key."""


@identity.command(epilog=exit_codes(ExitCode.DAMAGED))
@located
def show(output: Output, place: DataDir) -> None:
    """Show the peer id, key file and network. The output contains no secrets."""
    from p2pfleet.adapters.store.identity import load_identity, peer_of

    folder = place.folder
    peer = peer_text(peer_of(load_identity(folder / IDENTITY_FILE)))
    network = remembered_network(folder)
    name = None if network is None else network.parameters.name
    document = {
        "peer": peer,
        "file": str(folder / IDENTITY_FILE),
        "network": None if network is None else {"name": name, "id": network.id.hex()},
        "closed": network is not None and network.parameters.closed,
        "puzzle_bits": 0 if network is None else network.parameters.puzzle_bits,
    }
    rows = {
        "peer id": peer,
        "file": document["file"],
        "network": "none yet" if network is None else f"{name} ({network.id.hex()[:8]})",
    }
    output.result(document, [f"{key:<10}{value}" for key, value in rows.items()])


@identity.command(epilog=exit_codes(ExitCode.DAMAGED))
@click.argument("file", type=FILE)
@click.option(
    "--move", is_flag=True,
    help="Remove the key from this data folder; no node can start there until it is imported "
    "again.",
)  # fmt: skip
@no_collect_option
@_passphrase_file
@located
def export(
    output: Output,
    place: DataDir,
    file: Path,
    move: bool,
    no_collect: bool,
    passphrase_file: str | None,
) -> None:
    """Write the identity to FILE, encrypted with a passphrase, for a backup or another machine.

    The export includes the network file and, for a closed network, its swarm key and this node's
    membership. It does not include jobs, results or other peers' reputation.
    """
    from p2pfleet.adapters.store import lock_data_dir
    from p2pfleet.adapters.store.identity import give_up_identity, load_identity, peer_of
    from p2pfleet.adapters.store.identity_export import read_export, write_export

    folder = place.folder
    key = folder / IDENTITY_FILE
    peer = peer_text(peer_of(load_identity(key)))
    passphrase = _passphrase(passphrase_file, new=True)
    if move:
        collect_first(output, folder, no_collect, _MOVED)
        wait_for_folder(folder)
        with lock_data_dir(folder):  # fails while a node is running
            write_export(file, _export_of(folder), passphrase)
            if peer_of(read_export(file, passphrase).seed) != peer_of(load_identity(key)):
                raise P2pfleetError(
                    f"{file} reads back with different contents.", "Try another disk."
                )
            give_up_identity(key)
        output.note(f"No node can run in {folder} until the identity is imported again.")
    else:
        write_export(file, _export_of(folder), passphrase)
        output.note(f"{ONE_PLACE} Use --move to remove it from this folder.")
    output.result(
        {"peer": peer, "file": str(file.absolute()), "moved": move},
        [
            f"peer id   {peer}",
            f"file      {file}",
            f"import    p2pfleet identity import {quote(file.name)}",
        ],
    )


def _export_of(folder: Path) -> Export:
    from p2pfleet.adapters.store.identity import load_identity
    from p2pfleet.adapters.store.identity_export import Export
    from p2pfleet.adapters.store.machine_file import MACHINE_FILE
    from p2pfleet.runtime.crypto.membership import ADMISSION_FILE

    network, admission = folder / NETWORK_FILE, folder / ADMISSION_FILE
    machines = folder / MACHINE_FILE
    return Export(
        seed=load_identity(folder / IDENTITY_FILE),
        network=network.read_text("utf-8") if network.exists() else "",
        admission=admission.read_bytes() if admission.exists() else b"",
        exported_ms=time.time_ns() // 10**6,
        machines=machines.read_bytes() if machines.exists() else b"",
    )


@identity.command("import", epilog=exit_codes(ExitCode.DAMAGED))
@click.argument("file", type=FILE)
@click.option("--replace", is_flag=True, help="Replace an existing identity and archive its files.")
@no_collect_option
@_passphrase_file
@located
def import_(
    output: Output,
    place: DataDir,
    file: Path,
    replace: bool,
    no_collect: bool,
    passphrase_file: str | None,
) -> None:
    """Import the identity in FILE into this machine's data folder.

    Without --data-dir, it goes to the default data folder, or to the folder for its network.
    """
    from p2pfleet.adapters.store import lock_data_dir
    from p2pfleet.adapters.store.identity import peer_of, put_identity
    from p2pfleet.adapters.store.identity_export import read_export
    from p2pfleet.adapters.store.machine_file import MACHINE_FILE
    from p2pfleet.node.renewal import current_peer, has_damaged_key
    from p2pfleet.runtime.crypto.membership import ADMISSION_FILE

    found = read_export(file, _passphrase(passphrase_file, new=False))
    if found.exported_ms > time.time_ns() // 10**6:
        raise P2pfleetError(
            "this machine's clock is behind the time at which the identity was exported.",
            "Set the clock first (turn on automatic time): new signatures need later timestamps.",
        )
    peer = peer_of(found.seed)
    network, folder = _network_of(found, place)
    _check_network(folder, network, peer)
    if (
        replace
        and not has_damaged_key(folder)
        and current_peer(folder) not in (None, peer_text(peer))
    ):
        collect_first(output, folder, no_collect, _UNCOLLECTED, ends_jobs=True)
    wait_for_folder(folder)
    with lock_data_dir(folder):
        aside = _archive_identity(folder, peer_text(peer), replace)
        put_identity(folder / IDENTITY_FILE, found.seed)
        if network is not None:
            join_network(folder, network)
        for name, content in ((ADMISSION_FILE, found.admission), (MACHINE_FILE, found.machines)):
            if content:
                replace_file(folder / name, content)
    if aside is not None:
        output.note(f"The previous identity and its jobs were moved to {aside}. {LOST}")
    output.note(ONE_PLACE)
    where = folder_option(folder)
    go_on = f"p2pfleet {'run' if (folder / NODE_FILE).exists() else 'init'}{where}"
    output.result(
        {
            "peer": peer_text(peer),
            "data_dir": str(folder),
            "replaced": None if aside is None else str(aside),
            "next": go_on,
        },
        [f"peer id   {peer_text(peer)}", f"folder    {folder}", f"next      {go_on}"],
    )


def _network_of(found: Export, place: DataDir) -> tuple[NetworkFile | None, Path]:
    """Return the export's network, and the data folder that it and the options select."""
    if not found.network:
        return None, place.folder
    with TemporaryDirectory(prefix="p2pfleet-") as made:  # 0700: a closed network's key is in it
        file = Path(made, NETWORK_FILE)
        write_new_file(file, found.network.encode())
        return load_network(file), DataDir(place.data_dir, file).folder


def _check_network(folder: Path, network: NetworkFile | None, peer: PeerId) -> None:
    """Refuse an identity that does not belong to the folder's network."""
    known = remembered_network(folder)
    if known is None:
        return
    if (network is not None and known.id != network.id) or not fits(known.terms, peer):
        raise usage_error(
            f"{folder} belongs to the network {known.parameters.name!r}, and this identity was "
            "not created for that network.",
            "Choose another --data-dir.",
        )


def _archive_identity(folder: Path, peer: str, replace: bool) -> Path | None:
    """Move a different identity and its files into a subfolder, and return that, if any."""
    from p2pfleet.node.renewal import archive_identity, known_peer, rename_damaged_key
    from p2pfleet.runtime.crypto.membership import ADMISSION_FILE

    is_other = (before := known_peer(folder)) not in (None, peer)
    if is_other and not replace:
        raise usage_error(
            f"{folder} already has another identity, {before}. {LOST}",
            "Import into another --data-dir, or use --replace to archive the existing identity.",
        )
    rename_damaged_key(folder)  # an import is how a backup is restored
    return archive_identity(folder, ADMISSION_FILE) if is_other else None


def _passphrase(file: str | None, *, new: bool) -> str:
    if file is not None:
        from p2pfleet.adapters.telemetry.secret_files import read_secret

        found = read_secret(file, "the passphrase")
        if found.warning:
            raise usage_error(found.warning, found.advice)
        text = found.value
    else:
        text = click.prompt("Passphrase", hide_input=True, confirmation_prompt=new, err=True)
    if new and len(text) < LEAST_PASSPHRASE:
        raise usage_error(
            f"the passphrase has fewer than {LEAST_PASSPHRASE} characters.",
            "Use a longer one, such as five words: anyone with the file can make unlimited "
            "guesses.",
        )
    return text
