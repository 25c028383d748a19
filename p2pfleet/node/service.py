"""The control socket's methods for the node itself: status, peers, credit and the owner's choices.

Several of them must stay compatible between releases: see ``STABLE_METHODS`` of the control client.
"""

from __future__ import annotations

import os
import time
from collections import Counter
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path
from typing import Annotated, Any, Literal, cast

import msgspec
import psutil
import trio

from p2pfleet import __version__
from p2pfleet.adapters.network import OpenNetwork
from p2pfleet.adapters.store import FilePacks, SqliteStore
from p2pfleet.config.network_file import NETWORK_FILE, load_network
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core import events as ev
from p2pfleet.core.errors import Malformed, P2pfleetError, suggest, usage_error
from p2pfleet.core.model.ids import JobId, PeerId, parse_peer, peer_text
from p2pfleet.core.rules.consent import STRANGERS_GRADES
from p2pfleet.core.rules.required import Required
from p2pfleet.core.state.job.job import REMOVED
from p2pfleet.energy.usage import DAYS_MAX, ledger_view
from p2pfleet.installation import relaunch
from p2pfleet.installation.build import build_id
from p2pfleet.node.jobs.job_service import JobService
from p2pfleet.node.machine import Machine
from p2pfleet.node.notices import Notices
from p2pfleet.node.own_machines import OwnMachines
from p2pfleet.node.project.figures.service import FiguresService
from p2pfleet.node.project.owner.impact import ask_impact
from p2pfleet.node.project.trust import end_trust, give_trust
from p2pfleet.node.project.web.host_watch import HostWatch
from p2pfleet.node.project.web.places import places_view
from p2pfleet.node.project.web.project_keeper import ProjectKeeper
from p2pfleet.node.receipts import credit_view, export_receipts
from p2pfleet.node.rpc import rpc
from p2pfleet.node.settings import READ_AT_START, programs_warnings
from p2pfleet.node.telemetry_setup import heat_warning
from p2pfleet.node.timeline import TimelineView
from p2pfleet.node.work_filter import FilterChange, WorkFilter
from p2pfleet.ports.replies.energy import DecisionView, LedgerView
from p2pfleet.ports.replies.node import (
    ForeignJob,
    MachineView,
    ProjectUse,
    SettingsView,
    Status,
    TaskView,
    WorkedJob,
    WorkView,
)
from p2pfleet.ports.replies.peers import (
    BanView,
    CreditView,
    EventView,
    Member,
    PeerView,
    RecordView,
)
from p2pfleet.ports.replies.requirement import Impact
from p2pfleet.ports.replies.sandbox import DeviceName, PairingCode, TabsView
from p2pfleet.runtime.activity import NO_UNIT, PAUSED
from p2pfleet.runtime.clock import SystemClock
from p2pfleet.runtime.crypto.membership import opened_pages
from p2pfleet.runtime.crypto.requirements import opened_requirement
from p2pfleet.runtime.disk import DiskWatch
from p2pfleet.runtime.driver import Driver
from p2pfleet.runtime.executor.executor import Executor
from p2pfleet.runtime.power.metering import local_day
from p2pfleet.runtime.power.priority import priority_view
from p2pfleet.runtime.reputation_history import history_view, last_changes
from p2pfleet.runtime.views import (
    ban_view,
    energy_view,
    idle_reason,
    peer_view,
    record_view,
    sandbox_view,
    story_view,
    upgrade_reason,
    works_on,
)
from p2pfleet.system.processes import open_files


