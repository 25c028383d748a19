"""The control socket's methods for the node itself: its status, and how it stops and restarts.

Several of them must stay compatible between releases: see ``STABLE_METHODS`` of the control client.
"""

import os
import time
from collections import Counter
from dataclasses import dataclass, field
from typing import cast

import msgspec
import psutil
import trio

from p2pfleet import __version__
from p2pfleet.adapters.network import OpenNetwork
from p2pfleet.adapters.store import SqliteStore
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core.model.ids import JobId, peer_text
from p2pfleet.core.rules.consent import STRANGERS_GRADES
from p2pfleet.core.state.job.job import REMOVED
from p2pfleet.installation import relaunch
from p2pfleet.installation.build import build_id
from p2pfleet.node.jobs.job_service import JobService
from p2pfleet.node.machine import Machine
from p2pfleet.node.notices import Notices
from p2pfleet.node.own_machines import OwnMachines
from p2pfleet.node.project.figures.service import FiguresService
from p2pfleet.node.project.web.host_watch import HostWatch
from p2pfleet.node.project.web.places import places_view
from p2pfleet.node.project.web.project_keeper import ProjectKeeper
from p2pfleet.node.rpc import rpc
from p2pfleet.node.settings import programs_warnings
from p2pfleet.node.telemetry_setup import heat_warning
from p2pfleet.node.work_filter import WorkFilter
from p2pfleet.ports.replies.node import (
    ForeignJob,
    ProjectUse,
    Status,
    TaskView,
    WorkedJob,
)
from p2pfleet.runtime.activity import NO_UNIT, PAUSED
from p2pfleet.runtime.clock import SystemClock
from p2pfleet.runtime.disk import DiskWatch
from p2pfleet.runtime.driver import Driver
from p2pfleet.runtime.executor.executor import Executor
from p2pfleet.runtime.power.priority import priority_view
from p2pfleet.runtime.views.idle import idle_reason, upgrade_reason
from p2pfleet.runtime.views.jobs import works_on
from p2pfleet.runtime.views.machine import energy_view, sandbox_view
from p2pfleet.system.processes import open_files


class Ping(msgspec.Struct, frozen=True):
    """The reply to ``ping``.

    A ``temporary`` node runs inside a command or a Python program, and ends with it.
    """

    peer: str
    pid: int
    version: str
    disk_trouble: str = ""
    build: str = ""
    relaunches: bool = False
    temporary: bool = False


