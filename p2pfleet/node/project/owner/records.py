"""The owner's key and the record of the invitations made with it."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from p2pfleet.core.errors import usage_error

if TYPE_CHECKING:
    from p2pfleet.adapters.store import JsonFile
    from p2pfleet.runtime.crypto.signing import Signer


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


def folder_key(folder: Path, existing: bool = False) -> Signer:
    """Return the key in ``folder``, creating it unless it must be ``existing``."""
    from p2pfleet.adapters.store.identity import load_or_create_identity, refuse_lost_identity
    from p2pfleet.runtime.crypto.signing import Signer

    file = folder / "identity.key"
    refuse_lost_identity(file)
    if existing and not os.path.lexists(file):
        raise usage_error(
            f"There is no identity in {folder}.",
            "Give the network owner's data folder with --data-dir.",
        )
    return Signer(load_or_create_identity(file))
