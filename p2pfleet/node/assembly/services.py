"""Build the services that answer a node's control methods."""

from functools import partial
from typing import Any, NamedTuple

import trio

from p2pfleet.adapters.store import MachineFile
from p2pfleet.adapters.store.figures import FigureStore
from p2pfleet.core.model.ids import JobId
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.core.wire.verified import VerifiedAdmission
from p2pfleet.node.assembly.parts import Parts
from p2pfleet.node.ban_service import BanService
from p2pfleet.node.job_cleanup import FinishedJobs
from p2pfleet.node.jobs.job_service import JobService
from p2pfleet.node.notices import Notices
from p2pfleet.node.own_machines import OwnMachines, Reporter
from p2pfleet.node.project.figures.page import PublicFigures
from p2pfleet.node.project.figures.reporter import WorkReporter
from p2pfleet.node.project.figures.service import FiguresService
from p2pfleet.node.project.figures.visitors import VisitorFigures
from p2pfleet.node.project.figures.withdrawal import NameHolders
from p2pfleet.node.project.web.host_watch import HostWatch
from p2pfleet.node.project.web.project_keeper import ProjectKeeper
from p2pfleet.node.service import NodeService
from p2pfleet.node.tabs.visitors import Visitors
from p2pfleet.ports.replies.sandbox import UnitRun
from p2pfleet.publishing.node.submit.fitting_bench import SpareBench
from p2pfleet.publishing.node.submit.generation.findings import StoredTrials
from p2pfleet.publishing.node.submit.model.warm_trials import WarmTrials
from p2pfleet.publishing.node.submit.model_loading import read_signature
from p2pfleet.publishing.node.submit.prepare import prepare
from p2pfleet.publishing.node.submit.prepared import NodeServices
from p2pfleet.publishing.node.submit.submitter import Submitter
from p2pfleet.publishing.records.job_note import SUBMITTED
from p2pfleet.runtime.executor.unit_run import run_unit


class Services(NamedTuple):
    """A node's services. None of their tasks runs yet."""

    node: NodeService
    bans: BanService
    visitors: Visitors
    figures: FiguresService


async def load_services(
    parts: Parts, admission: VerifiedAdmission | None, nursery: trio.Nursery
) -> Services:
    """Build the services and read their files.

    ``nursery`` keeps a spare child for submissions, measures the upload for estimates, and deletes
    the data of ended jobs.
    """
    config, _, store, _ = parts.folder
    machine, driver, network = parts.machine, parts.driver, parts.network
    clock = machine.clock

    def idle_reason() -> str:
        return service.idle_reason()

    reporter = Reporter(driver.node, machine.controller, idle_reason, store, machine.store.energy)
    own_machines = OwnMachines(
        parts.signer.peer, MachineFile(config.data_dir), network, reporter, clock
    )
    await own_machines.load()
    visitors = Visitors(config, driver, parts.executor.visitors, machine.executors.strangers)
    jobs = await _job_service(parts, SpareBench(nursery))
    await trio.to_thread.run_sync(parts.foreign.load)
    nursery.start_soon(parts.foreign.run)
    nursery.start_soon(parts.uploads.run)
    stated = FigureStore(config.data_dir)
    keeper = ProjectKeeper(config, driver, network, store, parts.signer, clock, stated.has_share)
    keeper.on_changed = machine.apply_backend
    await keeper.names.load()
    figures = _figures(parts, stated, jobs, keeper, visitors)
    invitation = None if admission is None else admission.invitation
    hosts = HostWatch(
        config.data_dir,
        config.page,
        driver,
        lambda: keeper.project,
        lambda: not machine.traffic.may_connect(),
    )
    jobs.host_trouble = hosts.trouble
    service = NodeService(
        notices=Notices(config.data_dir, driver.node, network, clock, invitation),
        config=config,
        driver=driver,
        store=store,
        network=network,
        executor=parts.executor,
        clock=clock,
        disk=parts.disk,
        machine=machine,
        own_machines=own_machines,
        work_filter=parts.work_filter,
        jobs=jobs,
        keeper=keeper,
        figures=figures,
        hosts=hosts,
    )
    bans = BanService(
        config.data_dir,
        driver,
        keeper.names,
        visitors.gate,
        clock,
        config.owner_bans,
        parts.folder.store.last_results,
    )
    stated.cutoffs = lambda: bans.kept.cutoffs
    return Services(service, bans, visitors, figures)


def _figures(
    parts: Parts, stated: FigureStore, jobs: JobService, keeper: ProjectKeeper, visitors: Visitors
) -> FiguresService:
    config, _, store, _ = parts.folder
    folder, driver, clock = config.data_dir, parts.driver, parts.machine.clock
    figures = FiguresService(
        driver=driver,
        store=stated,
        reporter=WorkReporter(folder, driver, store, stated, jobs.counter, parts.signer, clock),
        page=PublicFigures(driver.node, stated, keeper.names, clock),
        names=keeper.names,
        holders=NameHolders(folder, driver.node),
        visitors=visitors.view,
    )
    visitors.count_with(VisitorFigures(driver.node, figures.task_of, figures.statement))
    jobs.before_removal = figures.count_now
    return figures


async def _job_service(parts: Parts, spare: SpareBench) -> JobService:
    config, _, store, packs = parts.folder
    clock, sandbox = parts.machine.clock, parts.machine.executors.own
    finished = FinishedJobs(store, packs, config.data_dir / SUBMITTED)
    await trio.to_thread.run_sync(finished.tidy)
    warm = WarmTrials(parts.executor.lend) if config.offline else None
    trials = StoredTrials(config.data_dir)
    services = NodeServices(
        packs, sandbox, parts.signer.job_secret, spare, parts.executor.adopt, warm, trials
    )
    prepare_job = partial(prepare, services)
    return JobService(
        config=config,
        driver=parts.driver,
        store=store,
        packs=packs,
        network=parts.network,
        executor=parts.executor,
        clock=clock,
        signer=parts.signer,
        submitter=Submitter(
            config, parts.driver, packs, clock, prepare_job, finished.unfetched, parts.uploads.rate
        ),
        finished=finished,
        uploads=parts.uploads,
        read_signature=partial(
            read_signature, sandbox=sandbox, most=config.unit_limits, spare=spare, packs=packs
        ),
        run_unit=partial(_run_unit, parts),
    )


async def _run_unit(
    parts: Parts, job: JobId, manifest: Manifest, number: int, *, own: bool, **how: Any
) -> UnitRun:
    """Call ``run_unit`` with the sandbox and the secret that suit the job's publisher."""
    machine = parts.machine
    return await run_unit(
        job,
        manifest,
        number,
        packs=parts.folder.packs,
        sandbox=machine.executors.own if own else machine.sandbox_of(manifest.publisher),
        own=own,
        secret_of=parts.signer.job_secret if own else None,
        **how,
    )