class Ping(msgspec.Struct, frozen=True):
    """The reply to ``ping``. Releases 0.1.0 and 0.2.0 send no ``version``.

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
    packs: FilePacks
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

    # ---- peers -------------------------------------------------------------------------------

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
        if not self.network.unban(who if "." in who or ":" in who else _peer(who)):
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
        peers = standing.peers() if peer is None else [_peer(peer)]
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
                view["events"] = events(self.store.story(_peer(peer)))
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
        chosen = [_peer(each) for each in publishers]
        if export is not None:
            await self.driver.durable_or_raise()  # the file must have every receipt
            count = await trio.to_thread.run_sync(export_receipts, self.store, Path(export), chosen)
            return {"exported": count}
        await self.driver.durable_unless_stalled()
        amounts, me = await self.figures.amounts(), self.driver.node.me
        return await trio.to_thread.run_sync(credit_view, self.store, me, chosen, amounts)

    # ---- the owner's choices -----------------------------------------------------------------

    @rpc
    async def pause(self, for_ms: int | None = None) -> DecisionView:
        """Stop computing, for ``for_ms`` or until ``resume``. The pause survives a restart."""
        if for_ms is not None and for_ms <= 0:
            raise P2pfleetError("The pause duration must be positive.", "Use, for example, 2h.")
        await self.machine.controller.take_order("pause", for_ms)
        return energy_view(self.machine.controller)

    @rpc
    async def finish(self) -> DecisionView:
        """Finish the running units and start no others until ``resume``."""
        await self.machine.controller.take_order("finish")
        return energy_view(self.machine.controller)

    @rpc
    async def resume(self) -> DecisionView:
        """Compute as the energy policy allows."""
        await self.machine.controller.take_order("auto")
        return energy_view(self.machine.controller)

    @rpc
    async def energy(
        self, days: Annotated[int, msgspec.Meta(ge=1, le=DAYS_MAX)], job: str | None = None
    ) -> LedgerView:
        """Report the energy used in the last ``days`` days; see :func:`ledger_view`."""
        await self.machine.metering.sample()
        read = partial(
            ledger_view,
            self.machine.store.energy,
            self.config.meter,
            local_day(self.clock.wall_ms()),
            days=days,
            job=None if job is None else self.jobs.find_job(job),
            meter=self.machine.metering.meter,
        )
        return await trio.to_thread.run_sync(read)

    @rpc
    async def timeline(self) -> TimelineView:
        """Report when the node computed, idled or paused in the last 24 hours."""
        return self.machine.timeline.view()

    @rpc
    async def work(self) -> WorkView:
        """List publishers and jobs, with whether this node works for them and why not."""
        node = self.driver.node
        abilities = self.machine.abilities(self.config.network, node.consent)
        return {**self.work_filter.view(node), "abilities": abilities}

    @rpc
    async def choose(self, change: FilterChange, /) -> WorkView:
        """Save and apply a change of the work filter, and reply as ``work`` does."""
        await self.work_filter.change(change, self.driver.carry_out)
        if change.reset:
            return await self.untrust(None if change.peer is None else (change.peer,))
        return await self.work()

    @rpc
    async def trust(self, peers: tuple[str, ...]) -> WorkView:
        """Trust these publishers' models, and reply as ``work`` does."""
        keys = [_peer(one) for one in peers]
        await self.keeper.save(names=False)
        config, grade = self.machine.config, self.machine.native_grade
        await trio.to_thread.run_sync(give_trust, config, grade, self.config.data_dir, keys)
        await self.machine.apply_backend()
        return await self.work()

    @rpc
    async def untrust(self, peers: tuple[str, ...] | None = None) -> WorkView:
        """End the trust in these publishers, or in all of the project, and stop their models."""
        keys = None if peers is None else [_peer(one) for one in peers]
        with trio.CancelScope(shield=True):  # also if the caller goes away
            await trio.to_thread.run_sync(end_trust, self.config.data_dir, keys)
            await self.machine.apply_backend()
        return await self.work()

    @rpc
    async def settings(self) -> SettingsView:
        """See :meth:`Settings.view`."""
        return self.machine.settings.view()

    @rpc
    async def configure(self, changes: dict[str, Any], /) -> SettingsView:
        """See :meth:`Settings.change`. The node restarts for a setting that needs it."""
        view = await self.machine.settings.change(changes)
        if (late := sorted(changes.keys() & READ_AT_START)) and not await self.restart():
            view["warnings"].append(f"{late[0]} is saved, and applies once you restart the node.")
        return view

    @rpc
    async def machines(self) -> list[MachineView]:
        """Ask the owner's paired machines for their status."""
        return await self.own_machines.query()

    @rpc
    async def machine_add(self, name: str, peer: str) -> dict[str, str]:
        """Pair a machine, and return the peer id with which that machine pairs this one."""
        await self.own_machines.add(name, peer)
        return {"me": peer_text(self.driver.node.me)}

    @rpc
    async def machine_remove(self, name: str) -> None:
        """Stop exchanging status reports with a machine."""
        await self.own_machines.remove(name)

    @rpc
    async def devices(self) -> TabsView:
        """List the paired devices."""
        return self.machine.tabs_view()

    @rpc
    async def device_pair(self, name: str = "") -> PairingCode:
        """See :meth:`Devices.pair`."""
        return await self.machine.devices.pair(name)

    @rpc
    async def device_pair_cancel(self) -> None:
        """Withdraw the open pairing code."""
        self.machine.devices.close_code()

    @rpc
    async def device_remove(self, device: str) -> DeviceName:
        """See :meth:`Devices.remove`."""
        return await self.machine.devices.remove(device)


def _peer(text: str) -> PeerId:
    try:
        return parse_peer(text)
    except Malformed as error:
        raise usage_error(
            f"{text[:80]!r} is not a peer id: {error}.", suggest("See `{}`.", "peers")
        ) from error
