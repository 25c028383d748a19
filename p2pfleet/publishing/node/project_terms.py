"""Check a job against its project's description: who may publish, and what a job may ask for."""

import trio

from p2pfleet.core.errors import P2pfleetError, suggest, usage_error
from p2pfleet.core.events import OffersWanted
from p2pfleet.core.model.ids import PeerId, peer_text
from p2pfleet.core.rules.hosts import HOST_NAME, members_key_in
from p2pfleet.core.state.node.state import NodeState
from p2pfleet.core.wire.messages import Description, Manifest
from p2pfleet.runtime.driver import Driver

ASK_EVERY_S = 1.0


async def check_listed(driver: Driver, within_s: float) -> None:
    """Raise :class:`P2pfleetError` if the project's volunteers would not run this node's jobs.

    A node that is not listed waits ``within_s`` for a newer description, or for a volunteer whose
    owner has allowed it by name.
    """
    node, members = driver.node, driver.node.membership
    if node.is_host:
        raise usage_error(
            "This node is a host of the project, and a host publishes no jobs.",
            "Run the command on the owner's or a listed publisher's machine.",
        )
    deadline = trio.current_time() + within_s
    while node.consent.description is not None and not node.consent.lists(node.me):
        if any(one.available for _, one in members.offers.values()):
            return
        if trio.current_time() >= deadline:
            project, me = node.consent.description.description, peer_text(node.me)
            contact = f" ({project.contact})" if project.contact else ""
            raise usage_error(
                f"This node is not a publisher of the project {project.name!r}, so its volunteers "
                "would not run the job.",
                f"Ask the project's owner{contact} to run: "
                f"p2pfleet project update --publisher {me}",
            )
        await driver.submit(OffersWanted())
        await trio.sleep(ASK_EVERY_S)


async def check_described(driver: Driver, within_s: float) -> None:
    """Wait for a closed project's description, which says from whom to keep a job's secret."""
    with trio.move_on_after(within_s):
        while driver.node.consent.description is None:
            await driver.changed()
        return
    raise P2pfleetError(
        "This node has not reached the project yet, so it cannot tell its members from its hosts.",
        suggest("Try again when '{}' shows a peer.", "status"),
    )


def secret_holders(node: NodeState, own_members_key: PeerId) -> list[PeerId]:
    """Return a closed project's members but its hosts, and the key of those that join later."""
    roster, project = node.roster, node.consent.description
    assert project is not None
    known = {*roster.entries, *roster.named, project.description.owner} - {
        node.me,
        *node.consent.hosts,
    }
    # A host could pass on the page that admits it, and withhold the description that names it.
    members = [p for p in known if roster.member(p) and not roster.name(p).startswith(HOST_NAME)]
    is_owner = node.me == project.description.owner
    later = own_members_key if is_owner else members_key_in(project.description.addresses)
    return sorted({*members, *filter(None, [later])})


def project_warnings(project: Description, manifest: Manifest, weights_bytes: int) -> list[str]:
    """Return how a job differs from what ``project`` has told its volunteers."""
    warnings = []
    if manifest.publisher not in project.publishers:
        warnings.append(
            "this node is not one of the project's publishers, so only volunteers that allowed it "
            "by name run the job. The owner lists it with: p2pfleet project update --publisher "
            + peer_text(manifest.publisher)
        )
    for what, size, stated, flag in (
        ("model is", manifest.model_bytes + weights_bytes, project.download_mb, "--download-mb"),
        ("units may use", manifest.limits.memory_bytes, project.memory_mb, "--memory-mb"),
    ):
        needed = -(-size // 2**20)
        if stated and needed > stated:
            warnings.append(
                f"the job's {what} {needed:,} MiB, but the project asks its volunteers for "
                f"{stated:,} MiB. The owner corrects that with: p2pfleet project update {flag} "
                f"{needed}"
            )
    return warnings
