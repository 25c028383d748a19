"""Keep a running node's project files in step with its core, and with the owner's addresses."""

import logging
import math
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any
from urllib.parse import urlsplit

import trio

from p2pfleet import __version__
from p2pfleet.config.addresses import check_bootstrap, on_loopback
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.core.model.ids import PeerId, peer_text
from p2pfleet.core.model.network import network_id
from p2pfleet.core.rules.hosts import hosts_in
from p2pfleet.core.rules.required import required_in
from p2pfleet.core.wire.messages import PROJECT_ADDRESSES_MAX, Description
from p2pfleet.node.project.description import (
    PROJECT_FILE,
    Project,
    keep_project,
    read_project,
    sign_project,
)
from p2pfleet.node.project.description.document import key_change_text
from p2pfleet.node.project.description.page_routes import page_routes
from p2pfleet.node.project.description.release import with_release, without_release
from p2pfleet.node.project.owner.entry_points import record_published
from p2pfleet.node.project.owner.names import Names
from p2pfleet.node.project.owner.recovery_file import left_behind
from p2pfleet.ports.clock import Clock
from p2pfleet.ports.network import Network
from p2pfleet.ports.store import Store
from p2pfleet.runtime.crypto.signing import Signer
from p2pfleet.runtime.driver import Driver

log = logging.getLogger(__name__)

EVERY_S = 5.0
NAMES_EVERY_S = 30.0
LOST_S = 600.0
"""How long the last public address stays listed. After a start, UPnP needs a while to return it."""


class ProjectKeeper:
    """Saves the descriptions and names that the core accepts. On the owner's node, it also signs a
    new description when the node's addresses or release have changed.

    Attributes:
        page_moved_at: When the page last moved with the node's address, by trio's clock.
        on_changed: Called for each new description, also if it could not be saved.
    """

    def __init__(
        self,
        config: NodeConfig,
        driver: Driver,
        network: Network,
        store: Store,
        signer: Signer,
        clock: Clock,
        has_share: Callable[[PeerId], bool] = lambda peer: False,
    ) -> None:
        self._folder, self._parameters = config.data_dir, config.network.parameters
        self._driver, self._network, self._signer, self._clock = driver, network, signer, clock
        self.names = Names(
            self._folder,
            lambda peer: bool(store.receipts_for(peer, 1)) or has_share(peer),
            driver.node.membership.here,
        )
        self.page_moved_at = -math.inf
        self.on_changed: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
        self._saved: Project | None = None
        self._wake = trio.Event()
        self._moved: tuple[dict[str, Any], float] = ({}, 0.0)
        self._hosts: set[str] = set()
        self._trouble = ""
        driver.on_project = self._take

    @property
    def project(self) -> Project | None:
        """The project as the core knows it."""
        known = self._driver.node.consent.description
        return None if known is None else Project(self._parameters, known)

    async def reload(self) -> None:
        """Give the core the description in ``project.json``. Raises :class:`P2pfleetError`."""
        found = await trio.to_thread.run_sync(read_project, self._folder)
        if found is None:
            return
        if found.parameters != self._parameters:
            raise usage_error(
                f"{self._folder / PROJECT_FILE} describes another network than this folder's.",
                "Delete it. To help that project too, use 'p2pfleet join'.",
            )
        await self._driver.carry_out(ev.DescriptionReceived(self._signer.peer, found.verified))

    async def run(self) -> None:
        """Run until cancelled."""
        if file := left_behind(self._folder, self._parameters.name, network_id(self._parameters)):
            log.warning(
                "the recovery key protects nothing until you move %s off this machine", file
            )
        names_at = trio.current_time() + NAMES_EVERY_S
        while True:
            self._wake = wake = trio.Event()
            names_due = names_at <= trio.current_time()
            if names_due:
                names_at = trio.current_time() + NAMES_EVERY_S
            await self.save(names_due, follow=True)
            with trio.move_on_after(math.inf if self.project is None else EVERY_S):
                await wake.wait()

    async def save(self, names: bool = True, follow: bool = False) -> None:
        """Write what has changed. A failure is logged, and the next call tries again."""
        project = self.project
        changed = project != self._saved
        try:
            if project is not None and changed:
                routes = await trio.to_thread.run_sync(
                    page_routes, self._folder, project, self._signer.peer
                )
                self._network.enter_at(project.network.bootstrap)
                self._network.use_pages(routes)
                await trio.to_thread.run_sync(
                    keep_project, self._folder, project, self._signer.peer
                )
                if self._saved and self._saved.description.owner != project.description.owner:
                    log.warning("the project's key was %s", key_change_text(project.view()))
                self._saved = project
            if names:
                await self.names.save()
            if follow and project is not None and project.description.owner == self._signer.peer:
                await self._follow(project.description)
        except P2pfleetError as error:
            if str(error) != self._trouble:
                log.warning("the project's files are not up to date: %s", error)
            self._trouble = str(error)
        if changed:
            await self.on_changed()

    def _take(self, effect: ef.KeepDescription | ef.KeepName) -> None:
        if isinstance(effect, ef.KeepName):
            self.names.take(effect.peer, effect.name)
        else:
            self._wake.set()

    async def _follow(self, known: Description) -> None:
        """Sign the owner's addresses and release, once they have been the same for two rounds."""
        here, now = self._network.addresses, trio.current_time()
        self._hosts.update(map(_host, (*here, *own_part(known))))
        changes = moved(known, here, self._network.told, self._hosts)
        members_key = self._signer.members_peer if self._parameters.closed else None
        current = with_release(
            known.addresses, __version__, required_in(known.addresses), members_key
        )
        if not changes and current != known.addresses:
            changes = {"addresses": without_release(known.addresses)}
        if changes != self._moved[0]:
            self._moved = (changes, now)
        lost = any(map(_public, own_part(known))) and not any(map(_public, here))
        if changes and now - self._moved[1] >= (LOST_S if lost else EVERY_S / 2):
            sign = partial(sign_project, self._folder, self._parameters, self._signer)
            await self.reload()
            if self.project is not None and self.project.description == known:
                signed = await trio.to_thread.run_sync(
                    partial(sign, self._clock.wall_ms(), **changes)
                )
                own = own_part(signed.description)
                await trio.to_thread.run_sync(record_published, self._folder, own)
                await self.reload()
                if "page" in changes:
                    self.page_moved_at = now
                log.info("the project's description now has this node's addresses: %s", changes)


