"""Hold the resources that the nodes of all projects in a process share.

These are the sandbox, the cores and the memory, the owner's tabs, the energy meter and policy, and
the settings.
"""

import logging
import time
from collections.abc import AsyncIterator, Callable
from contextlib import (
    AbstractAsyncContextManager,
    aclosing,
    asynccontextmanager,
    nullcontext,
    suppress,
)
from dataclasses import dataclass
from pathlib import Path

import msgspec
import trio

from p2pfleet.adapters.browser import admission
from p2pfleet.adapters.meter import open_meter
from p2pfleet.adapters.network import OpenNetwork
from p2pfleet.adapters.store import FilePacks, JsonFile, PolicyStateFile, SqliteStore
from p2pfleet.adapters.telemetry.recording import FOLDER, Recording, forget_days
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core import events as ev
from p2pfleet.core.effects import SetPaused
from p2pfleet.core.errors import suggest, usage_error
from p2pfleet.core.model.ids import Cid, PeerId
from p2pfleet.core.model.network import NetworkFile, plain_name
from p2pfleet.core.rules.tabs import GPU_ACCEPTS
from p2pfleet.core.state.node.consent import Consent
from p2pfleet.core.state.volunteer.fair_share import ProjectShares
from p2pfleet.node.abilities import abilities_view
from p2pfleet.node.gpus import pytorch
from p2pfleet.node.project.description import Project
from p2pfleet.node.project.folders import name_and_link, set_share, share_of
from p2pfleet.node.project.trust import trust_obstacle, trusted_in
from p2pfleet.node.settings import Settings, programs_warnings
from p2pfleet.node.tabs.backend import BROWSER, OWN_BROWSER, stated, without_class
from p2pfleet.node.tabs.devices import Devices
from p2pfleet.node.tabs.own_browser import OwnBrowser, jobs_bytes
from p2pfleet.node.tabs.own_tabs import OwnTabs
from p2pfleet.node.telemetry_setup import OpenSources, run_home_assistant
from p2pfleet.node.timeline import Timeline
from p2pfleet.node.work_filter import WorkFilter
from p2pfleet.ports.gpus import GpuLauncher
from p2pfleet.ports.meter import EnergyMeter
from p2pfleet.ports.replies.node import AbilitiesView, ProjectNotice, ProjectUse, StateView
from p2pfleet.ports.replies.sandbox import TabsView
from p2pfleet.ports.sandbox import Backend, Sandbox, SandboxReport
from p2pfleet.runtime.activity import log_states, machine_state
from p2pfleet.runtime.clock import SystemClock
from p2pfleet.runtime.disk import DiskWatch
from p2pfleet.runtime.driver import Driver
from p2pfleet.runtime.executor.executor import Executor
from p2pfleet.runtime.executor.governor import Governor
from p2pfleet.runtime.executor.gpu_slots import NativeGpus
from p2pfleet.runtime.executor.tab_slots import TabSlots
from p2pfleet.runtime.executor.worker_pool import WorkerPool
from p2pfleet.runtime.power.awake import Activity, keep_awake
from p2pfleet.runtime.power.controller import PowerController
from p2pfleet.runtime.power.execution_log import ExecutionLog
from p2pfleet.runtime.power.metering import Metering
from p2pfleet.runtime.power.traffic_budget import TRAFFIC_FILE, DayCount, TrafficBudget
from p2pfleet.sandbox import SandboxConfig, open_executors
from p2pfleet.sandbox.faulty import FaultySandbox, flip
from p2pfleet.sandbox.selector import SandboxSelector, native_backend
from p2pfleet.sandbox.weights import ReadBlob
from p2pfleet.system import HAS_NAMESPACES, usable_memory
from p2pfleet.system.desktop.programs import RunningPrograms
from p2pfleet.system.processes import keep_on_all_cores

log = logging.getLogger(__name__)


def backend_for(config: NodeConfig | None) -> Backend:
    """Decide where strangers' units run. Without a configuration, the defaults apply."""
    if not HAS_NAMESPACES if config is None else config.in_browser:
        return OWN_BROWSER
    return BROWSER if config and config.devices.only and config.slots else native_backend()


