"""The control socket's methods for a project's volunteers and their bans."""

import logging
import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path

import trio
from msgspec.structs import replace

from p2pfleet.core import events as ev
from p2pfleet.core.errors import Malformed, P2pfleetError, usage_error
from p2pfleet.core.model.ids import Millis, PeerId, parse_peer, peer_text
from p2pfleet.core.rules.hosts import hosts_in, kept_before
from p2pfleet.core.state.peers.succession import generation
from p2pfleet.core.wire import messages as ms
from p2pfleet.core.wire.verified import VerifiedBanList, VerifiedDescription
from p2pfleet.node.project.owner.bans import (
    OWNER_BANS_FILE,
    VISITORS_MAX,
    Bans,
    bans_file,
    bans_in,
    owner_bans_file,
    with_ban,
    without_ban,
)
from p2pfleet.node.project.owner.kept import KeptRecords, adopted_file
from p2pfleet.node.project.owner.names import Names
from p2pfleet.node.rpc import rpc
from p2pfleet.node.tabs.ban_gate import BanGate
from p2pfleet.ports.clock import Clock
from p2pfleet.ports.replies.peers import (
    BlockView,
    Conduct,
    ProjectBan,
    VolunteersView,
    VolunteerView,
)
from p2pfleet.runtime.crypto.signing import open_sealed
from p2pfleet.runtime.driver import Driver
from p2pfleet.runtime.job_warnings import silent_volunteers

log = logging.getLogger(__name__)

REVIEW_S = 2.0
"""How often a host looks at its visitors, and a failed review is repeated."""
KEYS_TOLD_MAX = 1024


