"""The control socket's methods for a project's volunteers and their bans."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from pathlib import Path

import trio
from msgspec.structs import replace

from p2pfleet.core import events as ev
from p2pfleet.core.model.ids import PeerId, parse_peer, peer_text
from p2pfleet.node.owner.bans import VISITORS_MAX, Bans, bans_file, with_ban, without_ban
from p2pfleet.node.owner.names import Names
from p2pfleet.node.rpc import rpc
from p2pfleet.node.tabs.ban_gate import BanGate
from p2pfleet.ports.clock import Clock
from p2pfleet.runtime.driver import Driver
from p2pfleet.runtime.replies.peers import (
    BlockView,
    Conduct,
    ProjectBan,
    VolunteersView,
    VolunteerView,
)


class BanService:
    """Saves the bans, and applies them to the core, the gateway and the public names.

    Methods raise :class:`P2pfleetError`.
    """

    def __init__(
        self, folder: Path, driver: Driver, names: Names, gate: BanGate, clock: Clock
    ) -> None:
        self._driver, self._names, self._gate, self._clock = driver, names, gate, clock
        self._file = bans_file(folder)
        self._bans: Bans = ()
        self._changing = trio.Lock()

    async def load(self) -> None:
        """Apply the saved bans. Call it before the jobs are restored."""
        saved = await trio.to_thread.run_sync(self._file.load)
        if saved is not None:
            await self._apply(saved)

    @rpc
    async def volunteers(self) -> VolunteersView:
        """List the known volunteers, the visitors' blocks, and the bans, newest first."""
        node, names = self._driver.node, self._names.view(hidden=True)
        agreed: Counter[PeerId] = Counter()
        contradicted: Counter[PeerId] = Counter()
        for (_, peer), record in node.standing.current.items():
            agreed[peer] += record.agreed
            contradicted[peer] += record.contradicted
        banned = {one.who for one in self._bans}

        def row(who: str, keys: Iterable[PeerId]) -> Conduct:
            return {
                "agreed": sum(agreed[key] for key in keys),
                "contradicted": sum(contradicted[key] for key in keys),
                "banned": who in banned,
            }

        peers = {*node.membership.candidates(), *map(parse_peer, names)}
        for job in node.jobs.values():
            if job.own:  # also those whose frames others forward
                peers.update(job.settlement.answered.keys() - job.settlement.gateways.keys())
        volunteers: list[VolunteerView] = [
            {
                "peer": text,
                "name": names.get(text, ""),
                "connected": node.membership.here(peer),
                **row(text, [peer]),
            }
            for peer in peers - {node.me}
            for text in [peer_text(peer)]
        ]
        tabs = self._gate.tabs()
        blocks: list[BlockView] = [
            {"block": block, "tabs": tabs[block], **row(block, keys)}
            for block, keys in self._gate.keys_by_block().items()
        ]
        volunteers.sort(
            key=lambda one: (-(one["contradicted"] or 0), not one["connected"], one["peer"])
        )
        blocks.sort(key=lambda one: (-(one["contradicted"] or 0), -one["tabs"], one["block"]))
        bans = [one.view() for one in reversed(self._bans)]
        return {"volunteers": volunteers, "blocks": blocks, "bans": bans}

    @rpc
    async def project_ban(self, who: str, reason: str = "") -> ProjectBan:
        """Ban a volunteer or a block; see :func:`with_ban`."""
        async with self._changing:
            me, names = peer_text(self._driver.node.me), self._names.view(hidden=True)
            bans, ban = with_ban(self._bans, who, reason, names, me, self._clock.wall_ms())
            await self._change(bans)
        return ban.view()

    @rpc
    async def project_unban(self, who: str) -> ProjectBan:
        """Lift a ban; see :func:`without_ban`."""
        async with self._changing:
            bans, ban = without_ban(self._bans, who)
            await self._change(bans)
        return ban.view()

    async def _change(self, bans: Bans) -> None:
        with trio.CancelScope(shield=True):  # what is saved must also be in force
            bans = self._with_visitors(bans)
            await trio.to_thread.run_sync(self._file.save, bans)
            await self._apply(bans)

    def _with_visitors(self, bans: Bans) -> Bans:
        """Give each block's ban the keys that can still have votes, the newest bans first."""
        recent, room, result = self._gate.keys_by_block(), VISITORS_MAX, []
        voters = {p for job in self._driver.node.jobs.values() for p in job.settlement.gateways}
        for ban in reversed(bans):
            keys = {*voters.intersection(map(parse_peer, ban.visitors)), *recent.get(ban.who, ())}
            kept = sorted(keys, key=lambda key: (key not in voters, key))[:room]
            room -= len(kept)
            result.append(replace(ban, visitors=tuple(map(peer_text, kept))))
        return tuple(reversed(result))

    async def _apply(self, bans: Bans) -> None:
        self._bans = bans
        volunteers = tuple(sorted(parse_peer(one.peer) for one in bans if one.peer))
        visitors = tuple(sorted({parse_peer(key) for one in bans for key in one.visitors}))
        self._names.hidden = frozenset(volunteers)
        self._gate.ban([one.block for one in bans if one.block], (*volunteers, *visitors))
        await self._driver.carry_out(ev.BansChanged(volunteers, visitors))