def in_tabs(config: NodeConfig | None) -> bool:
    """Whether strangers' units run only in browser tabs."""
    return backend_for(config).open is None


def report_for(config: NodeConfig | None, strangers: Sandbox) -> SandboxReport:
    """Return what a node with this executor for strangers states of its back end."""
    return stated(backend_for(config), strangers, bool(config and config.trusted_publishers))


@dataclass(frozen=True)
class ProjectNode:
    """The parts of one network's node that the machine drives."""

    config: NodeConfig
    driver: Driver
    executor: Executor
    network: OpenNetwork
    work_filter: WorkFilter
    idle_reason: Callable[[], str]
    notices: Callable[[], list[ProjectNotice]]


class Machine:
    """Applies one set of limits to the nodes of all projects.

    Attributes:
        config: The data folder's configuration, with the owner's later changes.
        store: The first project's store, which also holds the machine's energy ledger.
        report: What the node states of its back end.
        trusted_report: The back end of the trusted publishers' jobs, if that is another.
        trusted: The publishers that the owner has trusted in a project.
        working: Cancelled to stop all nodes in good order.
        restarts: Whether the program opens the nodes again after ``restart``.
        temporary: Whether the nodes end with the command or the Python program that runs them.
    """

    def __init__(
        self,
        config: NodeConfig,
        clock: SystemClock,
        store: SqliteStore,
        packs: list[FilePacks],
        executors: SandboxSelector,
        meter: EnergyMeter,
        nursery: trio.Nursery,
        liar: bool,
        gpus: GpuLauncher | None = None,
    ) -> None:
        self.config, self.clock, self.store, self.packs = config, clock, store, packs
        self.executors = executors
        self.native_grade = executors.trusted.report.capability.grade
        self.nodes: list[ProjectNode] = []
        self.working = trio.CancelScope()
        self._started_s = time.monotonic()
        self.temporary = self.restarts = self.restarting = self._winding_down = False
        self._nursery, self._liar = nursery, liar
        self.trusted: frozenset[PeerId] = frozenset()
        self._applying = trio.Lock()
        self.shares = ProjectShares()
        admit = admission(executors.strangers, own=True)
        tabs = TabSlots(admit, config.devices.only)
        self.report = report_for(config, executors.strangers)
        self.trusted_report: SandboxReport | None = None
        if in_browser := self.report.backend.in_browser:
            tabs = TabSlots(admit, True, self.trusts, lambda: jobs_bytes(self.config))
            self.trusted_report = without_class(executors.trusted.report)
        self.workers = WorkerPool(
            executors.strangers,
            config.slots,
            Governor(config.cpu_percent),
            self.shares,
            tabs=tabs,
            sandbox_of=self._faulty if liar or config.slow_s else self.sandbox_of,
        )
        self._gpu_dropped = False
        self._size_workers()
        if gpus is not None:
            self.workers.gpus = NativeGpus(gpus, self.trusts)
        self.disk = DiskWatch(packs[0].check_room)
        self.metering = Metering(
            meter,
            store.energy,
            config.meter,
            clock,
            around=lambda: self.controller.circumstances(),  # noqa: PLW0108
            disk=self.disk,
            executions=ExecutionLog(config.data_dir, self._is_leaving) if config.slow_s else None,
        )
        advice = "Remove it. Today's traffic is then counted from zero."
        counts = JsonFile(config.data_dir / TRAFFIC_FILE, DayCount(), advice)
        route = (lambda: self.sources.route_is_mobile()) if config.slots else None  # noqa: PLW0108
        self.traffic = traffic = TrafficBudget(counts, clock, config.energy, route)
        self.sources: OpenSources = OpenSources(
            config, clock, self.metering, lambda: traffic.total_bytes
        )
        sources = self.sources
        heard: Recording | None = None
        if config.heard_days and sources.telemetry and sources.rate == 1:
            heard = Recording(config.data_dir / FOLDER, clock.wall_ms, config.heard_days)
        self.controller: PowerController = PowerController(
            config.energy,
            sources.telemetry,
            sources.clock,
            rate=sources.rate,
            node_clock=clock,
            heard=heard,
            actuator=self,
            tell=self.tell,
            units=lambda: self.under_way,
            store=PolicyStateFile(config.data_dir),
            departures=config.departures,
            traffic=traffic,
            running=RunningPrograms().find,
        )
        self.timeline = Timeline(config, self, self.controller, sources.clock, self.disk)
        self.settings = Settings(self)
        self.tabs = OwnTabs(tabs, self.controller)
        counted = traffic.for_node(lambda: False)
        self.devices = Devices(config, self.tabs, self.shares, counted, clock)
        self.browser: OwnBrowser | None = None
        if in_browser or (config.devices.gpu and config.slots):
            self.browser = OwnBrowser(
                lambda: self.config, self.tabs, self.shares, executors.strangers, counted
            )
            self.browser.on_probed = self._follow_gpu

    @property
    def limits(self) -> NodeConfig:
        """``config``, but a browser's GPU that is dropped leaves its memory to native slots."""
        return self.config.without_gpu() if self._gpu_dropped else self.config

    async def _follow_gpu(self) -> None:
        assert self.browser is not None
        await self.apply_backend()
        dropped = self.browser.is_dropped and self.config.browser_mb > 0
        if dropped != self._gpu_dropped:
            self._gpu_dropped = dropped
            await self._apply_limits()

    async def apply_backend(self) -> None:
        """Tell every project's core what this machine can compute now, and whom it trusts."""
        async with self._applying:
            before, self.trusted = self.trusted, await self._stored_trust()
            backend = backend_for(self.config)
            if backend.open is None:
                if self.browser is not None and self.browser.generates:
                    backend = msgspec.structs.replace(backend, accepts=GPU_ACCEPTS)
                some = bool(self.trusted or self.config.trusted_publishers)
                report = stated(backend, self.executors.strangers, some)
                self.report = msgspec.structs.replace(report, capability=self.report.capability)
            accepts = self.report.accepts(self.config.contrib_ops)
            await self.tell(ev.BackendChanged(accepts, tuple(sorted(self.trusted))))
            for publisher in before - self.trusted:
                self.workers.end_idle(publisher)
            if self.workers.gpus is not None:
                self.workers.gpus.notify()

    async def _stored_trust(self) -> frozenset[PeerId]:
        found: set[PeerId] = set()
        for node in [] if trust_obstacle(self.config, self.native_grade) else list(self.nodes):
            keys = await trio.to_thread.run_sync(trusted_in, [node.config.data_dir])
            consent = node.driver.node.consent  # on a full disk, it is ahead of the file
            found.update(filter(consent.lists, keys.difference(consent.retired)))
        return frozenset(found)

    def trusts(self, publisher: PeerId) -> bool:
        """Whether the owner trusts a publisher. No project's list and no filter gives trust."""
        return publisher in self.trusted or publisher in self.config.trusted_publishers

    def sandbox_of(self, publisher: PeerId) -> Sandbox:
        """Return the executor for another publisher's models."""
        return self.executors.trusted if self.trusts(publisher) else self.executors.strangers

    def _is_leaving(self) -> bool:
        return self.controller.permission.action == "leave"

    def _faulty(self, publisher: PeerId) -> Sandbox:
        falsify = flip if self._liar else None
        return FaultySandbox(self.sandbox_of(publisher), falsify, self.config.slow_s)

    @property
    def slots(self) -> int:
        """How many units run at once, for all projects together."""
        return self.config.slots

    @property
    def executed(self) -> int:
        """The units executed since the start."""
        return sum(one.driver.node.executed for one in self.nodes)

    @property
    def under_way(self) -> int:
        """The units in progress."""
        return sum(one.driver.node.under_way for one in self.nodes)

    def state(self) -> StateView:
        """Return what the machine does, and why."""
        reasons = [
            (plain_name(one.config.network.parameters.name), one.idle_reason())
            for one in self.nodes
        ]
        reasons = reasons or [("", "the node is stopping")]
        found = machine_state(self.controller.decision, reasons, time.monotonic() - self._started_s)
        if found["setting"] == "total_memory_mb" and self.browser is None:
            found["setting"] = ""  # a paired device sets its own limit
        return found

    def activity(self) -> Activity:
        """Return what decides whether the machine is kept awake."""
        own = [job for one in self.nodes for job in one.driver.node.jobs.values() if job.own]
        own_share = any(job.publisher and job.publisher.judge.cores for job in own)
        asked = self.config.energy.keep_awake and self.controller.decision.reason.code != "asked"
        return Activity(bool(own), own_share, asked, self.under_way > 0, self.executed)

    async def attach(self, node: ProjectNode) -> None:
        """Put a started node under the machine's limits, before it takes any work."""
        share = await trio.to_thread.run_sync(share_of, node.config.data_dir)
        self.shares.weights[PeerId(node.config.network.id)] = share
        self.nodes.append(node)
        await self.apply_backend()
        if len(self.nodes) > 1:
            await node.driver.carry_out(ev.PermissionChanged(self.controller.permission))
            await self.resize()
            return
        await self._nursery.start(self.controller.run)
        for warning in programs_warnings(self.config.energy):
            log.warning("%s", warning)
        self._nursery.start_soon(self.timeline.run)
        if self.slots:
            self._nursery.start_soon(log_states, self.state)
        if self.browser is not None:
            self._nursery.start_soon(self.browser.run)
        if self.workers.gpus is not None:
            self._nursery.start_soon(self.workers.gpus.run)
        if self.sources.discovery is not None:
            self._nursery.start_soon(
                run_home_assistant,
                self.sources.discovery,
                self.config.data_dir,
                self.controller,
                self.metering,
                lambda: self.executed,
            )

    async def tell(self, event: ev.Event) -> None:
        """Pass an event to every node's core."""
        if self._winding_down and isinstance(event, ev.PermissionChanged):
            last = msgspec.structs.replace(event.permission, takes_units=False)
            event = ev.PermissionChanged(last)
        for node in list(self.nodes):
            await node.driver.carry_out(event)

    async def wind_down(self) -> None:
        """Take no further units. Unlike the owner's ``finish``, this ends with the process."""
        if not self._winding_down:
            self._winding_down = True
            await self.tell(ev.PermissionChanged(self.controller.permission))

    def act(self, effect: SetPaused) -> None:
        """Freeze, thaw or kill every project's children immediately."""
        for node in self.nodes:
            node.executor.act(effect)

    def set_share(self, percent: int) -> None:
        """Let children compute ``percent`` of the time."""
        self.workers.governor.set_share(percent)

    async def resize(self) -> None:
        """Apply the cores and the memory of ``config``, and the projects' shares."""
        if self.browser is not None:
            self.browser.resize()
        await self._apply_limits()

    async def _apply_limits(self) -> None:
        self._size_workers()
        weights = self.shares.weights
        for node in list(self.nodes):
            share = weights[PeerId(node.config.network.id)] / sum(weights.values())
            config = self.limits
            await node.driver.carry_out(
                ev.LimitsChanged(config.slots, config.unit_limits, config.units_memory_mb, share)
            )

    async def weigh(self, network: str, share: int) -> None:
        """Save and apply the share of the project whose network id is ``network``."""
        found = [one.config for one in self.nodes if one.config.network.id.hex() == network]
        if not found:
            raise usage_error(
                f"this machine helps no project {network[:80]!r}.",
                suggest("See '{}'.", "project list"),
            )
        await trio.to_thread.run_sync(set_share, found[0].data_dir, share)
        self.shares.weights[PeerId(found[0].network.id)] = share
        await self.resize()

    def projects(self) -> list[ProjectUse]:
        """Describe each project's use of this machine."""
        accounts, found = self.shares.accounts, list[ProjectUse]()
        for one in self.nodes:
            key, node = PeerId(one.config.network.id), one.driver.node
            found.append(
                {
                    "name": name_and_link(one.config.data_dir, one.config.network)[0],
                    "network": key.hex(),
                    "folder": str(one.config.data_dir),
                    "share": self.shares.weights[key],
                    "used_s": round(accounts[key].used_ms / 1000, 1) if key in accounts else 0.0,
                    "peers": len(node.membership.present()),
                    "through_pages": list(one.network.through_pages),
                    "executed": node.executed,
                    "abilities": self.abilities(one.config.network, node.consent),
                }
            )
        return found

    def abilities(self, network: NetworkFile, consent: Consent) -> AbilitiesView | None:
        """Say which of a project's work this machine can do, if it is a volunteer."""
        if not self.slots:
            return None
        browser, known, backend = self.browser, consent.description, self.report.backend
        if broken := bool(backend.in_browser and browser and browser.problem):
            broken = not self.devices.view()["paired"]
        return abilities_view(
            self.config
            if browser is None
            else msgspec.structs.replace(self.config, memory_mb=self.limits.memory_mb),
            backend,
            None if known is None else Project(network.parameters, known),
            network,
            trusted=self.trusted,
            confines=not (broken or consent.strangers()),
            grade=self.native_grade,
            probe=None if browser is None else browser.probe,
        )

    def tabs_view(self) -> TabsView:
        """Describe the paired devices, this machine's browser and GPUs for JSON."""
        own, backend = None if self.browser is None else self.browser.view(), BROWSER.describe()
        gpu, browser = (None, own) if self.report.backend.in_browser else (own, None)
        gpus = self.workers.gpus
        native = None if gpus is None else gpus.view(self.tabs.slots.all_units)
        return {
            **self.devices.view(),
            "gpu": gpu,
            "browser": browser,
            "backend": backend,
            "native_gpus": native,
        }

    def _size_workers(self) -> None:
        config = self.limits
        total = config.units_memory_mb * 2**20 if config.total_memory_mb else None
        self.workers.resize(config.slots, total, config.memory_mb * 2**20)
        if config.browser_mb and total and (tabs := self.workers.tabs):
            tabs.budget = lambda: jobs_bytes(self.config)


