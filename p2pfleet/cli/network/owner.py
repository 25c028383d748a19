"""What the commands of a network's owner share: the data folder, its key and its network."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import click

from p2pfleet.config.network_file import NETWORK_FILE
from p2pfleet.config.node_file import default_data_dir
from p2pfleet.core.errors import usage_error
from p2pfleet.node.owner.records import folder_key

if TYPE_CHECKING:
    from p2pfleet.runtime.crypto.signing import Signer

FILE = click.Path(path_type=Path, dir_okay=False)
FOLDER = click.Path(path_type=Path, file_okay=False)

machines_folder = click.option(
    "--data-dir", type=FOLDER, metavar="DIR",
    help="The machine's data folder (default: P2PFLEET_DATA_DIR, or the platform's data folder).",
)  # fmt: skip
owners_folder = click.option(
    "--data-dir", type=FOLDER, metavar="DIR",
    help="The owner's data folder (default: P2PFLEET_DATA_DIR, or the platform's data folder).",
)  # fmt: skip


def signer_of(data_dir: Path | None, existing: bool = False) -> Signer:
    """Return the key of a data folder, creating it unless it must be ``existing``."""
    return folder_key(folder_of(data_dir), existing)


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
