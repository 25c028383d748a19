"""What the commands of a network's owner share: the data folder, its key and its network."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import click

from p2pfleet.cli.options import BY_DEFAULT, data_dir_option
from p2pfleet.config.network_file import NETWORK_FILE
from p2pfleet.config.node_file import default_data_dir
from p2pfleet.core.errors import suggest, usage_error
from p2pfleet.node.owner.records import folder_key

if TYPE_CHECKING:
    from p2pfleet.runtime.crypto.signing import Signer

FILE = click.Path(path_type=Path, dir_okay=False)

machines_folder = data_dir_option(f"The machine's data folder {BY_DEFAULT}.")
owners_folder = data_dir_option(f"The owner's data folder {BY_DEFAULT}.")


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
            suggest("Give the network's FILE, or start a network with: {}", "network new NAME"),
        )
    return found
