"""Build one network's core, network, executor and driver, on a shared ``Machine``."""

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import trio

from p2pfleet import __version__
from p2pfleet.adapters.network import NetworkConfig, OpenNetwork, open_network
from p2pfleet.adapters.network.offline import OfflineNetwork
from p2pfleet.adapters.store import BanFile, FilePacks, JsonFile, SqliteStore
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core import events as ev
from p2pfleet.core.model.choice import Choice
from p2pfleet.core.model.ids import Cid, JobId, PeerId, cid_from_sha256, parse_peer
from p2pfleet.core.model.job import BlobRef
from p2pfleet.core.rules.required import release_of
from p2pfleet.core.state.node.consent import Consent
from p2pfleet.core.state.node.node import Node
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.core.wire.verified import VerifiedAdmission
from p2pfleet.node.data_dir import pool_of
from p2pfleet.node.job_cleanup import ForeignData
from p2pfleet.node.machine import Machine
from p2pfleet.node.project.description.page_routes import stored_page_routes
from p2pfleet.node.project.owner.entry_points import published_endpoints
from p2pfleet.node.project.web.places import with_places
from p2pfleet.node.tabs.backend import tab_engine
from p2pfleet.node.work_filter import WorkFilter
from p2pfleet.node.workers.models import SharedModels
from p2pfleet.ports.network import PAGE_CHANNEL
from p2pfleet.ports.sandbox import Backend
from p2pfleet.ports.traffic import TrafficLimit
from p2pfleet.publishing.records.earlier_keys import keep_jobs_key
from p2pfleet.runtime.clock import SystemClock
from p2pfleet.runtime.crypto.jobs_records import JobsRecords
from p2pfleet.runtime.crypto.roster_gate import RosterGate
from p2pfleet.runtime.crypto.signing import Signer, stored_manifest
from p2pfleet.runtime.crypto.succession import opened_changes
from p2pfleet.runtime.disk import DiskWatch
from p2pfleet.runtime.driver import Driver
from p2pfleet.runtime.executor.executor import Executor
from p2pfleet.runtime.executor.input_cache import CACHE_BYTES, InputStore
from p2pfleet.runtime.executor.input_search import InputSharing
from p2pfleet.runtime.inbound import announcement_validator
from p2pfleet.runtime.recording import Recorder
from p2pfleet.runtime.unlisted import forwards
from p2pfleet.runtime.uploads import LINE_FILE, LineRate, UploadMeter
from p2pfleet.sandbox.declared_outputs import declared_outputs
from p2pfleet.sandbox.quantisation import is_quantised
from p2pfleet.system import memory_for_own_jobs, usable_cores


class Folder(NamedTuple):
    """A project's data folder, locked and open."""

    config: NodeConfig
    seed: bytes
    store: SqliteStore
    packs: FilePacks


@dataclass(frozen=True)
class Parts:
    """The connected parts of a node. Only the network runs yet.

    Attributes:
        members: Decides who may connect to a closed network; ``None`` on an open one.
    """

    machine: Machine
    folder: Folder
    signer: Signer
    network: OpenNetwork
    executor: Executor
    driver: Driver
    disk: DiskWatch
    work_filter: WorkFilter
    members: RosterGate | None
    uploads: UploadMeter
    foreign: ForeignData


class _CoreLink:
    """What the network and the executor ask of the core.

    The driver needs both of them, so they are built first and get this object. ``open_parts`` sets
    ``driver`` and ``executor`` before anything can use them: the executor has not started, and
    blob requests are denied until the core is restored.
    """

    driver: Driver
    executor: Executor

    def __init__(self, node: Node) -> None:
        self.node = node

    async def submit(self, event: ev.Event) -> None:
        await self.driver.submit(event)

    async def carry_out(self, event: ev.Event) -> None:
        await self.driver.carry_out(event)

    def try_submit(self, event: ev.Event) -> bool:
        return self.driver.try_submit(event)

    async def changed(self) -> None:
        await self.driver.changed()

    def may_fetch(self, peer: PeerId, cid: Cid, offset: int, length: int) -> bool:
        serving = self.executor.serving if self.node.restored else None
        return serving is not None and serving.may_fetch(peer, cid, offset, length)


