"""A project's ``trust.json``: the publishers whose models may run without a sandbox."""

from __future__ import annotations

import logging
from collections.abc import Set
from pathlib import Path
from typing import TYPE_CHECKING, Final

from p2pfleet.core.errors import Malformed, P2pfleetError
from p2pfleet.core.model.ids import PeerId, parse_peer, peer_text
from p2pfleet.durable_file import os_errors_explained

if TYPE_CHECKING:
    from p2pfleet.adapters.store import JsonFile

log = logging.getLogger(__name__)

TRUST_FILE: Final = "trust.json"


def read_trust(folder: Path) -> frozenset[PeerId]:
    """Return the stored keys. A damaged file trusts nobody."""
    try:
        return frozenset(map(parse_peer, _file(folder).load()))
    except (P2pfleetError, Malformed) as error:
        log.warning("%s cannot be used, so it trusts nobody: %s", folder / TRUST_FILE, error)
        return frozenset()


def write_trust(folder: Path, keys: Set[PeerId]) -> None:
    """Replace the stored keys. Ending all trust needs no disk space."""
    if keys:
        _file(folder).save(sorted(map(peer_text, keys)))
    else:
        with os_errors_explained(folder / TRUST_FILE):
            (folder / TRUST_FILE).unlink(missing_ok=True)


def _file(folder: Path) -> JsonFile[list[str]]:
    from p2pfleet.adapters.store import JsonFile

    return JsonFile(folder / TRUST_FILE, [], "Delete it.", list[str])
