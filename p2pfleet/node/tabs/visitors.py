"""Serve the visitors of a project's page: give each tab a key, and offer it to the core."""

import logging
import math
import secrets
import time
from collections import Counter
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Any, Final

import trio

from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core import events as ev
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.model.puzzle import PREFIX, fits
from p2pfleet.core.rules.subnets import block_of
from p2pfleet.durable_file import os_errors_explained
from p2pfleet.node.project.figures.visitors import VisitorFigures
from p2pfleet.node.tabs.ban_gate import BanGate
from p2pfleet.node.tabs.block_file import BlockFile
from p2pfleet.node.tabs.outlook import Outlook
from p2pfleet.ports.replies.public import Tabs
from p2pfleet.ports.sandbox import Sandbox
from p2pfleet.ports.tabs import Tab, TabRefused
from p2pfleet.runtime.crypto.visitor_keys import VisitorKey
from p2pfleet.runtime.driver import Driver
from p2pfleet.runtime.executor.tabs.tab_admission import retry_waits
from p2pfleet.runtime.executor.tabs.visitors import VisitorRuns
from p2pfleet.system import channel

log = logging.getLogger(__name__)

RESUME_S: Final = 600.0
"""How long after its last connection a tab gets the same key again."""
OWN_KEYS_MAX: Final = 128
KEYS_A_TAB: Final = 10
"""Limits on the keys that can be resumed: of one block, and for each of ``visitors_max``."""
PUZZLE_S: Final = 600.0
SAVE_S: Final = 1.0


@dataclass
class _Session:
    """A visitor's key. ``lock`` is held by the connection that uses it, which ``scope`` ends."""

    key: VisitorKey
    block: str
    used_at: float = math.inf
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    lock: trio.StrictFIFOLock = field(default_factory=trio.StrictFIFOLock)


