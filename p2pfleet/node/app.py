"""Start and stop a node for each project of a data folder, on a shared ``Machine``.

Example::

    async with open_node(config) as node:
        status = await node.call("status")
"""

import secrets
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing
from functools import partial
from pathlib import Path
from typing import Any

import trio

from p2pfleet import __version__
from p2pfleet.adapters.control.server import serve_control
from p2pfleet.adapters.store import FilePacks, SqliteStore, load_or_create_identity, lock_data_dir
from p2pfleet.config.addresses import on_loopback
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core import events as ev
from p2pfleet.core.errors import DiskTrouble, ExitCode, Malformed, P2pfleetError, usage_error
from p2pfleet.core.model.ids import JobId
from p2pfleet.core.state.node.state import INCARNATION_STEP
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.core.wire.verified import VerifiedAdmission
from p2pfleet.installation import relaunch, saved_data
from p2pfleet.installation.environment import delete_replaced
from p2pfleet.installation.layout import own_installation
from p2pfleet.models.scratch_folders import ModelFolders, caching_models
from p2pfleet.node.assembly.car_link import follow_car
from p2pfleet.node.assembly.parts import Folder, Parts, open_parts
from p2pfleet.node.assembly.services import Services, load_services
from p2pfleet.node.ban_service import BanService
from p2pfleet.node.car.service import CarService
from p2pfleet.node.data_dir import pool_of
from p2pfleet.node.disk_use import open_packs, watch_records
from p2pfleet.node.jobs.overdue import OverdueJobs
from p2pfleet.node.machine import Machine, ProjectNode, open_machine
from p2pfleet.node.methods.choices import ChoiceMethods
from p2pfleet.node.methods.devices import DeviceMethods
from p2pfleet.node.methods.energy import EnergyMethods
from p2pfleet.node.methods.peers import PeerMethods
from p2pfleet.node.methods.reputation import ReputationMethods
from p2pfleet.node.project.description.requirement_watch import RequirementWatch
from p2pfleet.node.project.folders import project_configs
from p2pfleet.node.project.web.earlier_keys import adopt_earlier_jobs
from p2pfleet.node.project.web.page_watch import PageWatch
from p2pfleet.node.project.web.places import PlacesWatch
from p2pfleet.node.project.web.project_keeper import ProjectKeeper
from p2pfleet.node.renewal import finish_renewal
from p2pfleet.node.restore import kept_job, restore
from p2pfleet.node.rpc import rpc_methods
from p2pfleet.node.scratch import scratch_folder
from p2pfleet.node.service import NodeService
from p2pfleet.node.workers.remote import RemoteControl
from p2pfleet.ports.replies.node import ProjectNotice
from p2pfleet.publishing.node.own_machines import own_machines
from p2pfleet.publishing.records.job_note import SUBMITTED
from p2pfleet.publishing.records.request import SubmitRequest
from p2pfleet.runtime.clock import SystemClock, watch_clock
from p2pfleet.runtime.crypto.membership import ADMISSION_FILE, check_signatures, read_admission
from p2pfleet.runtime.crypto.roster_gate import RosterGate, shown_by
from p2pfleet.runtime.disk import watch_space
from p2pfleet.runtime.driver import Driver
from p2pfleet.runtime.executor.executor import checked_table
from p2pfleet.runtime.executor.inputs import packs_known
from p2pfleet.runtime.inbound import receive
from p2pfleet.runtime.offers import watch_offers
from p2pfleet.system.lock_holder import machine_name
from p2pfleet.system.processes import lift_open_files_limit, tune_malloc
from p2pfleet.system.shared_folders import is_shared

STOP_S = 1.5
AFTER_UPGRADE_S = 30.0


class RunningNode:
    """A node in this process, with the methods that its control socket offers."""

    def __init__(self, node_service: NodeService, bans: BanService, car: CarService) -> None:
        self.job_service = node_service.jobs
        self.machine = node_service.machine
        self.notices = node_service.notices
        self.peer = node_service.driver.node.me
        self.addresses = node_service.network.addresses
        jobs = self.job_service, self.job_service.control
        subjects = PeerMethods, EnergyMethods, ChoiceMethods, DeviceMethods
        own: list[object] = [subject(node_service) for subject in subjects]
        own += [ReputationMethods(self.job_service, node_service.keeper.names.view)]
        services = (node_service, *own, *jobs, bans, car, node_service.figures, node_service.hosts)
        self.methods = rpc_methods(
            services, self.job_service.find_job, self.job_service.config.data_dir
        )

    async def call(self, method: str, /, **params: Any) -> object:
        """Call a control method directly. Raises :class:`P2pfleetError`."""
        return await self.methods[method](params)


