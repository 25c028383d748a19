"""Explain why a node cannot take part: its identity is in use twice, or it is not admitted."""

from __future__ import annotations

import logging
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.state.peers.roster import Roster
from p2pfleet.core.wire.messages import Invitation
from p2pfleet.node.data_dir import folder_option, pool_of
from p2pfleet.node.project.folders import home_of
from p2pfleet.ports.replies.node import IdentityView
from p2pfleet.system.clocks import utc_text

if TYPE_CHECKING:
    from p2pfleet.adapters.network import OpenNetwork
    from p2pfleet.core.state.node.node import Node
    from p2pfleet.ports.clock import Clock

logger = logging.getLogger(__name__)

COPIED = (
    "another machine runs with the same identity, as happens when a data folder or a disk is "
    "copied; only one of them can take part"
)
UNREACHED = "this node has an invitation, but no member has admitted it yet"
_FINAL = {
    "withdrawn": "the network's owner withdrew this node's invitation",
    "spent": "other machines have used up this node's invitation",
    "expired": "this node's invitation has expired by a member's clock",
}
_LIST_FULL = (
    "the network has reached its limit of 4,096 invited machines. Ask the network's owner to add "
    "this node's peer id with 'p2pfleet network members add'"
)
_LOOK_S = 2.0


def copy_remedy(folder: Path, closed: bool) -> str:
    """Return what to do about a copy of the identity in ``folder``."""
    command = (
        f"p2pfleet identity renew{' INVITATION' if closed else ''}{folder_option(home_of(folder))}"
    )
    needs = ", with a new invitation from the network's owner" if closed else ""
    return f"On the copy only{needs}, run: {command}"


def join_remedy(folder: Path) -> str:
    """Return how the node of ``folder`` uses a new invitation."""
    if pool_of(folder):
        return "Ask the network's owner for a new invitation, and repeat the 'join' line with it"
    return (
        "Ask the network's owner for a new invitation, then run: p2pfleet network join INVITATION"
        f"{folder_option(folder)}"
    )


def invitation_problem(
    roster: Roster,
    me: PeerId,
    invitation: Invitation | None,
    wall_ms: int,
    causes: Collection[str] = (),
) -> str:
    """Return why the invitation that ``me`` joined with does not admit it, as far as is known.

    ``causes`` are those that members have given for their refusals of this node. The result is
    empty for a member, for a peer that was removed by name, and while admission is still possible.
    """
    if invitation is None or roster.member(me) or me in roster.entries:
        return ""
    if known := _FINAL.get(roster.obstacle(me, invitation)):
        return known
    if wall_ms > invitation.expires_ms:
        return (
            f"this node's invitation expired at {utc_text(invitation.expires_ms)}, before a "
            "member admitted it"
        )
    return next((text for cause, text in _FINAL.items() if cause in causes), "")


@dataclass(frozen=True)
class Notices:
    """What ``status`` and the log say about a running node's identity and membership."""

    folder: Path
    node: Node
    network: OpenNetwork
    clock: Clock
    invitation: Invitation | None

    def identity(self) -> IdentityView:
        """Return the ``identity`` field of ``status``."""
        copied = self.network.copied
        warning = f"{COPIED}. {copy_remedy(self.folder, self.node.roster.closed)}"
        if self.node.consent.description is not None and self.node.consent.signer == self.node.me:
            warning += (
                ". If you made no copy, the project's key was stolen: p2pfleet project recover"
                + folder_option(self.folder)
            )
        return {"copied": copied, "warning": warning if copied else ""}

    def outside(self) -> str:
        """Return why the node is not a member and what to do; empty for a member."""
        node = self.node
        if known := self._certain() or self._suspected():
            return known
        waits = node.outside and self.invitation is not None and not node.clock_fault
        return UNREACHED if waits else node.outside

    def refused(self) -> str:
        """Like :meth:`outside`, but empty while waiting may still make the node a member."""
        asked = self.network.refusals()
        # The owner may have added a removed node again while it was off.
        return "" if self.node.roster.removed(self.node.me) and not asked else self._certain()

    def _certain(self) -> str:
        node = self.node
        if problem := self._problem():
            return f"{problem}. {join_remedy(self.folder)}"
        if node.roster.removed(node.me):
            return node.outside
        full = node.outside and "list-full" in self.network.refusals().values()
        return _LIST_FULL if full else ""

    def _suspected(self) -> str:
        """Explain the refusals that may pass."""
        if not self.node.outside or self.node.clock_fault or self.invitation is None:
            return ""
        if "early" in self.network.refusals().values():
            return (
                "by a member's clock, this node's invitation was issued in the future. Ask the "
                "network's owner to check the clocks of the machines"
            )
        return ""

    def _problem(self) -> str:
        node, causes = self.node, self.network.refusals().values()
        if node.clock_fault:
            return ""
        return invitation_problem(
            node.roster, node.me, self.invitation, self.clock.wall_ms(), causes
        )

    async def run(self) -> None:
        """Log each warning when it begins, for ever."""
        said: list[str] = []
        while True:
            outside = self._certain() or self._suspected()
            warnings = [self.identity()["warning"], outside and f"not a member: {outside}"]
            for one in warnings:
                if one and one not in said:
                    logger.warning("%s", one)
            said = warnings
            await trio.sleep(_LOOK_S)
