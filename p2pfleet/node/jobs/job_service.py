"""The control socket's methods for jobs: publish, follow, fetch results and remove."""

import time
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Annotated, Any, cast

import msgspec
import trio

from p2pfleet.adapters.network import OpenNetwork
from p2pfleet.adapters.store import FilePacks, SqliteStore
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core import events as ev
from p2pfleet.core.errors import Malformed, usage_error
from p2pfleet.core.model.ids import Digest, JobId
from p2pfleet.core.model.job import BlobRef, Limits, PrivateTable
from p2pfleet.core.model.memory import ONE_COPY
from p2pfleet.core.rules.jobs_record import jobs_key
from p2pfleet.core.state.job.job import Job
from p2pfleet.core.state.node.outlook import outlook
from p2pfleet.core.state.node.survey import JobNeeds
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.evidence.row_text import at_stake_text
from p2pfleet.evidence.writer import RowCounts
from p2pfleet.node.data_dir import folder_option
from p2pfleet.node.job_cleanup import FinishedJobs
from p2pfleet.node.jobs.job_control import JobControl
from p2pfleet.node.jobs.job_views import Index, JobViews
from p2pfleet.node.project.figures.counting import TaskCounter
from p2pfleet.node.project.folders import name_and_link
from p2pfleet.node.project.owner.names import note_on_workers
from p2pfleet.node.rpc import rpc
from p2pfleet.ports.replies.jobs import (
    Capacity,
    CustodyView,
    Estimate,
    JobView,
    OutlookView,
    Removal,
    SubmitReply,
    WrittenResults,
    unsettled_rows,
    with_retries,
)
from p2pfleet.ports.replies.sandbox import UnitRun
from p2pfleet.ports.sandbox import ModelSignature
from p2pfleet.publishing.node.parts.course import with_course
from p2pfleet.publishing.node.parts.exporter import ResultsExporter
from p2pfleet.publishing.node.parts.removed_retries import RemovedRetries
from p2pfleet.publishing.node.parts.republisher import Republisher
from p2pfleet.publishing.node.parts.steering import Steering
from p2pfleet.publishing.node.parts.stopping import Stopper
from p2pfleet.publishing.node.parts.task_publisher import TaskPublisher
from p2pfleet.publishing.node.results.outcomes import (
    ANSWERS_MAX,
    WAIT_MAX_S,
    Answer,
    Changes,
    Cursor,
)
from p2pfleet.publishing.node.reuse.copy_job import CopiedRows, CopyWriter
from p2pfleet.publishing.node.submit.estimate import NetworkCapacity, estimate, with_offers
from p2pfleet.publishing.node.submit.estimate.forecast import MODEL_COPIES
from p2pfleet.publishing.node.submit.estimate.line import Line, Shrinking
from p2pfleet.publishing.node.submit.estimate.request import EstimateRequest
from p2pfleet.publishing.node.submit.no_volunteer_timeout import (
    WITHHELD,
    alone_text,
    is_summary,
    works_alone,
)
from p2pfleet.publishing.node.submit.prepared import PreparedJob
from p2pfleet.publishing.node.submit.submission import limits_of
from p2pfleet.publishing.node.submit.submitter import Submitter, answer, told_of
from p2pfleet.publishing.records.job_note import SUBMITTED, is_copy
from p2pfleet.publishing.records.part_messages import PartInfo
from p2pfleet.publishing.records.request import Flat, SubmitRequest
from p2pfleet.publishing.records.task_record import Origin
from p2pfleet.publishing.records.usage import KEY_BYTES, Found
from p2pfleet.runtime.clock import SystemClock
from p2pfleet.runtime.crypto.jobs_records import opened_record
from p2pfleet.runtime.crypto.signing import Signer
from p2pfleet.runtime.driver import Driver
from p2pfleet.runtime.executor.executor import Executor
from p2pfleet.runtime.executor.unit_run import UNIT_RUN, decided_unit
from p2pfleet.runtime.offers import refresh_offers
from p2pfleet.runtime.uploads import QUIET_MS, UploadMeter, with_upload
from p2pfleet.runtime.views.jobs import custody_view, job_view, stalled_view

