"""On a host, report its health. On the nodes of the owner and the publishers, watch the hosts."""

import logging
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import trio

from p2pfleet.config.page import PageConfig
from p2pfleet.core.events import HealthMeasured
from p2pfleet.core.model.ids import PeerId
from p2pfleet.core.rules.hosts import Host
from p2pfleet.node.project.description import Project
from p2pfleet.node.project.description.page_routes import page_routes
from p2pfleet.node.project.web import host_views
from p2pfleet.node.project.web.health import measure, problems_of
from p2pfleet.node.project.web.host_probe import Probe, probe
from p2pfleet.node.rpc import rpc
from p2pfleet.ports.replies.node import HostProblem, HostStatus, ProjectNotice
from p2pfleet.runtime.driver import Driver
from p2pfleet.system.clocks import SleepWatch

log = logging.getLogger(__name__)

LOOK_S, IDLE_S = 2.0, 10.0
PROBE_S, PROBE_MAX_S = 10.0, 60.0
"""The first request waits so long, since a node that starts or wakes has yet to connect."""
SILENT_S: Final = 30.0
"""A host is called unreachable only after so long: this machine's network may be the cause."""
_WAITING: Final = Probe("unknown", "this node is dialling it")


@dataclass
class _Absence:
    """The last ``state`` that a probe of a host found, ``since`` when, and what is ``shown``."""

    probe_at: float
    state: str = ""
    since: float = 0.0
    shown: Probe = _WAITING


class HostWatch:
    """The hosts of the ``project`` in ``folder``. No request is made while it is ``offline``."""

    def __init__(
        self,
        folder: Path,
        page: PageConfig,
        driver: Driver,
        project: Callable[[], Project | None],
        offline: Callable[[], bool],
    ) -> None:
        self._folder, self._page, self._driver, self._node = folder, page, driver, driver.node
        self._project, self._offline = project, offline
        self._absent: dict[PeerId, _Absence] = {}

    @rpc
    async def health(self) -> tuple[str, ...]:
        """Name this host's problems, for its health URL."""
        if not self._node.is_host:
            return ("removed",)
        await self._driver.durable_unless_stalled()  # a node that hangs must not look healthy
        return () if self._node.hosts.health is None else problems_of(self._node.hosts.health)

    def view(self) -> list[HostStatus]:
        """Describe each host; none unless this node is the owner's or a publisher's."""
        project = self._project()
        return [self._describe(project, host) for host in self._watched()] if project else []

    def notices(self) -> list[ProjectNotice]:
        """Return the hosts' problems for ``project_notices`` in ``status``."""
        name = project.description.name if (project := self._project()) else ""
        return [
            ProjectNotice(kind="host", project=name, text=one["text"], remedy=one["remedy"])
            for one in self._problems()
        ]

    def trouble(self) -> list[str]:
        """Return each problem with its remedy."""
        return [f"{one['text']} {one['remedy']}" for one in self._problems()]

    def _problems(self) -> list[HostProblem]:
        return [one for host in self.view() for one in host["problems"]]

    def _watched(self) -> tuple[Host, ...]:
        project, me = self._project(), self._node.me
        if project and me in (project.description.owner, *project.description.publishers):
            return project.hosts
        return ()

    def _describe(self, project: Project, host: Host) -> HostStatus:
        node = self._node
        if not node.membership.here(host.peer):
            shown = self._absent.get(host.peer, _Absence(0)).shown
            return host_views.probed(project, host, shown, bool(node.connected_hosts()))
        record, report = node.membership.records.get(host.peer), node.parts.reports.get(host.peer)
        version = record.software.removeprefix("p2pfleet/") if record else ""
        return host_views.connected(project, host, version, report.health if report else None)

    async def run(self) -> None:
        """Run until cancelled."""
        sleep, said = SleepWatch(), list[str]()
        async with trio.open_nursery() as nursery:
            while True:
                if self._node.is_host:
                    await self._measure()
                now, hosts = trio.current_time(), self._watched()
                before = {} if sleep.slept() or self._offline() else self._absent
                self._absent = {
                    peer: before.get(peer) or _Absence(now + PROBE_S)
                    for peer, _ in hosts
                    if not self._node.membership.here(peer)
                }
                for peer, absence in self._absent.items():
                    if absence.probe_at <= now:
                        absence.probe_at = now + PROBE_MAX_S
                        nursery.start_soon(self._probe, peer, absence)
                earlier, said = said, self.trouble()
                for text in said:
                    if text not in earlier:
                        log.warning("%s", text)
                await trio.sleep(LOOK_S if hosts or self._node.is_host else IDLE_S)

    async def _measure(self) -> None:
        node, unwritable = self._node, bool(self._driver.disk_trouble)
        used = 100 - 100 * node.host_room() // max(1, node.host_quota)
        found = await trio.to_thread.run_sync(measure, self._folder, self._page, unwritable, used)
        if found != node.hosts.health:
            await self._driver.carry_out(HealthMeasured(found))

    async def _probe(self, peer: PeerId, absence: _Absence) -> None:
        project = self._project()
        assert project is not None
        routes = await trio.to_thread.run_sync(page_routes, self._folder, project, self._node.me)
        for route in (one for one in routes if one.peer == peer):
            found, now = await probe(route), trio.current_time()
            if found.state != absence.state:
                absence.state, absence.since = found.state, now
            lasts = now - absence.since >= SILENT_S
            if found.state == "unreachable" and not lasts:
                found = _WAITING
            absence.shown, absence.probe_at = found, now + (PROBE_MAX_S if lasts else PROBE_S)
