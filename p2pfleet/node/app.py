"""Node assembly: connect one network's adapters to its driver, on a shared ``Machine``.

Example::

    async with open_node(config) as node:
        status = await node.call("status")
"""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing
from functools import partial
from typing import Any, NamedTuple

import msgspec
import trio

from p2pfleet import __version__
from p2pfleet.adapters.browser.engine import VERSION as TAB_ENGINE
from p2pfleet.adapters.control.server import serve_control
from p2pfleet.adapters.network import NetworkConfig, open_network
from p2pfleet.adapters.sandbox.declared_outputs import declared_outputs
from p2pfleet.adapters.sandbox.quantisation import is_quantised
from p2pfleet.adapters.store import (
    BanFile,
    FilePacks,
    MachineFile,
    SqliteStore,
    load_or_create_identity,
    lock_data_dir,
)
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core import events as ev
from p2pfleet.core.errors import ExitCode, Malformed, P2pfleetError, usage_error
from p2pfleet.core.model.ids import Cid, JobId, PeerId, parse_peer
from p2pfleet.core.state.node.consent import Consent
from p2pfleet.core.state.node.node import Node
from p2pfleet.core.state.node.state import INCARNATION_STEP
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.core.wire.tensors import decode_bundle, encode_bundle
from p2pfleet.core.wire.verified import VerifiedAdmission
from p2pfleet.jobs.submit.fitting_bench import SpareBench
from p2pfleet.jobs.submit.prepare import SubmitRequest, prepare, read_signature
from p2pfleet.jobs.submit.submitter import SUBMITTED, Submitter
from p2pfleet.node.ban_service import BanService
from p2pfleet.node.disk_use import watch_records
from p2pfleet.node.job_cleanup import FinishedJobs
from p2pfleet.node.job_service import JobService
from p2pfleet.node.key_watch import watch_keys
from p2pfleet.node.machine import Machine, ProjectNode, open_machine
from p2pfleet.node.notices import Notices
from p2pfleet.node.own_machines import OwnMachines, Reporter
from p2pfleet.node.owner.entry_points import published_endpoints
from p2pfleet.node.project_keeper import ProjectKeeper
from p2pfleet.node.projects import project_configs
from p2pfleet.node.renewal import finish_renewal
from p2pfleet.node.rpc import rpc_methods
from p2pfleet.node.service import NodeService
from p2pfleet.node.tabs.visitors import Visitors
from p2pfleet.node.work_filter import WorkFilter
from p2pfleet.ports.sandbox import Backend
from p2pfleet.runtime.clock import SystemClock, watch_clock
from p2pfleet.runtime.crypto.jobs_records import JobsRecords
from p2pfleet.runtime.crypto.membership import ADMISSION_FILE, check_signatures, read_admission
from p2pfleet.runtime.crypto.roster_gate import RosterGate, shown_by
from p2pfleet.runtime.crypto.signing import Signer, stored_manifest
from p2pfleet.runtime.crypto.succession import opened_changes
from p2pfleet.runtime.disk import DiskWatch
from p2pfleet.runtime.driver import Driver
from p2pfleet.runtime.executor.executor import Executor, checked_table
from p2pfleet.runtime.executor.inputs import packs_known
from p2pfleet.runtime.executor.unit_run import run_unit
from p2pfleet.runtime.inbound import announcement_validator, receive
from p2pfleet.runtime.offers import watch_offers
from p2pfleet.runtime.recording import Recorder
from p2pfleet.runtime.restore import restore
from p2pfleet.runtime.unlisted import forwards
from p2pfleet.system import memory_for_own_jobs, usable_cores
from p2pfleet.system.processes import lift_open_files_limit, use_few_arenas

STOP_S = 1.5


class RunningNode:
    """A node in this process, with the methods that its control socket offers."""

    def __init__(self, node_service: NodeService, bans: BanService) -> None:
        self.job_service = node_service.jobs
        self.machine = node_service.machine
        self.peer = node_service.driver.node.me
        self.addresses = node_service.network.addresses
        services = (node_service, self.job_service, bans)
        self.methods = rpc_methods(services, self.job_service.find_job)

    async def call(self, method: str, /, **params: Any) -> Any:
        """Call a control method directly. Raises :class:`P2pfleetError`."""
        return await self.methods[method](params)


