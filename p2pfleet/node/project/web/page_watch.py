"""Read a project's page again, so that members follow its addresses and keys.

Peers deliver descriptions too. But a member behind NAT cannot be dialled by an owner that has
moved, and one that missed a key change may reach only the thief. The owner reads its own page, to
notice a static export that is out of date.
"""

import logging
import math
import random
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

import trio

from p2pfleet import __version__
from p2pfleet.config.page import PageConfig
from p2pfleet.core import events as ev
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.rules.required import is_newer
from p2pfleet.node.data_dir import folder_option
from p2pfleet.node.project.description import Project, pins
from p2pfleet.node.project.description.page_fetch import fetch_offers, is_public
from p2pfleet.node.project.folders import home_of
from p2pfleet.node.project.web.project_keeper import ProjectKeeper
from p2pfleet.node.project.web.tls_certificate import Renewal
from p2pfleet.ports.replies.node import UPGRADE, NoticeKind, ProjectNotice
from p2pfleet.runtime.driver import Driver
from p2pfleet.runtime.power.traffic_budget import TrafficBudget

log = logging.getLogger(__name__)

FIRST_S = 5.0
ALONE_S = 60.0
USUAL_S = 3600.0
DAY_S = 86_400.0
NOTICE_S = 15.0
"""A notice needs a read this long after the owner went away, or changed its description."""
FEW_PEERS = 16
"""A node with more may simply not have dialled the owner."""


def interval_s(unsettled_s: float | None, peers: int) -> float:
    """Return the time between two reads of the page, before jitter.

    Args:
        unsettled_s: How long a member has missed the owner and all hosts, or the owner its
            description on the page; ``None`` if it does not.
        peers: A member's peers. They read too and pass on what they find, so a group of stranded
            members reads about as often as a single one.
    """
    if unsettled_s is None:
        return USUAL_S
    longest_s = ALONE_S * (1 + peers) * (10 if unsettled_s > DAY_S else 1)
    return min(max(FIRST_S, unsettled_s), longest_s, USUAL_S)


def pages_of(folder: Path, project: Project, owner: bool) -> dict[tuple[str, ...], bool]:
    """Return each page's possible URLs, and whether it may be at a private address.

    A thief can change the description's page, but not the links that the user joined by. A member
    of a closed project joins by an invitation, and has only the former.
    """
    page = project.description.page
    if owner:
        return {} if project.parameters.testnet else {(page,): True}
    found: dict[tuple[str, ...], bool] = {(page,): project.parameters.closed}
    with suppress(P2pfleetError):  # ``join`` reports a damaged file
        for place in pins(folder).load():
            known = page.partition("://")[2] == place
            found[(page,) if known else (f"https://{place}", f"http://{place}")] = True
    return found