class BanService:
    """Saves the bans, and applies them to the core, the gateway and the public names.

    The project's owner also signs its bans for the hosts and publishers (``protocol/bans.md``).
    Those apply them beside their own; a publisher only with ``follows_owner``. Methods raise
    :class:`P2pfleetError`.
    """

    def __init__(
        self,
        folder: Path,
        driver: Driver,
        names: Names,
        gate: BanGate,
        clock: Clock,
        follows_owner: bool = True,
        last_results: Callable[[], Mapping[PeerId, int | None]] = dict,
    ) -> None:
        self._driver, self._names, self._gate, self._clock = driver, names, gate, clock
        self._file, self._list_file = bans_file(folder), owner_bans_file(folder)
        self._follows_owner, self._last_results = follows_owner, last_results
        self._bans: Bans | None = None
        self._list: VerifiedBanList | None = None
        self._saved: VerifiedBanList | None = None
        self._folder, self.kept = folder, KeptRecords(folder)
        self._described: VerifiedDescription | None = None
        self._kept_list: VerifiedBanList | None = None
        self._changing, self._wake = trio.Lock(), trio.Event()
        driver.on_bans = lambda: self._wake.set()  # noqa: PLW0108  # the event is replaced

    async def load(self) -> None:
        """Apply the saved bans. Call it before the jobs are restored."""
        self._bans = await trio.to_thread.run_sync(self._file.load)
        if sealed := await trio.to_thread.run_sync(self._list_file.load):
            with suppress(Malformed):  # the owner or a host delivers it again
                found = open_sealed(sealed)
                self._list = self._saved = found if isinstance(found, VerifiedBanList) else None
        await self._apply()

    async def run(self) -> None:
        """Follow the owner's list and the hosts' visitors, once the node is restored."""
        node = self._driver.node
        if self._list is not None and node.is_host:
            await trio.to_thread.run_sync(self._begin_history, self._list)
        if self._list is not None:
            await self._driver.carry_out(ev.BanListReceived(node.me, self._list))
        while True:
            self._wake, pause_s = trio.Event(), REVIEW_S if node.is_host else math.inf
            try:
                await self.review()
            except P2pfleetError as error:
                log.warning("the bans are not up to date: %s", error)
                pause_s = 30 * REVIEW_S
            with trio.move_on_after(pause_s):
                await self._wake.wait()

    async def review(self) -> None:
        """Save and apply the list that the core holds. As a host, tell where visitors come from."""
        node = self._driver.node
        async with self._changing:
            if node.ban_lists.of_owner != self._list:
                self._list = node.ban_lists.of_owner
                await self._apply()
            if self._list is not None and self._list != self._saved:
                if node.is_host:
                    await trio.to_thread.run_sync(
                        self.kept.record, self._list, self._clock.wall_ms()
                    )
                await trio.to_thread.run_sync(self._list_file.save, self._list.sealed)
                self._saved = self._list
            if self._owns and self._bans is None and self._list is not None:
                await self._change(bans_in(self._list.bans))  # its own file is lost
            elif self._owns and self._bans is not None:
                await self._change(self._bans)
            if node.consent.retired:
                await self._follow_recovery()
        if node.is_host and node.ban_lists.host_blocks.get(node.me) != (
            blocks := self._own_blocks()
        ):
            await self._driver.carry_out(ev.BlocksReceived(node.me, blocks))

    def _begin_history(self, saved: VerifiedBanList) -> None:
        """Begin an empty history with the saved list, whose file tells when it arrived."""
        with suppress(OSError, P2pfleetError):
            if not self.kept.times():
                self.kept.record(
                    saved, (self._folder / OWNER_BANS_FILE).stat().st_mtime_ns // 10**6
                )

    async def _follow_recovery(self) -> None:
        """As a host, apply the bans that a recovery keeps; as the owner, take them over once."""
        node, known = self._driver.node, self._driver.node.consent.description
        if known is not None and known != self._described and (node.is_host or self._owns):
            before_ms, now_ms = kept_before(known.description.addresses), self._clock.wall_ms()
            await trio.to_thread.run_sync(
                self.kept.follow, generation(known.changes), node.consent.retired, before_ms, now_ms
            )
            self._kept_list, self._described = await trio.to_thread.run_sync(self.kept.bans), known
            await self._apply()
            if self._kept_list is not None:
                await self._driver.carry_out(
                    ev.BanListReceived(node.me, self._kept_list, before_ms)
                )
        if self._owns and node.ban_lists.of_earlier_key is not None:
            file, listed = adopted_file(self._folder), node.ban_lists.of_earlier_key.bans
            adopted = await trio.to_thread.run_sync(file.load)
            if adopted is not None and adopted < listed.sequence:
                own = {one.who: one for one in self._bans or ()}
                bans = (*(one for one in bans_in(listed) if one.who not in own), *own.values())
                if (extra := len(bans) - ms.BANS_MAX) > 0:
                    log.warning("%d earlier bans exceed the limit of %d", extra, ms.BANS_MAX)
                with trio.CancelScope(shield=True):
                    await self._change(bans[-ms.BANS_MAX :])
                    await trio.to_thread.run_sync(file.save, listed.sequence)

    @property
    def _owns(self) -> bool:
        node = self._driver.node
        return node.consent.description is not None and node.consent.signer == node.me

    @property
    def _owners(self) -> Bans:
        """The bans of the project's owner that bind this node, if that is another."""
        node, listed = self._driver.node, self._list or self._kept_list
        if listed is None or listed.bans.owner == node.me:
            return ()
        return bans_in(listed.bans) if self._follows_owner or node.is_host else ()

    def _own_blocks(self) -> ms.Blocks:
        """Describe this gateway's visitors within the message's limits, connected blocks first."""
        tabs, room, blocks = self._gate.tabs(), KEYS_TOLD_MAX, []
        known = sorted(self._gate.keys_by_block().items(), key=lambda one: -tabs[one[0]])
        for block, keys in known[: ms.BLOCKS_MAX]:
            newest = keys[::-1][: min(room, ms.BLOCK_KEYS_MAX)]
            room -= len(newest)
            blocks.append(ms.BlockTabs(block, tabs[block], tuple(newest)))
        return ms.Blocks(tuple(blocks))

    def _visitors(self) -> tuple[Counter[str], dict[str, list[PeerId]]]:
        """Return the connected tabs and the recent keys of each block, here and at the hosts."""
        node, tabs, keys = self._driver.node, self._gate.tabs(), self._gate.keys_by_block()
        for host, told in node.ban_lists.host_blocks.items():
            for one in told.blocks if host != node.me else ():
                tabs[one.block] += one.tabs * node.membership.here(host)
                keys.setdefault(one.block, []).extend(one.keys)
        return tabs, keys

    @rpc
    async def volunteers(self) -> VolunteersView:
        """List the known volunteers, the visitors' blocks, and the bans, newest first."""
        last_results = await trio.to_thread.run_sync(self._last_results)
        node, names = self._driver.node, self._names.view(hidden=True)
        agreed: Counter[PeerId] = Counter()
        contradicted: Counter[PeerId] = Counter()
        for (_, peer), record in node.reputations.current.items():
            agreed[peer] += record.agreed
            contradicted[peer] += record.contradicted
        own = self._bans or ()
        banned = {one.who for one in (*own, *self._owners)}

        def row(who: str, keys: Iterable[PeerId]) -> Conduct:
            return {
                "agreed": sum(agreed[key] for key in keys),
                "contradicted": sum(contradicted[key] for key in keys),
                "banned": who in banned,
            }

        silent = self._silent()
        peers = {*node.membership.candidates(), *map(parse_peer, (*names, *silent)), *last_results}
        for job in node.jobs.values():
            if job.own:  # also those whose frames others forward
                peers.update(job.settlement.answered.keys() - job.settlement.gateways.keys())
        volunteers: list[VolunteerView] = [
            {
                "peer": text,
                "name": names.get(text, ""),
                "connected": node.membership.here(peer),
                **row(text, [peer]),  # type: ignore[typeddict-item]  # mypy wants silent_s in it
                "last_result_ms": last_results.get(peer),
            }
            for peer in peers - {node.me}
            for text in [peer_text(peer)]
        ]
        for listed in volunteers:
            if listed["peer"] in silent:
                listed["silent_s"] = silent[listed["peer"]]
        tabs, keys_by_block = self._visitors()
        blocks: list[BlockView] = [
            {"block": block, "tabs": tabs[block], **row(block, keys)}
            for block, keys in keys_by_block.items()
        ]
        volunteers.sort(
            key=lambda one: (-(one["contradicted"] or 0), not one["connected"], one["peer"])
        )
        blocks.sort(key=lambda one: (-(one["contradicted"] or 0), -one["tabs"], one["block"]))
        bans = [one.view() for one in reversed(own)]
        bans += [{**one.view(), "by_owner": True} for one in self._owners]
        return {"volunteers": volunteers, "blocks": blocks, "bans": bans}

    def _silent(self) -> dict[str, int]:
        """Return the silent volunteers of own jobs, each with the seconds without a result."""
        node = self._driver.node
        return {
            one["peer"]: one["seconds"]
            for job in node.jobs.values()
            if job.own
            for one in silent_volunteers(node, job, Millis(self._clock.monotonic_ms()))
        }

    @rpc
    async def project_ban(self, who: str, reason: str = "") -> ProjectBan:
        """Ban a volunteer or a block; see :func:`with_ban`."""
        async with self._changing:
            me, names = peer_text(self._driver.node.me), self._names.view(hidden=True)
            bans, ban = with_ban(self._bans or (), who, reason, names, me, self._clock.wall_ms())
            await self._change(bans)
        return ban.view()

    @rpc
    async def project_unban(self, who: str) -> ProjectBan:
        """Lift a ban; see :func:`without_ban`."""
        async with self._changing:
            own = self._bans or ()
            bans, ban = without_ban((*own, *self._owners), who)
            if ban not in own:
                raise usage_error(
                    f"the project's owner has banned {ban.who}, and only the owner can lift that.",
                    "To ignore all of the owner's bans, set 'owner_bans = false' in node.toml.",
                )
            await self._change(bans[: len(own) - 1])
        return ban.view()

    @rpc
    async def hosts_without_bans(self) -> list[str]:
        """List the pages of the hosts that have not confirmed this owner's latest bans."""
        await self.review()
        node = self._driver.node
        if node.consent.description is None or node.ban_lists.of_owner is None or not self._owns:
            return []
        hosts = hosts_in(node.consent.description.description.addresses)
        sequence = node.ban_lists.of_owner.bans.sequence
        return [host.page for host in hosts if node.ban_lists.at_hosts.get(host.peer) != sequence]

    async def _change(self, bans: Bans) -> None:
        with trio.CancelScope(shield=True):  # what is saved must also be in force
            bans = self._with_visitors(bans)
            if bans != self._bans:
                await trio.to_thread.run_sync(self._file.save, bans)
                self._bans = bans
                await self._apply()
            if self._owns:
                await self._sign(bans)

    async def _sign(self, bans: Bans) -> None:
        """Sign the owner's list, unless the one in force says the same."""
        node = self._driver.node
        visitors = (parse_peer(key) for one in reversed(bans) for key in one.visitors)
        body = ms.BanList(
            node.network,
            node.me,
            self._clock.wall_ms(),
            tuple(parse_peer(one.peer) for one in bans if one.peer),
            tuple(visitors)[: ms.BANNED_VISITORS_MAX],
            tuple(one.block for one in bans if one.block),
        )
        if node.ban_lists.of_owner is not None:
            known = node.ban_lists.of_owner.bans
            if known == replace(body, sequence=known.sequence):
                return
            body = replace(body, sequence=max(body.sequence, known.sequence + 1))
        await self._driver.publish(body)

    def _with_visitors(self, bans: Bans) -> Bans:
        """Give each block's ban the keys that can still have votes, the newest bans first."""
        recent, room, result = self._visitors()[1], VISITORS_MAX, []
        voters = {p for job in self._driver.node.jobs.values() for p in job.settlement.gateways}
        for ban in reversed(bans):
            keys = {*voters.intersection(map(parse_peer, ban.visitors)), *recent.get(ban.who, ())}
            kept = sorted(keys, key=lambda key: (key not in voters, key))[:room]
            room -= len(kept)
            result.append(replace(ban, visitors=tuple(map(peer_text, kept))))
        return tuple(reversed(result))

    async def _apply(self) -> None:
        node, bans = self._driver.node, (*(self._bans or ()), *self._owners)
        if self._bans is None and not bans and node.ban_lists.applied is None:
            return
        volunteers = tuple(sorted({parse_peer(one.peer) for one in bans if one.peer} - {node.me}))
        visitors = tuple(sorted({parse_peer(key) for one in bans for key in one.visitors}))
        self._names.hidden = frozenset(volunteers)
        self._gate.ban([one.block for one in bans if one.block], (*volunteers, *visitors))
        await self._driver.carry_out(ev.BansChanged(volunteers, visitors))