def flip(bundle: bytes) -> bytes:
    """Falsify a bundle for a testnet's liar: keep names and shapes, and invert the data."""
    tensors = decode_bundle(bundle, len(bundle))
    return encode_bundle(
        tuple(
            msgspec.structs.replace(
                tensor,
                data=bytes(
                    value ^ (1 if tensor.dtype == "bool" else 0xFF) for value in tensor.data
                ),
            )
            for tensor in tensors
        )
    )


@asynccontextmanager
async def open_node(
    config: NodeConfig, *, liar: bool = False, projects: bool = False
) -> AsyncIterator[RunningNode]:
    """Run a node for the duration of the block.

    Args:
        config: The configuration of its data folder.
        liar: Vote for wrong outputs; allowed only on a testnet.
        projects: Also run a node for each further project of the data folder. The caller opens
            the node again if its machine is ``restarting``.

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
    use_few_arenas()
    lift_open_files_limit()
    async with AsyncExitStack() as stack:
        folders = [await stack.enter_async_context(_open_folder(one)) for one in configs]
        packs = [one.packs for one in folders]
        machine = await stack.enter_async_context(
            open_machine(config, SystemClock(), folders[0].store, packs)
        )
        machine.restarts = projects
        nodes = [await stack.enter_async_context(_running(machine, *one, liar)) for one in folders]
        with machine.working:
            yield nodes[0]


class _Folder(NamedTuple):
    config: NodeConfig
    seed: bytes
    store: SqliteStore
    packs: FilePacks


@asynccontextmanager
async def _open_folder(config: NodeConfig) -> AsyncIterator[_Folder]:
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
            closing(FilePacks(folder / "packs", config.disk_mb * 2**20)) as packs,
        ):
            yield _Folder(config, seed, store, packs)


class _BlobGate:
    """Denies all blob requests until the core is restored, then lets the core decide."""

    def __init__(self) -> None:
        self.node: Node | None = None
        self.executor: Executor | None = None

    def may_fetch(self, peer: PeerId, cid: Cid) -> bool:
        """Whether ``peer`` may download the blob."""
        if self.node is None or not self.node.restored:
            return False
        if self.executor is not None and self.executor.is_unregistered(cid):
            return False
        return self.node.may_fetch(peer, cid)


def check_network_signatures(config: NodeConfig) -> None:
    """Raise :class:`P2pfleetError` unless the owner signed the file's requirement and members."""
    check_signatures(config.network)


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


def _bootstrap_peers(config: NodeConfig) -> tuple[PeerId, ...]:
    """Return the peers that the configured bootstrap addresses name."""
    named = (address.partition("/p2p/")[2] for address in config.bootstrap)
    return tuple(sorted({parse_peer(one) for one in named if one}))


async def _forward_proofs(members: RosterGate, driver: Driver) -> None:
    """Pass the membership proofs from handshakes to the core."""
    async for event in members.shown:
        await driver.carry_out(event)
        members.decided(shown_by(event))


def _manifest_of(store: SqliteStore, job: JobId) -> Manifest | None:
    """Read a stored job's manifest. Blocks."""
    stored = store.job(job)
    return None if stored is None else stored_manifest(stored.manifest)


