"""The control methods on peers: connections, members, reputations and credit."""

from pathlib import Path
from typing import Literal

import trio

from p2pfleet.config.network_file import NETWORK_FILE, load_network
from p2pfleet.core import events as ev
from p2pfleet.core.errors import suggest, usage_error
from p2pfleet.core.model.ids import PeerId, given_peer, peer_text
from p2pfleet.core.rules.required import Required
from p2pfleet.node.project.owner.impact import ask_impact
from p2pfleet.node.receipts import credit_view, export_receipts
from p2pfleet.node.rpc import rpc
from p2pfleet.node.service import NodeService
from p2pfleet.ports.replies.peers import (
    BanView,
    CreditView,
    Member,
    PeerView,
)
from p2pfleet.ports.replies.requirement import Impact
from p2pfleet.publishing.node.own_machines import own_machines
from p2pfleet.runtime.crypto.membership import opened_pages
from p2pfleet.runtime.crypto.requirements import opened_requirement
from p2pfleet.runtime.views.peers import ban_view, peer_view


class PeerMethods:
    """Its methods raise :class:`P2pfleetError`."""

    def __init__(self, node: NodeService) -> None:
        self.config = node.config
        self.driver = node.driver
        self.store = node.store
        self.network = node.network
        self.clock = node.clock
        self.keeper = node.keeper
        self.figures = node.figures

    @rpc
    async def peers(self) -> list[PeerView]:
        """List the connected peers."""
        return [peer_view(self.driver.node, one) for one in self.network.peers()]

    @rpc
    async def bans(self) -> list[BanView]:
        """List the bans in force, newest first."""
        return [ban_view(ban) for ban in self.network.bans()]

    @rpc
    async def unban(self, who: str) -> None:
        """Lift the ban of a peer id or an address, and forget the offences behind it."""
        if not self.network.unban(who if "." in who or ":" in who else given_peer(who)):
            raise usage_error(
                f"{who[:80]!r} is not banned.", suggest("See `{}`.", "peers --banned")
            )

    @rpc
    async def members(self) -> list[Member]:
        """List the known members of a closed network, including those that its owner removed."""
        roster = self.driver.node.roster

        def member(peer: PeerId, how: Literal["owner", "listed", "invited"]) -> Member:
            row = Member(
                peer=peer_text(peer), name=roster.name(peer), admitted=roster.member(peer), how=how
            )
            if peer in self.driver.node.reputations.workers:
                row["worker"] = True
            if by := roster.named.get(peer):
                row["invitation_key"] = peer_text(by.admission.key)
            return row

        return [
            *([] if roster.terms.signer is None else [member(roster.terms.signer, "owner")]),
            *(member(peer, "listed") for peer in roster.entries),
            *(member(peer, "invited") for peer in roster.named if peer not in roster.entries),
        ]

    @rpc
    async def reload_network(self) -> None:
        """Adopt the owner's signed requirement, member pages and description from their files."""
        file, me = self.config.data_dir / NETWORK_FILE, self.driver.node.me
        network = await trio.to_thread.run_sync(load_network, file)
        if network.id != self.config.network.id:
            raise usage_error(
                f"{file} now describes a different network.", "Restore the original file."
            )
        await self.keeper.reload()  # first, since a new key may have signed the rest
        if network.requirement is not None:
            requirement = await trio.to_thread.run_sync(opened_requirement, network)
            await self.driver.carry_out(ev.RequirementReceived(me, requirement))
        for page in await trio.to_thread.run_sync(opened_pages, network):
            await self.driver.carry_out(ev.MembersReceived(me, page))
        await self.driver.carry_out(await trio.to_thread.run_sync(own_machines, file.parent))

    @rpc
    async def requirement_impact(self, release: str, onnxruntime: str) -> Impact:
        """Count the machines and tabs that these minimum versions would stop."""
        return await ask_impact(self.driver, self.clock, Required(release, onnxruntime))

    @rpc
    async def credit(
        self, publishers: tuple[str, ...] = (), export: str | None = None
    ) -> CreditView:
        """Sum the receipts of ``publishers``, or of all; or write them to the file ``export``."""
        chosen = [given_peer(each) for each in publishers]
        if export is not None:
            await self.driver.durable_or_raise()  # the file must have every receipt
            count = await trio.to_thread.run_sync(export_receipts, self.store, Path(export), chosen)
            return {"exported": count}
        await self.driver.durable_unless_stalled()
        amounts, me = await self.figures.amounts(), self.driver.node.me
        return await trio.to_thread.run_sync(credit_view, self.store, me, chosen, amounts)