@asynccontextmanager
async def open_node(
    config: NodeConfig, *, liar: bool = False, projects: bool = False, temporary: bool = False
) -> AsyncIterator[RunningNode]:
    """Run a node for the duration of the block.

    Args:
        config: The configuration of its data folder.
        liar: Vote for wrong outputs; allowed only on a testnet.
        projects: Also run a node for each further project of the data folder. The caller opens
            the node again if its machine is ``restarting``.
        temporary: The node ends with the caller's own work. Other commands then replace it.

    Raises:
        P2pfleetError: The data folder, the store, an address or the sandbox cannot be used, the
            identity does not fit the network, or the network file lacks its owner's signatures.
    """
    if liar and not config.network.parameters.testnet:
        raise usage_error(
            f"{config.network.parameters.name} is not a testnet, so its nodes cannot be told to "
            "lie.",
            "Start a testnet with a lying node: p2pfleet testnet up --liars 1",
        )
    configs = project_configs(config) if projects else [config]
    tune_malloc()
    lift_open_files_limit()
    async with AsyncExitStack() as stack:
        folders = [await stack.enter_async_context(_open_folder(one)) for one in configs]
        if config.offline:
            scratch = partial(scratch_folder, config.data_dir)
            stack.enter_context(caching_models(ModelFolders(config.data_dir, scratch)))
        packs = [one.packs for one in folders]
        machine = await stack.enter_async_context(
            open_machine(config, SystemClock(), folders[0].store, packs, liar)
        )
        machine.restarts, machine.temporary = projects, temporary
        nodes = [await stack.enter_async_context(_running(machine, one)) for one in folders]
        with machine.working:
            yield nodes[0]


@asynccontextmanager
async def _open_folder(config: NodeConfig) -> AsyncIterator[Folder]:
    check_signatures(config.network)
    with lock_data_dir(config.data_dir) as folder:
        finish_renewal(folder)
        # In a thread, since the key puzzle can take long. Cancellation aborts it.
        seed = await trio.to_thread.run_sync(
            load_or_create_identity,
            folder / "identity.key",
            config.network.terms,
            lambda drawn, seconds: trio.from_thread.check_cancelled(),
        )
        with (
            closing(SqliteStore.open(folder / "node.sqlite")) as store,
            closing(open_packs(folder, config.disk_mb * 2**20, store)) as packs,
        ):
            if config.page.url is not None:  # a host
                await trio.to_thread.run_sync(adopt_earlier_jobs, folder, store, packs)
            yield Folder(config, seed, store, packs)


def own_admission(config: NodeConfig) -> VerifiedAdmission | None:
    """Read the admission that ``p2pfleet network join`` stored, if there is one."""
    file = config.data_dir / ADMISSION_FILE
    try:
        return read_admission(file.read_bytes())
    except FileNotFoundError:
        return None
    except (OSError, Malformed) as error:
        raise P2pfleetError(
            f"{file} cannot be used: {error}.",
            "Delete it. If the node is not a member yet, join again with an invitation.",
            ExitCode.DAMAGED,
        ) from error


async def _forward_proofs(members: RosterGate, driver: Driver) -> None:
    """Pass the membership proofs from handshakes to the core."""
    async for event in members.shown:
        await driver.carry_out(event)
        members.decided(shown_by(event))


@asynccontextmanager
async def _running(machine: Machine, folder: Folder) -> AsyncIterator[RunningNode]:
    config = folder.config
    admission = own_admission(config) if config.network.terms.closed else None
    async with (
        open_parts(machine, folder, admission) as parts,
        trio.open_nursery() as nursery,
    ):
        services = await load_services(parts, admission, nursery)
        running = RunningNode(services.node, services.bans, CarService(services.node, nursery))
        try:
            await _start(parts, services, nursery)
            async with serve_control(config.data_dir, running.methods):
                yield running
            await services.figures.flush()
            with trio.move_on_after(STOP_S):
                await parts.driver.carry_out(ev.StopRequested())
                await services.node.keeper.save()
                await parts.driver.drained()
        finally:
            running.job_service.close()
            services.figures.store.close()
            machine.nodes = [one for one in machine.nodes if one.driver is not parts.driver]
        nursery.cancel_scope.cancel()