class Visitors:
    """The gateway of one node. It serves nobody unless ``config.visitors`` is set."""

    def __init__(
        self, config: NodeConfig, driver: Driver, runs: VisitorRuns, sandbox: Sandbox
    ) -> None:
        self._config, self._driver, self._runs, self._sandbox = config, driver, runs, sandbox
        self._sessions: dict[str, _Session] = {}
        self._tabs: dict[PeerId, Tab] = {}
        self._outlook = Outlook(driver.node, runs.judge_table)
        self._figures: VisitorFigures | None = None
        self._pruned_at = -math.inf
        self._serving = self._engine_failed = False
        self.gate = BanGate(lambda: driver.visitor_keys)

    def count_with(self, figures: VisitorFigures) -> None:
        """Show each tab what it has computed, and its job's progress."""
        self._figures, self._runs.on_computed = figures, figures.computed

    def view(self) -> Tabs | None:
        """Describe the gateway for JSON; ``None`` unless it serves visitors."""
        if not self._serving:
            return None
        online, outlook = len(self._driver.node.gateway.visits), self._outlook
        return Tabs(online, outlook.download_bytes(), self._engine_failed, outlook.no_job_suits)

    async def run(self, *, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
        """Serve tabs on the data folder's socket until cancelled, and again after a failure."""
        from p2pfleet.adapters import browser

        self._runs.admission = browser.admission(self._sandbox)
        task_status.started()
        blocks = BlockFile(self._config.data_dir)
        await self._driver.submit(await blocks.load())
        try:
            for wait_s in retry_waits():
                try:
                    await self._listen(blocks)
                except P2pfleetError as error:
                    log.warning("visitors cannot compute; next attempt in %d s: %s", wait_s, error)
                self._serving = False
                await trio.sleep(wait_s)
        finally:
            self._serving = False
            with trio.CancelScope(shield=True):
                await self._save(blocks)

    async def _listen(self, blocks: BlockFile) -> None:
        from p2pfleet.adapters import browser

        settings = browser.TabsConfig(
            visitors=True,
            title=self._title,
            download_bytes=self._outlook.download_bytes,
            tabs_max=self._config.visitors_max,
            on_engine=self._note_engine,
        )
        file = self._config.data_dir / browser.VISITORS_SOCKET
        with ExitStack() as stack:
            with os_errors_explained(file):
                listener = stack.enter_context(channel.listen(file))
            async with browser.serve_tabs(self.serve, listener, settings):
                self._serving = True
                while True:
                    await self.tell_tabs()
                    await trio.sleep(SAVE_S)
                    await self._save(blocks)

    async def tell_tabs(self) -> None:
        """Tell each tab what to say while it has no unit, and its figures."""
        if self._figures is not None:
            await self._figures.refresh(self._driver.visitor_keys)
        await self._outlook.refresh(time.time_ns() // 10**6)
        for peer, tab in self._tabs.items():
            tab.show(*self._outlook.notice(peer, tab))
            if self._figures is not None and (figures := self._figures.of(peer)):
                tab.show_figures(figures)

    def _title(self) -> str:
        described = self._driver.node.consent.description
        return described.description.name if described else self._config.network.parameters.name

    def _note_engine(self, fetched: bool) -> None:
        self._engine_failed = not fetched

    async def _save(self, file: BlockFile) -> None:
        blocks = self._driver.node.gateway.blocks
        await file.save(blocks.secret, blocks.current(time.time_ns() // 10**6))

    async def serve(self, tab: Tab) -> None:
        """Let a tab compute under its key, until it closes or another tab presents its token."""
        self.gate.check(tab.address)
        self._prune()
        session = self._sessions.get(tab.secret) or await self._new_session(tab)
        session.scope.cancel()
        session.scope, session.used_at = trio.CancelScope(), math.inf
        scope = session.scope
        try:
            with scope, self.gate.visit(session.key.peer, tab.address):
                async with session.lock:
                    await self._offer(session.key, tab)
        finally:
            if session.scope is scope:
                session.used_at = trio.current_time()
        raise TabRefused("This tab continues in another window.")

    async def _offer(self, key: VisitorKey, tab: Tab) -> None:
        address = f"/ip{6 if ':' in tab.address else 4}/{tab.address}"
        ready = ev.VisitorReady(key.peer, address, tab.memory_bytes, tab.download_bytes)
        self._runs.attach(key.peer, tab)
        self._tabs[key.peer] = tab
        tab.show(*self._outlook.notice(key.peer, tab))
        try:
            while True:
                told = tab.ready
                await self._driver.submit(ready if told else ev.VisitorGone(key.peer))
                if tab.ready == told:
                    await tab.changed()
        finally:
            self._runs.detach(key.peer)
            del self._tabs[key.peer]
            with trio.move_on_after(1, shield=True):
                await self._driver.submit(ev.VisitorGone(key.peer))

    async def _new_session(self, tab: Tab) -> _Session:
        block, terms, key = block_of(tab.address), self._config.network.terms, VisitorKey()
        self._displaced(block)
        if not fits(terms, key.peer):
            with trio.move_on_after(PUZZLE_S):
                key = key.plus(await tab.solve(PREFIX + terms.id, key.peer, terms.puzzle_bits))
            if not fits(terms, key.peer):
                raise TabRefused("This browser did not solve the project's key puzzle.")
        if displaced := self._displaced(block):
            del self._sessions[displaced]
        token = secrets.token_urlsafe(24)
        session = self._sessions[token] = _Session(key, block)
        self._driver.visitor_keys[key.peer] = key
        tab.remember(token)
        return session

    def _displaced(self, block: str) -> str:
        """Return the token that a new key of ``block`` replaces; empty if there is room.

        That is an unused one of the block with the most keys, so no block locks others out.

        Raises:
            TabRefused: The block has had its share.
        """
        sessions = self._sessions
        keys = Counter(one.block for one in sessions.values())
        if keys[block] < OWN_KEYS_MAX:
            if len(sessions) < KEYS_A_TAB * self._config.visitors_max:
                return ""
            unused = [
                (-keys[one.block], one.used_at, token)
                for token, one in sessions.items()
                if one.used_at < math.inf and keys[one.block] > keys[block]
            ]
            if unused:
                return min(unused)[-1]
        raise TabRefused("Too many tabs have started on your network. Try again in ten minutes.")

    def _prune(self) -> None:
        """Forget the tokens that have expired, and the keys that no open job can still need."""
        now, node, keys = trio.current_time(), self._driver.node, self._driver.visitor_keys
        if now < self._pruned_at + RESUME_S / 100:
            return
        self._pruned_at = now
        self._sessions = {
            k: one for k, one in self._sessions.items() if now < one.used_at + RESUME_S
        }
        needed = {one.key.peer for one in self._sessions.values()}.union(node.gateway.visits)
        needed.update(*(job.visitors.workers for job in node.jobs.values() if job.visitors))
        for peer in keys.keys() - needed:
            del keys[peer]
