"""The control methods on peers: connections, members, reputations and credit."""

from __future__ import annotations

from functools import cache
from pathlib import Path
from typing import Literal

import trio

from p2pfleet.config.network_file import NETWORK_FILE, load_network
from p2pfleet.core import events as ev
from p2pfleet.core.errors import Malformed, P2pfleetError, suggest, usage_error
from p2pfleet.core.model.ids import JobId, PeerId, parse_peer, peer_text
from p2pfleet.core.rules.required import Required
from p2pfleet.node.project.owner.impact import ask_impact
from p2pfleet.node.receipts import credit_view, export_receipts
from p2pfleet.node.rpc import rpc
from p2pfleet.node.service import NodeService
from p2pfleet.ports.replies.peers import (
    BanView,
    CreditView,
    EventView,
    Member,
    PeerView,
    RecordView,
)
from p2pfleet.ports.replies.requirement import Impact
from p2pfleet.publisher.own_machines import own_machines
from p2pfleet.runtime.crypto.membership import opened_pages
from p2pfleet.runtime.crypto.requirements import opened_requirement
from p2pfleet.runtime.reputation_history import history_view, last_changes
from p2pfleet.runtime.views.peers import ban_view, peer_view, record_view, story_view


class PeerMethods:
    """Its methods raise :class:`P2pfleetError`."""

    def __init__(self, node: NodeService) -> None:
        self.config = node.config
        self.driver = node.driver
        self.store = node.store
        self.network = node.network
        self.clock = node.clock
        self.jobs = node.jobs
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
            if peer in self.driver.node.standing.workers:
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
    async def names(self) -> dict[str, str]:
        """Return the display names that volunteers have told this node, by peer id."""
        return self.keeper.names.view()

    @rpc
    async def reputation(self, peer: str | None = None) -> list[RecordView]:
        """List all reputations, best first; or that of ``peer``, with every update to it."""
        standing, wall_ms = self.driver.node.standing, self.clock.wall_ms()
        peers = standing.peers() if peer is None else [given_peer(peer)]
        views = {one: record_view(standing, one, wall_ms) for one in peers}
        await self.driver.durable_unless_stalled()

        def read() -> list[list[tuple[JobId, int, str, int]]]:
            return [last_changes(self.store, one, views[one]["contradicted"] > 0) for one in views]

        names, size = self.keeper.names.view(), cache(self._batch_size)

        def events(updates: list[tuple[JobId, int, str, int]]) -> list[EventView]:
            return story_view([(job, n * size(job), kind, at) for job, n, kind, at in updates])

        for view, changes in zip(views.values(), await trio.to_thread.run_sync(read), strict=True):
            view["name"], view["changes"] = names.get(view["peer"], ""), events(changes)
            if peer is not None:
                view["events"] = events(self.store.story(given_peer(peer)))
        return sorted(views.values(), key=lambda view: (-view["score"], view["peer"]))

    def _batch_size(self, job: JobId) -> int:
        try:
            return self.jobs.outcomes.batching(job).size or 1
        except P2pfleetError:  # the job is gone
            return 1

    @rpc
    async def reputation_history(self) -> list[RecordView]:
        """List all reputations, each with its score over time."""
        return await trio.to_thread.run_sync(history_view, self.store, await self.reputation())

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


def given_peer(text: str) -> PeerId:
    """Parse a peer id that a caller gave. Raises :class:`P2pfleetError`."""
    try:
        return parse_peer(text)
    except Malformed as error:
        raise usage_error(
            f"{text[:80]!r} is not a peer id: {error}.", suggest("See `{}`.", "peers")
        ) from error
