"""What the commands of a network's owner share: the data folder, its key and its records."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

import click
import msgspec

from p2pfleet.config.network_file import NETWORK_FILE
from p2pfleet.config.node_file import default_data_dir
from p2pfleet.core.errors import usage_error

if TYPE_CHECKING:
    from p2pfleet.adapters.store import JsonFile
    from p2pfleet.runtime.crypto.signing import Signer

FILE = click.Path(path_type=Path, dir_okay=False)
FOLDER = click.Path(path_type=Path, file_okay=False)

owners_folder = click.option(
    "--data-dir", type=FOLDER, metavar="DIR",
    help="The owner's data folder (default: P2PFLEET_DATA_DIR, or the platform's data folder).",
)  # fmt: skip


class Issued(msgspec.Struct, frozen=True):
    """An invitation that the owner made, without its secret."""

    network: str
    key: str
    name: str
    uses: int
    expires_ms: int


def issued_file(folder: Path) -> JsonFile[tuple[Issued, ...]]:
    """Return the file that records the invitations made with the key in ``folder``."""
    from p2pfleet.adapters.store import JsonFile

    advice = "Delete it. Invitations stay valid, but can then be withdrawn only by their key."
    return JsonFile(folder / "invitations.json", (), advice, tuple[Issued, ...])


def signer_of(data_dir: Path | None, existing: bool = False) -> Signer:
    """Return the key of a data folder, creating it unless it must be ``existing``."""
    from p2pfleet.adapters.store import load_or_create_identity
    from p2pfleet.runtime.crypto.signing import Signer

    file = folder_of(data_dir) / "identity.key"
    if existing and not os.path.lexists(file):
        raise usage_error(
            f"There is no identity in {file.parent}.",
            "Give the network owner's data folder with --data-dir.",
        )
    return Signer(load_or_create_identity(file))


def folder_of(data_dir: Path | None) -> Path:
    """Return the data folder that ``--data-dir`` selects."""
    return (data_dir or default_data_dir()).expanduser().absolute()


def network_file(file: Path | None, data_dir: Path | None) -> Path:
    """Return ``file``, or without it the data folder's network file."""
    if file is not None:
        return file
    found = folder_of(data_dir) / NETWORK_FILE
    if not found.exists():
        raise usage_error(
            f"{found.parent} has not joined a network.",
            "Give the network's FILE, or start a network with: p2pfleet network new NAME",
        )
    return found
