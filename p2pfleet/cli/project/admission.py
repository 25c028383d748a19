"""Tell the user, and a running node, about an admission that a command has stored."""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING

from p2pfleet.adapters.control.client import ControlClient
from p2pfleet.cli.output import Output
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.amounts import duration
from p2pfleet.system.clocks import utc_text

if TYPE_CHECKING:
    from p2pfleet.runtime.crypto.membership import OpenedInvitation


def start_by(opened: OpenedInvitation) -> str:
    """Say by when a node that joined with this invitation must have been admitted."""
    expires_ms = opened.invitation.expires_ms
    left = duration(max(0.0, expires_ms / 1000 - time.time()))
    return (
        f"The node must start and reach a member by {utc_text(expires_ms)} (in {left}), when the "
        "invitation expires. Once admitted, it stays a member."
    )


def restart_node(output: Output, folder: Path) -> bool:
    """Make a running node read its identity and admission again; return whether it does."""
    client = ControlClient(folder)
    if not client.alive():
        return False
    try:
        restarted = bool(client.call("restart"))
    except P2pfleetError:  # a node of another build
        restarted = False
    output.note(
        "The running node restarts." if restarted else "This applies once you restart the node."
    )
    return restarted