async def _start(parts: Parts, services: Services, nursery: trio.Nursery) -> None:
    """Start the node's tasks. The core hears from peers only after it is restored."""
    machine, driver, network = parts.machine, parts.driver, parts.network
    config, clock, keeper = parts.folder.config, machine.clock, services.node.keeper
    if config.slots or "bootstrap" in config.roles:
        quota_bytes = config.disk_mb * 2**20
        await nursery.start(watch_records, config.data_dir, parts.folder.packs, quota_bytes)
    await nursery.start(parts.executor.run)
    await nursery.start(driver.run)
    places = PlacesWatch(driver, network, config.network.parameters.name)
    page = PageWatch(
        config.data_dir, keeper, driver, machine.traffic, config.page, places.is_refused
    )
    reason = services.node.idle_reason

    def end_outdated() -> None:
        for job in driver.node.jobs.values():
            if not job.own and driver.node.consent.unsafe(job.manifest.publisher):
                machine.workers.end_idle(job.manifest.publisher)
        parts.executor.visitors.apply_requirement()
        if tabs := machine.workers.tabs:
            tabs.notify()

    required = RequirementWatch(config, driver.node, end_outdated)

    def notices() -> list[ProjectNotice]:
        return [
            *services.node.hosts.notices(),
            *places.notices(),
            *page.notices(),
            *services.figures.holders.notices(),
            *required.notices(),
        ]

    await machine.attach(
        ProjectNode(config, driver, parts.executor, network, parts.work_filter, reason, notices)
    )
    await nursery.start(parts.disk.run, driver.submit)
    nursery.start_soon(parts.work_filter.run)
    nursery.start_soon(watch_offers, driver, clock)
    nursery.start_soon(watch_clock, driver.node, clock, driver.submit)
    await services.bans.load()
    pool = pool_of(config.data_dir) if config.worker and config.slots else None
    if remote := pool and RemoteControl(machine, pool):
        await remote.obey()
    overdue = OverdueJobs(config.data_dir)
    await _restore(parts, keeper, await trio.to_thread.run_sync(overdue.load))
    nursery.start_soon(overdue.run, driver.node, clock)
    if remote:
        nursery.start_soon(remote.run)
    nursery.start_soon(watch_space, config.data_dir, driver.submit)
    nursery.start_soon(_clean_up_after_upgrades, config.data_dir)
    nursery.start_soon(keeper.run)
    nursery.start_soon(services.figures.run)
    nursery.start_soon(services.bans.run)
    nursery.start_soon(services.node.jobs.republisher.run)
    nursery.start_soon(page.run)
    nursery.start_soon(required.run)
    nursery.start_soon(places.run)
    nursery.start_soon(services.node.hosts.run)
    nursery.start_soon(services.node.notices.run)
    if config.visitors:
        await nursery.start(services.visitors.run)
    if parts.members is not None:
        network.reconsider()
        nursery.start_soon(_forward_proofs, parts.members, driver)
    if (car := machine.sources.car) and all(map(on_loopback, config.listen)):
        # Loopback never goes down. In a scenario's namespaces, the emulator cuts the link.
        nursery.start_soon(follow_car, car, network)
    nursery.start_soon(receive, network, config.network.id, driver.submit, clock, driver.traffic)


async def _clean_up_after_upgrades(folder: Path) -> None:
    """Delete what an upgrade could not: a version that was still in use, and, if the upgrade was
    killed, its copy of the databases. This node works, so neither is needed.
    """
    if (ours := own_installation()) is None:
        return
    # On a shared folder, locks may not show that another machine runs an old version.
    alone = not await trio.to_thread.run_sync(is_shared, ours.environment)
    while True:
        await trio.sleep(AFTER_UPGRADE_S)
        if await trio.Path(folder, saved_data.SAVED).exists() and not relaunch.is_upgrading(ours):
            await trio.to_thread.run_sync(saved_data.discard, folder)
        if alone:
            await trio.to_thread.run_sync(delete_replaced, ours)


async def _restore(parts: Parts, keeper: ProjectKeeper, overdue: dict[str, int]) -> None:
    """Start the core, and load the stored state into it."""
    config, _, store, packs = parts.folder
    driver, told = parts.driver, parts.network.told
    wall_ms = parts.machine.clock.wall_ms()
    # Whole seconds suffice to tell starts apart, and frames reveal no more than that.
    incarnation = await _next_incarnation(parts, wall_ms // 1000 * 1000)
    # Copies of a folder that shared an incarnation could sign frames that prove a fault.
    incarnation += secrets.randbelow(INCARNATION_STEP)
    incarnation = await _next_incarnation(parts, incarnation)
    sampling_secret = secrets.token_bytes(32)
    software = f"p2pfleet/{__version__}"
    name = machine_name() if config.worker else ""
    await driver.submit(ev.Started(incarnation, wall_ms, software, told, sampling_secret, name))
    await driver.submit(ev.NameChosen(config.display_name))
    await keeper.reload()
    notes = config.data_dir / SUBMITTED
    await driver.submit(await trio.to_thread.run_sync(own_machines, config.data_dir))
    driver.read_job = partial(kept_job, store)
    await restore(driver.submit, store, config.network, driver.node.me, notes, overdue)
    await driver.durable()
    own = [(job.id, job.manifest) for job in driver.node.jobs.values() if job.own]
    for event in await trio.to_thread.run_sync(_inputs, own, packs):
        await driver.submit(event)
    await trio.to_thread.run_sync(store.compact)
    await driver.carry_out(ev.RestoreFinished())


async def _next_incarnation(parts: Parts, least: int) -> int:
    """A host that cannot write goes by its clock alone, as one with a new folder does."""
    try:
        return await trio.to_thread.run_sync(parts.folder.store.next_incarnation, least)
    except DiskTrouble as error:
        if parts.folder.config.page.url is None:
            raise
        parts.disk.report(error)
        return least


def _inputs(jobs: Sequence[tuple[JobId, Manifest]], packs: FilePacks) -> list[ev.InputsKnown]:
    """Return the ``InputsKnown`` event of each job whose table is stored and valid."""
    known = []
    for job, manifest in jobs:
        try:
            table = checked_table(packs.read(manifest.table), manifest)
        except KeyError, Malformed, P2pfleetError:
            continue
        known.append(packs_known(job, manifest, table))
    return known


__all__ = ["RunningNode", "SubmitRequest", "open_node"]