def _native_gpus(
    config: NodeConfig, sandbox: SandboxConfig, read: ReadBlob
) -> AbstractAsyncContextManager[GpuLauncher | None]:
    if not (config.devices.gpu_native and config.slots):
        return nullcontext()
    return aclosing(pytorch.launcher(config.devices, sandbox, read))


@asynccontextmanager
async def open_machine(
    config: NodeConfig, clock: SystemClock, store: SqliteStore, packs: list[FilePacks], liar: bool
) -> AsyncIterator[Machine]:
    """Run the shared parts during the block. ``packs`` has the blobs of each project.

    A testnet's ``liar`` falsifies the outputs that it computes for others.

    Raises:
        P2pfleetError: The sandbox cannot be started, or the stored state is damaged.
    """
    most = config.unit_limits
    sandbox = SandboxConfig(
        memory_bytes=most.memory_bytes,
        cpu_ms=most.cpu_ms,
        # Otherwise a unit could never use the processor time that the owner allows.
        max_wall_ms=max(SandboxConfig().max_wall_ms, 2 * most.cpu_ms),
        contrib_ops=config.contrib_ops,
    )
    if config.foreground:
        sandbox = msgspec.structs.replace(sandbox, nice=0, idle=False)

    def read(cid: Cid) -> bytes:
        for one in packs[:-1]:
            with suppress(KeyError):
                return one.read(cid)
        return packs[-1].read(cid)

    def locate(cid: Cid) -> tuple[Path, int, int] | None:
        return next(filter(None, (one.locate(cid) for one in packs)), None)

    async with (
        # The owner may raise the memory later. The worker pool applies the limit in force.
        open_executors(
            sandbox,
            volunteer=config.slots > 0,
            read=read,
            locate=locate,
            ceiling_bytes=usable_memory().total,
            in_tabs=in_tabs(config),
        ) as executors,
        _native_gpus(
            config, msgspec.structs.replace(sandbox, memory_bytes=usable_memory().total), read
        ) as gpus,
        trio.open_nursery() as nursery,
    ):
        meter = await trio.to_thread.run_sync(open_meter)
        if not config.heard_days:
            await trio.to_thread.run_sync(forget_days, config.data_dir / FOLDER)
        machine = Machine(config, clock, store, packs, executors, meter, nursery, liar, gpus)
        await machine.controller.load()
        await machine.devices.load()
        await nursery.start(machine.traffic.run)
        await nursery.start(machine.metering.run)
        nursery.start_soon(machine.workers.governor.run)
        nursery.start_soon(keep_on_all_cores)
        nursery.start_soon(machine.tabs.run)
        nursery.start_soon(machine.devices.run)
        nursery.start_soon(keep_awake, machine.activity)
        try:
            yield machine
        finally:
            machine.workers.close()
        nursery.cancel_scope.cancel()