@asynccontextmanager
async def open_parts(
    machine: Machine, folder: Folder, admission: VerifiedAdmission | None
) -> AsyncIterator[Parts]:
    """Join the network for the duration of the block.

    Args:
        machine: The parts that all projects share.
        folder: This project's data folder.
        admission: The node's own, if it joined a closed network with an invitation.
    """
    config, clock, signer = folder.config, machine.clock, Signer(folder.seed)
    publishes = config.network.terms.closed and "publisher" in config.roles
    keep_jobs_key(config.data_dir, signer, publishes)
    fair_share = machine.shares.publishers(config.network.id)
    work_filter = WorkFilter(config.work, config.data_dir, fair_share)
    node = _core(machine, config, signer.peer, await work_filter.load())
    link = _CoreLink(node)
    members = RosterGate(clock, admission) if config.network.terms.closed else None
    limit = machine.traffic.for_node(lambda: any(job.own for job in list(node.jobs.values())))
    line = JsonFile(config.data_dir / LINE_FILE, LineRate(), "The next job measures it again.")
    traffic = UploadMeter(limit, partial(_own_models, node), line, clock)
    disk = machine.disk if folder.store is machine.store else DiskWatch(folder.packs.check_room)
    recorder = Recorder(config.data_dir / "recording") if config.recording else None
    cache = InputStore(folder.packs, min(CACHE_BYTES, node.custody_bytes))
    foreign = ForeignData(folder.store, folder.packs, cache)
    async with _open_network(folder, clock, link, members, traffic) as network:
        link.executor = _executor(
            machine, folder, signer, link, network, traffic, disk, cache, foreign
        )
        link.driver = Driver(
            node,
            store=folder.store,
            network=network,
            executor=link.executor,
            signer=signer,
            clock=clock,
            recorder=recorder,
            disk=disk,
            spent=machine.metering.spent if config.meter.tell_publishers else None,
        )
        if members is not None:
            members.node = node
        try:
            yield Parts(
                machine,
                folder,
                signer,
                network,
                link.executor,
                link.driver,
                disk,
                work_filter,
                members,
                traffic,
                foreign,
            )
        finally:
            if node.restored:
                with trio.CancelScope(shield=True):
                    await trio.to_thread.run_sync(foreign.close)
            if recorder is not None:
                recorder.close()


def _own_models(node: Node) -> dict[JobId, set[Cid]]:
    """Return the blobs of each own job's model, and its inputs too if they go to a host."""
    hosted = bool(node.connected_hosts())
    return {
        job.id: {
            job.manifest.model,
            *(blob.cid for blob in job.options.weights),
            *map(cid_from_sha256, job.custody.table.packs if hosted else ()),
        }
        for job in node.jobs.values()
        if job.own
    }


def _core(machine: Machine, config: NodeConfig, me: PeerId, choice: Choice) -> Node:
    trusted = machine.trusted_report
    consent = Consent(
        machine.report.capability,
        config.unit_limits,
        config.trusted_publishers,
        config.network.parameters.owner,
        choice=choice,
        total_memory_mb=config.units_memory_mb,
        accepts=machine.report.accepts(config.contrib_ops),
        trusted_accepts=None if trusted is None else trusted.accepts(config.contrib_ops),
        changes=opened_changes(config.network),
        release=release_of(__version__),
        trusted_engine=None if trusted is None else trusted.capability.onnxruntime,
        tab_engine=tab_engine(machine.executors.strangers),
    )
    return Node.create(
        me,
        config.network.id,
        config.slots,
        config.roles,
        consent,
        config.network.terms,
        _bootstrap_peers(config),
        config.custody_mb * 2**20,
        config.disk_mb * 2**20 // 2,
    )