@asynccontextmanager
async def _running(
    machine: Machine,
    config: NodeConfig,
    seed: bytes,
    store: SqliteStore,
    packs: FilePacks,
    liar: bool,
) -> AsyncIterator[RunningNode]:
    clock, executors, metering = machine.clock, machine.executors, machine.metering
    signer, most = Signer(seed), config.unit_limits
    network_config = NetworkConfig(
        listen=config.listen,
        announce=config.announce,
        bootstrap=config.bootstrap,
        bulk_port=config.bulk_port,
        mdns=config.mdns,
        upnp=config.upnp_mode,
        relay=config.relay,
        target_peers=config.peers,
    ).patient(config.timeout_multiplier)
    recorder = Recorder(config.data_dir / "recording") if config.recording else None
    gate = _BlobGate()
    admission = own_admission(config) if config.network.terms.closed else None
    members = RosterGate(clock, admission) if config.network.terms.closed else None

    def publishing() -> bool:
        return gate.node is not None and any(job.own for job in list(gate.node.jobs.values()))

    traffic = machine.traffic.for_node(publishing)

    def belongs(peer: PeerId) -> bool:
        return forwards(gate.node, peer)

    async with (
        open_network(
            network_config,
            seed=seed,
            network=config.network.id,
            validator=announcement_validator(config.network.terms, clock, belongs),
            addresses=store,
            blobs=packs,
            may_fetch=gate.may_fetch,
            clock=clock,
            gate=members,
            swarm_key=config.network.swarm_key,
            records=JobsRecords(config.network.terms, clock),
            bans=BanFile(config.data_dir),
            traffic=traffic,
            published=partial(published_endpoints, config.data_dir),
        ) as network,
        trio.open_nursery() as nursery,
    ):

        async def submit(event: ev.Event) -> None:
            await driver.submit(event)

        async def carry_out(event: ev.Event) -> None:
            await driver.carry_out(event)

        fair_share = machine.shares.publishers(config.network.id)
        work_filter = WorkFilter(config.work, config.data_dir, fair_share)
        choice = await work_filter.load()
        disk = machine.disk if store is machine.store else DiskWatch(packs.check_room)
        report = machine.report
        accepts = report.accepts(config.contrib_ops)

        def offer_to(publisher: PeerId) -> tuple[Backend, tuple[str, ...]]:
            used = machine.trusted_report if machine.trusts(publisher) else report
            return used.backend, driver.node.consent.accepts_from(publisher)

        def outdated(publisher: PeerId | None) -> str:
            trusted = publisher is not None and machine.trusts(publisher)
            return "" if trusted else driver.node.consent.outdated(TAB_ENGINE)

        executor = Executor(
            me=signer.peer,
            network=config.network.id,
            packs=packs,
            bulk=network.bulk,
            sandbox=executors.strangers,
            own=executors.own,
            submit=submit,
            carry_out=carry_out,
            manifest_of=partial(_manifest_of, store),
            secret_of=signer.job_secret,
            declared_outputs=declared_outputs,
            slots=config.slots,
            workers=machine.workers,
            traffic=traffic,
            own_cores=usable_cores(),
            own_memory_bytes=memory_for_own_jobs(),
            falsify=flip if liar else None,
            slow_s=config.slow_s,
            disk=disk,
            metering=metering,
            is_quantised=is_quantised,
            link_blob=partial(packs.link_from, config.beside / "packs") if config.beside else None,
            offer_to=offer_to,
            outdated=outdated,
        )
        consent = Consent(
            report.capability,
            most,
            config.trusted_publishers,
            config.network.parameters.owner,
            choice=choice,
            total_memory_mb=config.units_memory_mb,
            accepts=accepts,
            trusted_accepts=machine.trusted_report.accepts(config.contrib_ops),
            changes=opened_changes(config.network),
        )

        async def run_one(
            job: JobId, manifest: Manifest, *what: Any, own: bool, **how: Any
        ) -> dict[str, Any]:
            sandbox = executors.own if own else machine.sandbox_of(manifest.publisher)
            secret_of = signer.job_secret if own else None
            return await run_unit(
                job,
                manifest,
                *what,
                packs=packs,
                sandbox=sandbox,
                own=own,
                secret_of=secret_of,
                **how,
            )

        driver = Driver(
            Node.create(
                signer.peer,
                config.network.id,
                config.slots,
                config.roles,
                consent,
                config.network.terms,
                _bootstrap_peers(config),
                config.custody_mb * 2**20,
                config.disk_mb * 2**20 // 2,
            ),
            store=store,
            network=network,
            executor=executor,
            signer=signer,
            clock=clock,
            recorder=recorder,
            disk=disk,
            spent=metering.spent if config.meter.tell_publishers else None,
        )
        gate.node, gate.executor = driver.node, executor
        if members is not None:
            members.node = driver.node
        own_machines = OwnMachines(
            signer.peer,
            MachineFile(config.data_dir),
            network,
            Reporter(driver.node, machine.controller, disk, store, machine.store.energy),
            clock,
        )
        await own_machines.load()
        finished_jobs = FinishedJobs(store, packs, config.data_dir / SUBMITTED)
        await trio.to_thread.run_sync(finished_jobs.tidy)
        visitors = Visitors(config, driver, executor.visitors, executors.strangers)
        spare = SpareBench(nursery)
        prepare_job = partial(
            prepare,
            packs=packs,
            sandbox=executors.own,
            secret_of=signer.job_secret,
            spare=spare,
            adopt=executor.adopt,
        )
        jobs = JobService(
            config=config,
            driver=driver,
            store=store,
            packs=packs,
            network=network,
            executor=executor,
            clock=clock,
            signer=signer,
            submitter=Submitter(config, driver, packs, clock, prepare_job, finished_jobs.unfetched),
            finished=finished_jobs,
            read_signature=partial(
                read_signature, sandbox=executors.own, most=most, spare=spare, packs=packs
            ),
            run_unit=run_one,
            visitors=visitors.view,
        )
        keeper = ProjectKeeper(config, driver, network, store, signer, clock)
        await keeper.names.load()
        invitation = None if admission is None else admission.invitation
        notices = Notices(config.data_dir, driver.node, network, clock, invitation)
        service = NodeService(
            notices=notices,
            config=config,
            driver=driver,
            store=store,
            packs=packs,
            network=network,
            executor=executor,
            clock=clock,
            sandbox=report,
            disk=disk,
            machine=machine,
            own_machines=own_machines,
            work_filter=work_filter,
            jobs=jobs,
            keeper=keeper,
        )
        bans = BanService(config.data_dir, driver, keeper.names, visitors.gate, clock)
        running = RunningNode(service, bans)
        try:
            if config.slots:
                await nursery.start(watch_records, config.data_dir, packs, config.disk_mb * 2**20)
            await nursery.start(executor.run)
            await nursery.start(driver.run)
            await machine.attach(ProjectNode(config, driver, executor, network, work_filter))
            await nursery.start(disk.run, driver.submit)
            nursery.start_soon(work_filter.run)
            nursery.start_soon(watch_offers, driver, clock)
            nursery.start_soon(watch_clock, driver.node, clock, driver.submit)
            await bans.load()
            await _restore(driver, store, packs, clock, network.told, config, keeper)
            nursery.start_soon(keeper.run)
            nursery.start_soon(watch_keys, config.data_dir, keeper, driver, machine.traffic)
            nursery.start_soon(notices.run)
            if config.visitors:
                await nursery.start(visitors.run)
            if members is not None:
                network.reconsider()
                nursery.start_soon(_forward_proofs, members, driver)
            nursery.start_soon(
                receive, network, config.network.id, driver.submit, clock, driver.traffic
            )
            async with serve_control(config.data_dir, running.methods):
                yield running
            with trio.move_on_after(STOP_S):
                await driver.carry_out(ev.StopRequested())
                await keeper.save()
                await driver.drained()
        finally:
            machine.nodes = [one for one in machine.nodes if one.driver is not driver]
            if recorder is not None:
                recorder.close()
        nursery.cancel_scope.cancel()


