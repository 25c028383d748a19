"""The member list of a closed network, and its owner's actions on it."""

import threading
import time
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec

from p2pfleet.config.network_file import NETWORK_FILE
from p2pfleet.core.errors import usage_error
from p2pfleet.core.model.network import NetworkFile
from p2pfleet.node.data_dir import remembered_network
from p2pfleet.node.project.owner.invitations import (
    MAX_HOURS,
    MAX_USES,
    address_warning,
    issue_invitation,
)
from p2pfleet.node.project.owner.members import issued_invitations, remove_members, with_uses
from p2pfleet.ports.replies.node import Status
from p2pfleet.ports.replies.peers import MEMBERS
from p2pfleet.ui.reader import NodeReader

MEMBERS_EVERY_S: Final = 2.0
_changing = threading.Lock()  # both actions read a file and write it again


class Invite(msgspec.Struct, forbid_unknown_fields=True):
    """A request for an invitation to the network whose id the page shows."""

    network: str
    name: str = ""
    hours: Annotated[float, msgspec.Meta(gt=0, le=MAX_HOURS)] = 24
    uses: Annotated[int, msgspec.Meta(ge=1, le=MAX_USES)] = 1
    workers: bool = False


class Remove(msgspec.Struct, forbid_unknown_fields=True):
    """A request to remove the member or withdraw the invitation with the id ``who``."""

    network: str
    who: str


def roster(reader: NodeReader, status: Status) -> dict[str, Any] | None:
    """Return the members and the valid invitations, if the node owns a closed network."""
    rows = reader.read(MEMBERS, MEMBERS_EVERY_S) if status["network"]["closed"] else None
    if not any(row["how"] == "owner" and row["peer"] == status["peer"] for row in rows or ()):
        return None
    valid = partial(_valid_invitations, reader.folder, status["network"]["id"])
    entry = reader.in_background(("invitations",), valid, MEMBERS_EVERY_S, wait_s=1)
    return {
        "members": [row for row in rows or () if row["how"] != "owner" and row["admitted"]],
        "invitations": with_uses(entry.value or [], rows or []),
        "problem": entry.error and str(entry.error),
    }


def invite(folder: Path, asked: Invite) -> dict[str, Any]:
    """Make an invitation. Raises :class:`P2pfleetError` unless ``folder`` has the owner's key."""
    with _changing:
        network = _network(folder, asked.network)
        made = issue_invitation(network, folder, asked.name, asked.hours, asked.uses, asked.workers)
    return {**made, "warning": address_warning(made["addresses"], folder)}


def remove(folder: Path, asked: Remove) -> dict[str, Any]:
    """Remove a member. Raises :class:`P2pfleetError` unless ``folder`` has the owner's key."""
    with _changing:
        _network(folder, asked.network)
        return {"told": remove_members(folder / NETWORK_FILE, folder, [asked.who]).told}


def _valid_invitations(folder: Path, network: str) -> list[Any]:
    issued = issued_invitations(_network(folder, network), folder)
    return [one for one in issued if one.expires_ms > time.time_ns() // 10**6]


def _network(folder: Path, wanted: str) -> NetworkFile:
    """Return the folder's network. After ``leave``, another project may have moved there."""
    network = remembered_network(folder)
    if network is None or network.id.hex() != wanted:
        raise usage_error(f"{folder} is no longer on this network.", "Reload the page.")
    return network