@dataclass(kw_only=True)
class NodeService:
    """Reports on the node and takes its owner's commands. Methods raise :class:`P2pfleetError`."""

    config: NodeConfig
    driver: Driver
    store: SqliteStore
    network: OpenNetwork
    executor: Executor
    clock: SystemClock
    disk: DiskWatch
    machine: Machine
    own_machines: OwnMachines
    work_filter: WorkFilter
    notices: Notices
    jobs: JobService
    keeper: ProjectKeeper
    figures: FiguresService
    hosts: HostWatch
    started: float = field(default_factory=time.monotonic)
    build: str = field(default_factory=build_id)

    @rpc
    async def ping(self) -> Ping:
        """Identify the node, its process and its release, and say if its disk takes no writes."""
        driver = self.driver
        return Ping(
            peer_text(driver.node.me),
            os.getpid(),
            __version__,
            driver.disk_trouble,
            self.build,
            relaunch.is_possible(),
            self.machine.temporary,
        )

    @rpc
    async def status(self) -> Status:
        """Report what the node is doing, or why it is idle."""
        # In a thread, because a write in progress holds the lock of the packs.
        config, packs = self.machine.limits, self.machine.packs
        used_bytes = await trio.to_thread.run_sync(lambda: sum(one.used_bytes for one in packs))
        kept_bytes = sum(one.driver.node.kept_bytes for one in self.machine.nodes)
        project = self.keeper.project
        node, process = self.driver.node, psutil.Process()
        ended = Counter(state for state in self.jobs.ended_states() if state != REMOVED)
        resume_ms = self.machine.controller.decision.expected_ms
        policy_ms = self.machine.sources.clock.wall_ms()  # a replay or a testnet's car runs ahead
        heard_s = self.machine.controller.heard_s()
        return {
            "peer": peer_text(node.me),
            "network": {
                "name": self.config.network.parameters.name,
                "id": node.network.hex(),
                "closed": node.roster.closed,
                "member": node.roster.member(node.me),
                "outside": self.notices.outside(),
                "refused": dict(self.network.refused),
            },
            "project": None if project is None else project.view(),
            "hosts": self.hosts.view(),
            "host_places": places_view(node),
            "project_notices": [one for each in self.machine.nodes for one in each.notices()],
            "display_name": node.display_name,
            "identity": self.notices.identity(),
            "version": __version__,
            "build": self.build,
            "upgrade": upgrade_reason(node),
            "clock": {"ahead_ms": node.skew.ahead_ms, "warning": node.skew.warning},
            "addresses": list(self.network.addresses),
            "reachable": self.network.reachable,
            "told": list(self.network.told),
            "roles": list(node.roles),
            "slots": node.slots,
            "state": self.machine.state(),
            "paused": node.still or bool(self.disk.reason),
            "reason": self.idle_reason(),
            "resumes_ms": None if resume_ms is None else max(0, resume_ms - policy_ms),
            "energy": energy_view(self.machine.controller),
            "heard_s": heard_s,
            "readings": self.machine.controller.readings(),
            "programs_warning": " ".join(programs_warnings(self.machine.config.energy)),
            "heat_warning": "" if "cpu_celsius" in heard_s else " ".join(heat_warning(config)),
            "priority": priority_view(config.energy) if config.slots else None,
            "meter": self.machine.metering.meter.method,
            "peers": len(node.membership.present()),
            "works_on": [*map(self._with_progress, works_on(node))],
            "jobs": {"active": len(node.jobs), **ended},
            "executed": node.executed,
            "unwritten": self.executor.unwritten,
            "traffic": self.driver.traffic,
            "traffic_today": self.machine.traffic.view(),
            "sandbox": sandbox_view(self.machine.report),
            "accepts": list(node.consent.accepts),
            "abilities": self.machine.abilities(self.config.network, node.consent),
            "limits": {
                "threads": node.slots,
                "memory_mb": config.memory_mb,
                "total_memory_mb": config.units_memory_mb,
                "cpu_percent": self.executor.cpu_percent,
                "disk_mb": config.disk_mb,
                "custody_mb": config.disk_mb if node.is_host else config.custody_mb,
                "custody_used_mb": round(kept_bytes / 2**20, 1),
                "unit_cpu_s": config.unit_cpu_s,
                "disk_used_mb": round(used_bytes / 2**20, 1),
            },
            "projects": self.machine.projects(),
            "devices": self.machine.tabs_view(),
            "uptime_s": round(time.monotonic() - self.started, 1),
            "memory_mb": round(process.memory_info().rss / 2**20, 1),
            "open_files": open_files(),
            "tasks": trio.lowlevel.current_statistics().tasks_living,
            "data_dir": str(self.config.data_dir),
            "pid": os.getpid(),
        }

    def _with_progress(self, job: ForeignJob) -> WorkedJob:
        worked = cast("WorkedJob", job)
        task = self.figures.progress(JobId(bytes.fromhex(job["id"])))
        if task is not None:
            worked["progress"] = TaskView(
                kind=task.kind, done=task.done, total=task.items, text=task.text
            )
        return worked

    def idle_reason(self) -> str:
        """Return why this project's node computes nothing, or an empty string if it is working."""
        node, machine = self.driver.node, self.machine
        if self.disk.reason:
            return PAUSED + self.disk.reason
        if (decision := machine.controller.decision).action == "pause":  # the core hears it later
            # The policy's sentence says when work resumes, which it then would not.
            outdated = (
                node.slots and decision.reason.code != "asked" and node.consent.stopped(wholly=True)
            )
            return f"{outdated}; run 'p2pfleet upgrade'" if outdated else decision.sentence
        reason = idle_reason(node)
        if not node.slots or node.still or not reason or node.consent.stopped(wholly=True):
            return reason
        browser = machine.browser if self.machine.report.backend.in_browser else None
        trusts = machine.trusted or machine.config.trusted_publishers
        all_native = trusts and all(
            machine.trusts(j.manifest.publisher) for j in node.jobs.values()
        )
        if machine.tabs.lacking and not (browser and all_native):
            if browser is None:
                return "this node computes only in tabs, and none is ready"
            waiting = "strangers' jobs wait for the browser, which is not ready yet"
            return browser.problem or waiting
        if reason == NO_UNIT and browser is not None and (skips := browser.view()["skips"]):
            return f"the browser skips a job: {skips}"
        if reason == node.consent.strangers():
            weak = self.machine.report.capability.grade not in STRANGERS_GRADES
            return f"{reason}. {self.machine.report.advice}" if weak else reason
        if not node.membership.present() and (outside := self.notices.outside()):
            return f"not a member: {outside}"
        return reason

    @rpc
    async def stop(self, upgrade: bool = False, service: bool = False) -> None:
        """End the block of ``open_node``. Unlike a cancellation, this first releases the claims.

        For an ``upgrade`` the node starts again afterwards, by its manager if it is a ``service``.
        """
        if upgrade:
            relaunch.ask(service)
        self.machine.working.cancel()

    @rpc
    async def restart(self) -> bool:
        """Stop, and start again with the data folder's projects. Only ``p2pfleet run`` can."""
        if self.machine.restarts:
            self.machine.restarting = True
            self.machine.working.deadline = trio.current_time() + 0.1  # after the reply
        return self.machine.restarts

    @rpc
    async def share(self, network: str, share: int) -> list[ProjectUse]:
        """Set a project's share of the cores, and list the projects."""
        await self.machine.weigh(network, share)
        return self.machine.projects()
