"""Checks that a folder has a project, an identity of its own, and a place in a closed network."""

import time
from pathlib import Path

from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.doctor.finding import CheckContext, Finding
from p2pfleet.node.data_dir import DEFAULT_NETWORK, folder_option
from p2pfleet.node.notices import COPIED, copy_remedy, invitation_problem, join_remedy
from p2pfleet.system.clocks import utc_text


def project_advice(folder: Path) -> str:
    """Return how ``folder`` gets a project."""
    where = folder_option(folder)
    return (
        f"To help a project: p2pfleet join LINK{where}   To start one: p2pfleet project new NAME"
        f"{where}   With a network file: p2pfleet init --network FILE{where}"
    )


def project(context: CheckContext) -> list[Finding]:
    """Report a folder that is still on the network of a plain ``init``, which has no address."""
    config = context.config
    if config is None or config.network != DEFAULT_NETWORK or config.bootstrap:
        return []
    advice = project_advice(context.folder).partition("   With")[0]
    return [Finding("project", "warning", "this machine has no project yet", advice)]


def identity(context: CheckContext) -> list[Finding]:
    """Report a copy of the identity, which only a running node can notice."""
    status = context.status
    if status is None or "identity" not in status or not status["identity"]["copied"]:
        return []
    advice = copy_remedy(context.folder, status["network"]["closed"])
    return [Finding("identity", "problem", COPIED, advice)]


def admission(context: CheckContext) -> list[Finding]:
    """Report whether a stopped node of a closed network is a member, or can still become one."""
    config = context.config
    if context.status is not None or config is None or not config.network.terms.closed:
        return []
    try:
        return [_stored_admission(config)]
    except P2pfleetError:  # the checks of the folder and of the start report it
        return []


def _stored_admission(config: NodeConfig) -> Finding:
    from p2pfleet.adapters.store.identity import load_identity, peer_of
    from p2pfleet.adapters.store.sqlite_store import stored_membership
    from p2pfleet.node.app import own_admission
    from p2pfleet.node.restore import restored_roster

    name, folder, now_ms = "membership", config.data_dir, time.time_ns() // 10**6
    me = peer_of(load_identity(folder / "identity.key"))
    roster = restored_roster(config.network, stored_membership(folder / "node.sqlite"), now_ms)
    if roster.member(me):
        return Finding(name, "ok", "a member, as far as this folder knows")
    own = own_admission(config)
    if problem := invitation_problem(roster, me, None if own is None else own.invitation, now_ms):
        return Finding(name, "problem", problem, join_remedy(folder))
    if own is None or me in roster.entries:
        # The owner may have listed the node since it last ran.
        return Finding(name, "warning", roster.outside(me))
    return Finding(
        name, "warning", "not admitted yet",
        f"Start the node by {utc_text(own.invitation.expires_ms)}, when its invitation expires.",
    )  # fmt: skip