TASK_POLL_S = 0.1
DISCOVERY_S, DISCOVERY_POLL_S = 10.0, 0.5
NOT_HOSTED = (
    "the host has not confirmed the whole job, so keep this machine awake "
    "(if this lasts, 'p2pfleet status' there says why)"
)

Mbit = Annotated[float, msgspec.Meta(ge=0.001, le=1e6)]
FEW = msgspec.Meta(max_length=ANSWERS_MAX)


@dataclass(kw_only=True)
class JobService(JobViews):
    """Serves the jobs that this node knows. Methods raise :class:`P2pfleetError`."""

    config: NodeConfig
    driver: Driver
    store: SqliteStore
    packs: FilePacks
    network: OpenNetwork
    executor: Executor
    clock: SystemClock
    signer: Signer
    submitter: Submitter
    finished: FinishedJobs
    uploads: UploadMeter
    read_signature: Callable[[str, Limits], Awaitable[ModelSignature]]
    run_unit: Callable[..., Awaitable[UnitRun]]

    def __post_init__(self) -> None:
        notes = self.config.data_dir / SUBMITTED
        JobViews.__init__(
            self, self.config.data_dir, self.driver, self.store, self.packs, self.clock,
            self.signer.job_secret, self.submitter,
        )  # fmt: skip
        self._unit_runs = trio.Lock()
        self._started = time.monotonic()
        self._link: tuple[JobId, str | None] | None = None
        self._custody_cache: dict[JobId, tuple[float, CustodyView]] = {}
        self._stopper = Stopper(self.driver, self._groups)
        copies = CopyWriter(
            store=self.store, packs=self.packs, signer=self.signer, network=self.config.network.id,
            clock=self.clock, notes=notes,
        )  # fmt: skip
        self._tasks = TaskPublisher(
            groups=self._groups, submitter=self.submitter, outcomes=self.outcomes, packs=self.packs,
            manifest_of=self._own_manifest, folder_option=folder_option(self.config.data_dir),
            active=lambda: [job.id for job in self._node.jobs.values() if job.own], copies=copies,
            fleet_cores=lambda: self._node.rate.cores, stopper=self._stopper,
        )  # fmt: skip
        self.republisher = Republisher(
            groups=self._groups, stopper=self._stopper, submitter=self.submitter,
            outcomes=self.outcomes, manifest_of=self._manifest, is_reading=self._tasks.is_reading,
        )  # fmt: skip
        self._tasks.on_change = self.republisher.wake
        steering = Steering(self._groups, self._stopper, self.republisher)
        self.control = JobControl(self._stopper, steering)
        self._exporter = ResultsExporter(
            config=self.config, driver=self.driver, store=self.store, packs=self.packs,
            executor=self.executor, signer=self.signer, submitter=self.submitter,
            outcomes=self.outcomes, groups=self._groups, stored=self._stored,
        )  # fmt: skip
        self.counter = TaskCounter(
            self.config.data_dir, self.store, self.packs, self.outcomes, self._groups
        )
        self.host_trouble: Callable[[], list[str]] = list
        self.before_removal: Callable[[list[JobId]], Awaitable[None]] | None = None

    def close(self) -> None:
        """Close the files that it has opened."""
        self._groups.index.close()

    # ---- publishing --------------------------------------------------------------------------

    @rpc
    async def submit(self, request: Flat, /) -> SubmitReply:
        """Check and publish a job. It is durable when this returns."""
        prepared: list[PreparedJob] = []
        job = await self.submitter.submit(SubmitRequest.from_flat(request), prepared.append)
        return answer(job, prepared)

    @rpc
    async def submit_part(self, request: Flat, place: PartInfo) -> SubmitReply:
        """See :meth:`TaskPublisher.submit`. The other methods treat the parts as one job."""
        asked = SubmitRequest.from_flat(request)
        reply = await self._tasks.submit(asked, place)
        if asked.checking.accepts_own and self._node.roster.closed and not place.number:
            others = set(self._node.membership.volunteers()) - self._node.reputations.workers
            reply["notes"] += await trio.to_thread.run_sync(
                note_on_workers, self.config.data_dir, others
            )
        return reply

    @rpc
    async def find_rows(
        self,
        request: Flat,
        origin: Origin,
        preparer: str,
        keys: bytes,
        rows: int,
        collect: bool = True,
    ) -> list[Found | str]:
        """See :meth:`TaskPublisher.find`. ``keys`` has one after another."""
        each = [keys[at : at + KEY_BYTES] for at in range(0, len(keys), KEY_BYTES)]
        asked = SubmitRequest.from_flat(request)
        return await self._tasks.find(asked, origin, preparer, each, rows, collect)

    @rpc
    async def store_rows(self, origin: Origin, preparer: str, rows: CopiedRows) -> str:
        """See :meth:`TaskPublisher.store_copies`."""
        return (await self._tasks.store_copies(origin, preparer, rows)).hex()

    @rpc
    async def retry(self, job: JobId, changes: dict[str, Any]) -> SubmitReply:
        """Publish the unanswered items of a finished own job as a new job.

        ``changes`` replaces fields of the original ``SubmitRequest``.
        """
        given_up = await self._give_up([job])
        reply = await self._groups.retry(job, changes)
        if given_up:
            reply["warnings"].append(
                f"{at_stake_text(given_up)}: the cancelled job could not be collected, so they are "
                "computed again"
            )
        return reply

    def _uncollected(self, jobs: Iterable[JobId]) -> list[JobId]:
        """Return those of ``jobs`` that count as ended, but may still be collected."""
        views = ((job, with_retries(self._groups.view(job))) for job in jobs)
        return [job for job, view in views if view["state"] != "active" and "uncollected" in view]

    async def _give_up(self, jobs: Iterable[JobId]) -> int:
        """Close those jobs for good, and return the most finished rows that this loses."""
        rows = 0
        for job in self._uncollected(jobs):
            rows += unsettled_rows(self._groups.view(job))
            await self._stopper.stop(self._groups.own_members(job), collect=False)
        return rows

    @rpc
    async def estimate(self, flat: Flat, /) -> Estimate:
        """Check a job as ``submit`` does and estimate its cost, without publishing it."""
        began, request = time.monotonic(), EstimateRequest.from_flat(flat)
        draft = await self.submitter.draft(request)
        prepared_s = request.prepared_s + time.monotonic() - began
        assert draft.first is not None
        chosen = draft.table.chosen if isinstance(draft.table, PrivateTable) else ()
        needs = JobNeeds(draft.manifest, draft.needs, chosen, not_for_tabs=draft.not_for_tabs)
        remembered = await trio.to_thread.run_sync(self.uploads.rate)
        network = msgspec.structs.replace(
            await self._capacity(needs, draft, 0 if request.local else DISCOVERY_S),
            publisher_cores=self.submitter.cores_for(request),
            withheld=draft.withheld,
            line=Line() if request.local else Line.of(request.upload_mbit, remembered),
        )
        shrinking = await trio.to_thread.run_sync(Shrinking.of, draft, self.packs, network.line)
        manifest, options, ratchet = (
            draft.manifest,
            draft.options,
            request.checking.max_wrong is not None,
        )
        figures = estimate(
            manifest, draft.first, network, options, ratchet, draft.layout, shrinking,
            prepared_s, request.overlapped_s, request.scale,
        )  # fmt: skip
        return with_offers(figures, told_of([draft]), manifest, network, options.weights_bytes)

    @rpc
    async def capacity(
        self, needs: list[str], model_bytes: int, upload_mbit: Mbit | None = None
    ) -> Capacity:
        """Tell what the connected volunteers offer a job whose model is not here yet."""
        members = self._node.membership
        await trio.sleep(max(0.0, self._started + DISCOVERY_S - time.monotonic()))
        await refresh_offers(self.driver, self.clock)
        peers = members.candidates()
        offers = [members.offers[peer][1] for peer in peers if peer in members.offers]
        line = Line.of(upload_mbit, await trio.to_thread.run_sync(self.uploads.rate))

        def limits(*wanted: str) -> list[int]:
            able = (one for one in offers if set(wanted) <= set(one.accepts))
            return sorted(one.limits.memory_bytes >> 20 for one in able)

        return {
            "connected": len(peers),
            "memory_mb": limits(*needs),
            "one_copy_mb": limits(*needs, ONE_COPY),
            "upload_mbit": line.upload_mbit,
            "source": line.source,
            "model_seconds": line.upload_s(MODEL_COPIES * model_bytes),
        }

    async def _capacity(
        self, needs: JobNeeds, draft: PreparedJob, discovery_s: float
    ) -> NetworkCapacity:
        """Ask which volunteers can take a job. A node that has just started waits for more."""
        while True:
            await refresh_offers(self.driver, self.clock)
            network = NetworkCapacity.of(
                self._node,
                needs,
                self.config.meter,
                self._now(),
                draft.sharing,
                draft.weighted,
                draft.most_threads,
            )
            if network.enough or time.monotonic() >= self._started + discovery_s:
                return network
            await trio.sleep(DISCOVERY_POLL_S)

    @rpc
    async def signature(self, flat: Flat, /) -> ModelSignature:
        """Read a model's inputs and outputs. Only the request's model and limits matter."""
        request = SubmitRequest.from_flat(flat)
        return await self.read_signature(request.model, limits_of(request.limits))

    # ---- looking jobs up ---------------------------------------------------------------------

    def ended_states(self) -> list[str]:
        """Return the state of each ended job. A part that only a steered task ended is stopped."""
        states = []
        for job in self._node.ended.values():
            task = self._records.get(self._records.owner(job.id))
            is_stopped = job.state == "cancelled" and task is not None and not task.cancelled
            states.append("stopped" if is_stopped else job.state)
        return states

    def own_jobs(self) -> tuple[list[JobView], int]:
        """Describe the known own jobs, and count the unknown ones in this node's jobs record."""
        missing = sum(not self._node.registry.knows(job) for job in self._node.directory.named)
        return [job for job in self.views() if job["own"]], missing

    @rpc
    async def job(self, job: JobId, leaving: bool = False) -> JobView:
        """Describe a job. With ``leaving``, first ask its volunteers to copy its inputs now."""
        for part in self._groups.own_parts(job) if leaving else ():
            if part in self._node.registry.withheld or not self._goes_to_host(part):
                await self.driver.submit(ev.PublisherLeaving(part, self._node.me))
        await self._groups.refresh(job)
        view = self._groups.view(job)
        if view["own"] and view["state"] == "active":
            needed = [one["job"] for one in view.get("parts", ()) if one.get("used") != 0]
            needed = needed if "parts" in view else [one.hex() for one in self._groups.parts(job)]
            found = outlook(self._node, {JobId(bytes.fromhex(one)) for one in needed})
            view["outlook"] = cast("OutlookView", found._asdict() | {"spare_units": None})
            if trouble := self.host_trouble():
                view["host_trouble"] = trouble
        elif view["own"] and (spoiled := await self._groups.spoiled(job)):
            view["spoiled"] = spoiled
        if not await self.driver.durable_unless_stalled():
            stored = (self.store.job(member.id) for member in self._groups.group(job).members)
            if any(one and one.state == "active" for one in stored):  # its end may not be durable
                view = stalled_view(view, self.driver.disk_trouble)
        return self._summarised(view)

    @rpc
    async def recall(self) -> None:
        """Ask peers and the DHT for this identity's jobs, which a new data folder lacks.

        The jobs themselves arrive after this returns.
        """
        await self.driver.carry_out(ev.JobsWanted())
        data = await self.network.get_record(jobs_key(self._node.me))
        if data is None:
            return
        try:
            record = opened_record(data)
        except Malformed:
            return  # records are validated on arrival, so the local copy is damaged
        await self.driver.carry_out(ev.JobsRecordReceived(self._node.me, record))

    def _own_manifest(self, job: JobId) -> Manifest | None:
        """Return the manifest of a stored job, unless the identity or network has changed since."""
        manifest = self._manifest(job) if self._is_stored(job) else None
        here = self._node.me, self.config.network.id
        return manifest if manifest and (manifest.publisher, manifest.network) == here else None

    def _open_view(self, job: Job) -> JobView:
        node = self._node
        view = job_view(node, job, self._now(), self._custody(job.id))
        view["reason"] = self.executor.refused.get(job.id) or view["reason"]
        if job.own:
            size = job.manifest.model_bytes + job.options.weights_bytes
            hosted = job.manifest.total_bytes if node.connected_hosts() else 0
            upload = self.uploads.view(job.id, size, hosted)
            if self._host_lacks(job.id, view):
                upload["summary"] = NOT_HOSTED
            elif view["custody"] and view["custody"].get("hosted"):
                upload["summary"] = ""
            view = with_upload(view, upload)
            if job.id in node.registry.withheld:
                view |= {"upload": None, "waiting": None, "reason": job.reason or WITHHELD}
            elif works_alone(view) and is_summary(view):
                view["reason"], view["alone"] = alone_text(view, self._project_link(job.id)), True
        trouble = self.driver.disk_trouble
        return stalled_view(view, trouble) if trouble else view

    def _project_link(self, job: JobId) -> str | None:
        """Return the link for new volunteers. Its file is read once for each job."""
        if self.config.network.parameters.closed:  # they need an invitation
            return None
        if self._link is None or self._link[0] != job:
            self._link = job, name_and_link(self.config.data_dir, self.config.network)[1]
        return self._link[1]

    def _goes_to_host(self, job: JobId) -> bool:
        """Return whether a host is downloading an own job, or has not had time to begin."""
        known = self._node.jobs.get(job)
        if known is None or not self._node.consent.hosts:
            return False
        return self._now() - known.first_seen < QUIET_MS or self.uploads.is_active(job)

    def _host_lacks(self, job: JobId, view: JobView) -> bool:
        """Return whether a host is connected, lacks an own job and has stopped downloading it."""
        custody = view["custody"]
        if not custody or not custody.get("hosts_connected") or custody.get("hosted"):
            return False
        return view["votes"] > 0 and not self._goes_to_host(job)

    def _custody(self, job: JobId) -> CustodyView:
        """Return the custody view, cached for 200 times as long as it took to compute.

        It visits every output, and programs ask for a job's state many times a second.
        """
        began = time.monotonic()
        until, view = self._custody_cache.get(job, (began, None))
        if view is None or began >= until:
            view = custody_view(self._node, self._node.jobs[job], self._now())
            ended = time.monotonic()
            self._custody_cache = {
                one: seen for one, seen in self._custody_cache.items() if one in self._node.jobs
            }
            self._custody_cache[job] = ended + 200 * (ended - began), view
        return view

    # ---- results -----------------------------------------------------------------------------

    @rpc
    async def changes(
        self,
        job: JobId,
        wait_s: float = 0,
        cursor: Cursor | None = None,
        again: Annotated[tuple[Index, ...], FEW] = (),
    ) -> Changes:
        """See :meth:`Outcomes.changes`."""
        found = await self.outcomes.changes(job, cursor, wait_s, again)
        return msgspec.structs.replace(found, job=with_course(found.job, None, [found.job]))

    @rpc
    async def ended(self, job: JobId, wait_s: float = 0) -> JobView:
        """Return an own job's view when all its parts have ended, or after ``wait_s`` seconds."""
        deadline = trio.current_time() + min(wait_s, WAIT_MAX_S)
        for first in self._groups.own_parts(job)[:1]:
            if not self._stopper.obstacle(first):
                await self.outcomes.ended(first, wait_s)
        while True:  # no event says that a client has stopped preparing
            view = await self.job(job)
            if view["state"] != "active" or trio.current_time() >= deadline:
                return view
            await trio.sleep(TASK_POLL_S)

    @rpc
    async def answers(self, job: JobId, units: Annotated[list[int], FEW]) -> list[Answer]:
        """See :meth:`Outcomes.answers`."""
        return await self.outcomes.answers(job, units)

    @rpc
    async def results(
        self,
        job: JobId,
        output: str,
        outputs: bool = True,
        file: dict[str, Any] | None = None,
        rows: RowCounts | None = None,
    ) -> WrittenResults:
        """See :meth:`ResultsExporter.write`."""
        return await self._exporter.write(job, output, outputs, file, rows)

    @rpc
    async def scan(self, job: JobId) -> JobView:
        """See :meth:`ResultsExporter.scan`."""
        return await self._exporter.scan(job)

    @rpc
    async def unit_run(self, job: JobId, unit: int) -> UnitRun:
        """Run one item in the local sandbox without telling peers. Calls run one at a time."""
        part, unit = self._groups.group(job).locate(unit)
        job = part.id
        known = self._node.jobs.get(job) or self._ended(job)
        if is_copy(known.manifest):
            raise usage_error(
                "This unit's result was copied from another data folder, without its input.",
                "To compute it again, run the task with --anew.",
            )
        publisher = known.manifest.publisher
        sources = sorted(self._node.membership.present(), key=lambda peer: peer != publisher)

        async def fetch(ref: BlobRef) -> None:
            await self.executor.fetch(UNIT_RUN, ref, sources)

        async def decided(number: int) -> tuple[str, Digest | None]:
            await self.driver.durable_or_raise()
            return await trio.to_thread.run_sync(decided_unit, self.store, job, number)

        async with self._unit_runs:
            try:
                return await self.run_unit(
                    job,
                    known.manifest,
                    unit,
                    fetch=fetch,
                    consent=self._node.consent,
                    own=known.own,
                    decided=decided,
                )
            finally:
                with trio.CancelScope(shield=True):
                    await trio.to_thread.run_sync(self.packs.unpin, UNIT_RUN)

    # ---- removing ----------------------------------------------------------------------------

    @rpc
    async def fetched(self, job: JobId) -> None:
        """Record that the user has saved a finished job's results, so they may be evicted."""
        await self.driver.durable()
        if any(retry.id in self._node.jobs for retry in self._groups.group(job).retries):
            return  # the whole table is still to be saved
        if self._records.owner(job) != job or not await self._groups.close(job):
            return  # the results of the whole task are still to be fetched
        for part in dict.fromkeys([job, *self._groups.own_parts(job)]):
            ledger = await self.outcomes.refresh(part)
            if ledger is None or ledger.saved:  # otherwise only the outputs say which items failed
                await trio.to_thread.run_sync(self.finished.fetched, part)

    async def _unfetched(self, jobs: list[JobId]) -> list[JobId]:
        """Return those of ``jobs`` with results that were never saved. Raises for an open job."""
        found = self._uncollected(jobs)
        for job in (one for one in jobs if one not in found):
            members = self._groups.own_members(job)
            if await trio.to_thread.run_sync(self.finished.unfetched, members):
                found.append(job)
        return found

    @rpc
    async def remove(self, jobs: list[str], unfetched: bool = False) -> Removal:
        """Delete finished own jobs with their retries and results: all of them, or none.

        An active or foreign job is an error. Results that were never fetched need ``unfetched``.
        """
        gone = RemovedRetries(self._records.notes)
        earlier = await trio.to_thread.run_sync(gone.among, jobs)
        found = list(dict.fromkeys(self.find_job(one) for one in jobs if one not in earlier))
        for job in found:
            self._groups.check_ended(job)
        await self.driver.durable_or_raise()
        done = Removal(removed=[], unfetched=[], freed_bytes=0)
        if rows := sum(unsettled_rows(self._groups.view(job)) for job in self._uncollected(found)):
            done["at_stake"] = rows
        if (unsaved := await self._unfetched(found)) and not unfetched:
            return {**done, "unfetched": [job.hex() for job in unsaved]}
        await self._give_up(found)
        retries = [one.id for job in found for one in self._groups.group(job).retries]
        parts = [*dict.fromkeys(part for job in found for part in self._groups.own_members(job))]
        done["removed"] = [*(job.hex() for job in found), *earlier.values()]
        found = [*dict.fromkeys((*found, *retries))]
        if self.before_removal is not None:
            await self.before_removal(parts)
        async with self._groups.changing:
            await self._tasks.release()
            free, users = await self._records.remove(found)
            done["freed_bytes"] = await self._erase(found, parts, free)
        if unnamed := [job.hex() for job in retries if job.hex() not in done["removed"]]:
            await trio.to_thread.run_sync(gone.add, unnamed)
        if users:
            done["kept_for"] = [task.hex() for task in users]
        return done

    async def _erase(self, found: list[JobId], parts: list[JobId], free: list[JobId]) -> int:
        """Delete the data of removed tasks and of their ``free`` parts; return the bytes freed."""
        freed = 0
        for job in set(parts) - set(free):
            await trio.to_thread.run_sync(self.finished.fetched, job)
        for job in (*free, *(task for task in found if task not in parts)):
            if job in free:
                await self.driver.carry_out(ev.RemovalRequested(job))
            self.outcomes.forget(job)
            freed += await trio.to_thread.run_sync(self.finished.clear, job)
            await self._groups.forget(job)
        await trio.to_thread.run_sync(self._groups.index.remove, free)
        return freed
