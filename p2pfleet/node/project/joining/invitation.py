"""Read an invitation, and store what a machine needs to be admitted with it."""

from __future__ import annotations

import sys
import time
from contextlib import nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from p2pfleet.config.addresses import require_bootstrap
from p2pfleet.config.network_file import MAX_BOOTSTRAP, NETWORK_FILE, load_network
from p2pfleet.config.toml_file import MAX_FILE_BYTES
from p2pfleet.core.errors import usage_error
from p2pfleet.core.model.ids import PeerId, peer_text
from p2pfleet.core.model.network import NetworkFile
from p2pfleet.durable_file import os_errors_explained, replace_file
from p2pfleet.node.data_dir import join_network, remembered_network

if TYPE_CHECKING:
    from p2pfleet.runtime.crypto.membership import OpenedInvitation

PREFIX: Final = "p2pfleet-invitation-"


def open_invitation(invitation: str, expired_too: bool = False) -> OpenedInvitation:
    """Read an invitation from its text or its file, and verify it.

    Raises:
        P2pfleetError: It is unreadable, invalid, or without ``expired_too`` expired.
    """
    from p2pfleet.runtime.crypto.membership import read_invitation

    opened = read_invitation(_text_of(invitation))
    if not expired_too:
        check_expiry(opened)
    require_bootstrap(opened.network.bootstrap)
    return opened


def check_expiry(opened: OpenedInvitation) -> None:
    """Raise :class:`P2pfleetError` if the invitation has expired."""
    from p2pfleet.system.clocks import utc_text

    if opened.invitation.expires_ms < time.time_ns() // 10**6:
        raise usage_error(
            f"The invitation has expired ({utc_text(opened.invitation.expires_ms)}).",
            "Ask the network's owner for another.",
        )


def is_admitted(folder: Path, network: NetworkFile) -> bool:
    """Whether the identity in ``folder`` is a member of ``network``, as far as the folder knows."""
    from p2pfleet.adapters.store.identity import load_identity, peer_of
    from p2pfleet.adapters.store.sqlite_store import stored_membership
    from p2pfleet.node.restore import restored_roster

    known = remembered_network(folder)
    if known is None or known.id != network.id or not (folder / "identity.key").exists():
        return False
    stored = stored_membership(folder / "node.sqlite")
    roster = restored_roster(known, stored, time.time_ns() // 10**6)
    return roster.member(peer_of(load_identity(folder / "identity.key")))


def with_known(network: NetworkFile, folder: Path) -> NetworkFile:
    """Add to an invitation's network the requirement and the addresses that ``folder`` has."""
    known = remembered_network(folder)
    if known is None or known.id != network.id:
        return network
    addresses = tuple(dict.fromkeys((*network.bootstrap, *known.bootstrap)))[:MAX_BOOTSTRAP]
    requirement = known.requirement if known.owner == network.owner else None
    return msgspec.structs.replace(network, requirement=requirement, bootstrap=addresses)


def bind_folder(folder: Path, opened: OpenedInvitation, bootstrap: tuple[str, ...]) -> NetworkFile:
    """Bind ``folder`` to the invitation's network, with further addresses, and return that."""
    addresses = tuple(dict.fromkeys((*opened.network.bootstrap, *bootstrap)))
    network = with_known(msgspec.structs.replace(opened.network, bootstrap=addresses), folder)
    join_network(folder, network)
    load_network(folder / NETWORK_FILE)  # what the invitation brought may hold mistakes
    return network


def take_identity(folder: Path, seed: bytes, opened: OpenedInvitation | None) -> PeerId:
    """Return the peer id of ``seed``, and let it use the invitation, if there is one."""
    from p2pfleet.adapters.store import peer_of

    peer = peer_of(seed)
    if opened is not None:
        store_admission(folder, opened, peer)
    return peer


def store_admission(folder: Path, opened: OpenedInvitation, peer: PeerId) -> None:
    """Write the proof with which ``peer`` asks for admission, and the pages to ask at."""
    from p2pfleet.core.wire.codec import encode
    from p2pfleet.node.project.description.page_routes import invited_pages
    from p2pfleet.runtime.crypto.membership import ADMISSION_FILE, use_invitation

    with os_errors_explained(folder / ADMISSION_FILE):
        replace_file(folder / ADMISSION_FILE, encode(use_invitation(opened, peer)))
    if opened.web_pages:
        invited_pages(folder).save({peer_text(one): url for one, url in opened.web_pages})


def _text_of(invitation: str) -> str:
    """Return the text itself, or the content of the file of that name."""
    if invitation.lstrip().startswith(PREFIX):
        return invitation
    try:
        with (
            nullcontext(sys.stdin.buffer) if invitation == "-" else open(invitation, "rb") as stream
        ):
            data: bytes = stream.read(MAX_FILE_BYTES + 1)
            wide = data.startswith((b"\xff\xfe", b"\xfe\xff"))
            return data.decode("utf-16" if wide else "utf-8-sig", "replace")
    except OSError as error:
        raise usage_error(
            f"{invitation!r:.80} is neither an invitation nor a readable file: "
            f"{error.strerror or error}.",
            "Give the text that 'p2pfleet network invite' printed, or a file containing it.",
        ) from error