def own_part(description: Description) -> list[str]:
    """Return the addresses in ``description`` that lead to the owner's own node."""
    end = f"/p2p/{peer_text(description.owner)}"
    return [one for one in description.addresses if one.endswith(end) and "/tcp/" in one]


def moved(
    known: Description, here: Sequence[str], told: Sequence[str], hosts: set[str]
) -> dict[str, Any]:
    """Return the fields of ``known`` that no longer fit the owner's node.

    Args:
        known: The description in force.
        here: The node's addresses.
        told: Those that strangers may know.
        hosts: The hosts of all addresses that the node has had. A page on one of them moves too.
    """
    local = all(map(on_loopback, here))
    usable = [one for one in here if not check_bootstrap(one) and (local or not on_loopback(one))]
    mine, before = [one for one in usable if one in told], own_part(known)
    if hosts_in(known.addresses):  # volunteers enter through the hosts
        mine = [one for one in mine if before and _public(one)]
    others = [one for one in without_release(known.addresses) if one not in before]
    mine = mine[: PROJECT_ADDRESSES_MAX - len(others) - len(required_in(known.addresses).entries)]
    changes: dict[str, Any] = {}
    if mine and set(mine) != set(before):
        changes["addresses"] = (*mine, *others)
    host = urlsplit(known.page).hostname or ""
    was = f"/ip4/{host}"
    if host in hosts and host.replace(".", "").isdigit() and host not in map(_host, here):
        from p2pfleet.adapters.network.addresses import at_home  # imports multiaddr

        like = [one for one in usable if one.startswith("/ip4/") and at_home(one) == at_home(was)]
        if like and known.page.startswith("http://"):  # a certificate names the old address
            changes["page"] = known.page.replace(host, _host(like[0]), 1)
    return changes


def _host(address: str) -> str:
    return address.split("/")[2]


def _public(address: str) -> bool:
    from p2pfleet.adapters.network.addresses import at_home  # imports multiaddr

    return not (check_bootstrap(address) or address.startswith("/ip6/") or at_home(address))