class PageWatch:
    """Reads the page of the project in ``folder``, and says what its user should do about it."""

    def __init__(
        self,
        folder: Path,
        keeper: ProjectKeeper,
        driver: Driver,
        traffic: TrafficBudget,
        page: PageConfig | None = None,
        is_refused: Callable[[], bool] = bool,
    ) -> None:
        self._is_refused = is_refused
        self._page = page or PageConfig()
        self._certificate_trouble: tuple[str, str] | None = None
        self._folder, self._keeper, self._driver, self._traffic = folder, keeper, driver, traffic
        self._node = driver.node
        self._since: float | None = None
        self._served: list[Project] = []
        self._read_at = -math.inf

    async def run(self) -> None:
        """Read the page at the start and then at :func:`interval_s`, until cancelled."""
        jitter, said = 1.0, list[ProjectNotice]()
        while True:
            project = self._keeper.project
            if project is None or not self._traffic.may_connect():
                self._since = None
            else:
                now, peers = trio.current_time(), len(self._node.membership.present())
                if self._settled(project):
                    self._since = None
                elif self._since is None:
                    self._since = now
                unsettled_s = None if self._since is None else max(0.0, self._read_at - self._since)
                due_s = interval_s(unsettled_s, 0 if self._owns(project) else peers)
                if now - self._read_at >= due_s * jitter:
                    jitter = random.uniform(0.5, 1.0)  # noqa: S311
                    self._served, self._read_at = await self.read(project), now
            if self._page.acme:
                trouble = Renewal(self._folder, self._page).trouble
                self._certificate_trouble = await trio.to_thread.run_sync(trouble)
            before, said = said, self.notices()
            for one in said:
                if one not in before:
                    log.warning("%s %s", one["text"], one["remedy"])
            await trio.sleep(1.0 if self._since is not None else FIRST_S)

    async def read(self, project: Project) -> list[Project]:
        """Give the core what is newer on the pages, and return all that they say of ``project``."""
        pages = await trio.to_thread.run_sync(pages_of, self._folder, project, self._owns(project))
        servers = {urlsplit(urls[0]).netloc for urls, trusted in pages.items() if trusted}
        served: list[Project] = []

        async def allowed(url: str) -> bool:
            # Neither a description nor a redirect may send requests into the user's LAN.
            return urlsplit(url).netloc in servers or await is_public(url)

        async def ask(urls: tuple[str, ...]) -> None:
            for url in urls:
                found = await fetch_offers(url, allowed)
                offers = [one for one in found if one.parameters == project.parameters]
                for offer in offers:
                    held = self._keeper.project or project
                    if held.updated(offer) != held:
                        event = ev.DescriptionReceived(self._node.me, offer.verified)
                        await self._driver.carry_out(event)
                        self._since = None  # its addresses get their time before a notice
                if offers:
                    served.extend(offers)
                    return

        async with trio.open_nursery() as nursery:
            for urls in pages:
                nursery.start_soon(ask, urls)
        return served

    def _owns(self, project: Project) -> bool:
        return project.description.owner == self._node.me

    def _settled(self, project: Project) -> bool:
        if self._owns(project):
            return any(one.description == project.description for one in self._served)
        entries = (project.description.owner, *(one.peer for one in project.hosts))
        return self._node.me in entries or any(map(self._node.membership.here, entries))

    def _knows_why_alone(self) -> bool:
        """Whether another warning explains why the project's nodes are not connected."""
        node = self._node
        turned_away = node.consent.name_readers.intersection(node.membership.foreign)
        return bool(node.outside or node.clock_fault or self._is_refused() or turned_away)

    def notices(self) -> list[ProjectNotice]:
        """Return this project's part of ``project_notices`` in ``status``."""
        project = self._keeper.project
        if project is None:
            return []
        about, found = project.description, list[ProjectNotice]()
        name, page = about.name, about.page

        def say(kind: NoticeKind, text: str, remedy: str) -> None:
            found.append({"kind": kind, "project": name, "text": text, "remedy": remedy})

        if self._certificate_trouble is not None:
            say("host", *self._certificate_trouble)
        lasts = self._since is not None and self._read_at - self._since >= NOTICE_S
        lasts = lasts and not self._settled(project)
        if self._owns(project):
            # ``HostWatch`` tells whether an absent host is down, or this machine offline.
            here = any(self._node.membership.here(p) for p, url in project.hosts if url == page)
            if lasts and project.page_is_hosted and (here or self._served):
                say(
                    "host",
                    f"The host at {page} "
                    + (
                        f"has an older description of {name!r}."
                        if self._served
                        else "does not serve the page."
                    ),
                    "Run 'p2pfleet project host' on that server, which starts it and names the "
                    "ports to open. If the server is lost, run 'p2pfleet project update"
                    f"{folder_option(self._folder)} --add-host NAME'.",
                )
            elif lasts and self._served:
                say(
                    "export",
                    f"The page {page} has an older description of {name!r}, so volunteers may not "
                    "find this node.",
                    f"Run 'p2pfleet project export DIR{folder_option(self._folder)}' again, and "
                    "publish its files.",
                )
            if trio.current_time() - self._keeper.page_moved_at < DAY_S:
                say(
                    "link",
                    f"The page of {name!r} has moved with this machine's address, and members "
                    "behind routers cannot follow it.",
                    f"Send them the new link, {project.link}, and give the page a lasting name "
                    f"with 'p2pfleet project update{folder_option(self._folder)}' and --host or "
                    "--page.",
                )
            return found
        if self._page.url is not None and not self._node.is_host:
            say(
                "host",
                f"The owner of {name!r} has removed or replaced this host.",
                "To make it one again, the owner runs 'p2pfleet project update --add-host NAME'. "
                f"Otherwise run 'p2pfleet service uninstall', and delete {self._folder}.",
            )
        if is_newer(project.release, __version__):
            say(
                "release",
                f"The owner of {name!r} runs p2pfleet {project.release}; this node runs "
                f"{__version__}.",
                f"{UPGRADE} Your identity and settings are kept.",
            )
        if lasts and not self._knows_why_alone():
            present = self._node.membership.present()
            publisher = any(one in present for one in about.publishers)
            whom = f"its owner ({about.contact})" if about.contact else "its owner"
            if self._served and not present:
                say(
                    "lost",
                    f"The page of {name!r} answers, but lists no node that this one can reach.",
                    "This node keeps trying. If it lasts and no firewall is in the way, tell "
                    f"{whom}: the project's node may be off, or its page out of date.",
                )
            elif not self._served and len(present) < FEW_PEERS and not publisher:
                say(
                    "lost",
                    f"The node of {name!r} is not connected, and no description comes from its "
                    f"page, {page}. The project may be off or have moved, or this machine offline.",
                    f"This node keeps trying. If the project has moved, ask {whom} for the new "
                    f"link, and run: p2pfleet join LINK{folder_option(home_of(self._folder))}",
                )
        return found