async def _restore(
    driver: Driver,
    store: SqliteStore,
    packs: FilePacks,
    clock: SystemClock,
    told: tuple[str, ...],
    config: NodeConfig,
    keeper: ProjectKeeper,
) -> None:
    """Start the core, and load the stored state into it."""
    wall_ms = clock.wall_ms()
    # Whole seconds suffice to tell starts apart, and frames reveal no more than that.
    second_ms = wall_ms // 1000 * 1000
    incarnation = await trio.to_thread.run_sync(store.next_incarnation, second_ms)
    # Copies of a folder that shared an incarnation could sign frames that prove a fault.
    incarnation += secrets.randbelow(INCARNATION_STEP)
    incarnation = await trio.to_thread.run_sync(store.next_incarnation, incarnation)
    sampling_secret = secrets.token_bytes(32)
    software = f"p2pfleet/{__version__}"
    await driver.submit(ev.Started(incarnation, wall_ms, software, told, sampling_secret))
    await driver.submit(ev.NameChosen(config.display_name))
    await keeper.reload()
    notes = config.data_dir / SUBMITTED
    await restore(driver.submit, store, config.network, driver.node.me, notes)
    await driver.durable()
    own = [(job.id, job.manifest) for job in driver.node.jobs.values() if job.own]
    for event in await trio.to_thread.run_sync(_inputs, own, packs):
        await driver.submit(event)
    await trio.to_thread.run_sync(store.compact)
    await driver.carry_out(ev.RestoreFinished())


def _inputs(jobs: Sequence[tuple[JobId, Manifest]], packs: FilePacks) -> list[ev.InputsKnown]:
    """Return the ``InputsKnown`` event of each job whose table is stored and valid."""
    known = []
    for job, manifest in jobs:
        try:
            table = checked_table(packs.read(manifest.table), manifest)
        except (KeyError, Malformed, P2pfleetError):
            continue
        known.append(packs_known(job, manifest, table))
    return known


__all__ = ["RunningNode", "SubmitRequest", "flip", "open_node"]