def _bootstrap_peers(config: NodeConfig) -> tuple[PeerId, ...]:
    """Return the peers that the configured bootstrap addresses name."""
    named = (address.partition("/p2p/")[2] for address in config.bootstrap)
    return tuple(sorted({parse_peer(one) for one in named if one}))


def _open_network(
    folder: Folder,
    clock: SystemClock,
    link: _CoreLink,
    members: RosterGate | None,
    traffic: TrafficLimit,
) -> AbstractAsyncContextManager[OpenNetwork]:
    config, terms = folder.config, folder.config.network.terms
    if config.offline:
        return nullcontext(OfflineNetwork())
    network_config = NetworkConfig(
        listen=config.listen,
        announce=config.announce,
        bootstrap=config.bootstrap,
        pages=stored_page_routes(config.data_dir, link.node.me),
        page_channel=str(config.data_dir / PAGE_CHANNEL),
        bulk_port=config.bulk_port,
        mdns=config.mdns,
        dht=config.dht,
        upnp=config.upnp_mode,
        relay=config.relay,
        target_peers=config.peers,
    )
    return open_network(
        with_places(network_config, config, link.node.me).patient(config.timeout_multiplier),
        seed=folder.seed,
        network=config.network.id,
        validator=announcement_validator(terms, clock, partial(forwards, link.node)),
        addresses=folder.store,
        blobs=folder.packs,
        may_fetch=link.may_fetch,
        clock=clock,
        gate=members,
        swarm_key=config.network.swarm_key,
        records=JobsRecords(terms, clock),
        bans=BanFile(config.data_dir),
        traffic=traffic,
        published=partial(published_endpoints, config.data_dir),
        publishes=link.node.publishes,
        essential=link.node.is_essential,
    )


def _executor(
    machine: Machine,
    folder: Folder,
    signer: Signer,
    link: _CoreLink,
    network: OpenNetwork,
    traffic: UploadMeter,
    disk: DiskWatch,
    cache: InputStore,
    foreign: ForeignData,
) -> Executor:
    config, packs, node = folder.config, folder.packs, link.node

    def offer_to(publisher: PeerId) -> tuple[Backend, tuple[str, ...]]:
        report = machine.trusted_report if machine.trusts(publisher) else None
        return (report or machine.report).backend, node.consent.accepts_from(publisher)

    return Executor(
        me=signer.peer,
        network=config.network.id,
        packs=packs,
        bulk=network.bulk,
        own=machine.executors.own,
        submit=link.submit,
        carry_out=link.carry_out,
        manifest_of=partial(_manifest_of, folder.store),
        secret_of=signer.job_secret,
        declared_outputs=declared_outputs,
        workers=machine.workers,
        traffic=traffic,
        own_slots=usable_cores(),
        own_memory_bytes=memory_for_own_jobs(),
        disk=disk,
        metering=machine.metering,
        is_quantised=is_quantised,
        link_blob=_linker(config, packs),
        offer_to=offer_to,
        outdated=node.consent.tabs_outdated,
        sharing=InputSharing(
            network.inputs,
            cache,
            node,
            link.carry_out,
            link.try_submit,
            link.changed,
            traffic.is_busy,
        ),
        hosts=node,
        is_kept=lambda job: job in node.registry.kept,
        released=foreign.schedule,
        resident=config.offline,
        member_keys=[signer, *map(Signer, filter(None, [config.network.members_key]))],
    )


def _manifest_of(store: SqliteStore, job: JobId) -> Manifest | None:
    """Read a stored job's manifest. Blocks."""
    stored = store.job(job)
    return None if stored is None else stored_manifest(stored.manifest)


def _linker(config: NodeConfig, packs: FilePacks) -> Callable[[BlobRef], None] | None:
    """Return how the node gets a model from a neighbouring data folder, if it has any."""
    if config.worker and pool_of(config.data_dir):
        return SharedModels(config.data_dir, packs).link
    return partial(packs.link_from, config.beside / "packs") if config.beside else None
