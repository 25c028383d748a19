"""The in-process interface of a running node, used by the RPC methods and embedded clients."""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import psutil
import trio

from p2pfleet import __version__
from p2pfleet.adapters.network import OpenNetwork
from p2pfleet.adapters.store import FilePacks, SqliteStore
from p2pfleet.config.network_file import NETWORK_FILE, load_network
from p2pfleet.config.node_file import NodeConfig
from p2pfleet.core import events as ev
from p2pfleet.core.errors import Malformed, P2pfleetError, usage_error
from p2pfleet.core.model.ids import Digest, JobId, Millis, PeerId, cid_sha256, parse_peer, peer_text
from p2pfleet.core.model.job import BlobRef, Limits, PrivateTable
from p2pfleet.core.rules.jobs_record import jobs_key
from p2pfleet.core.state.job.job import FAILURES_KEPT, REMOVED, Ended
from p2pfleet.core.state.node.survey import JobNeeds
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.core.wire.verified import VerifiedManifest
from p2pfleet.energy.usage import ledger_view
from p2pfleet.jobs.results.items import JobItems
from p2pfleet.jobs.results.outcomes import Outcomes
from p2pfleet.jobs.results.reader import signed_retry
from p2pfleet.jobs.results.summary import account_at
from p2pfleet.jobs.results.writer import RETRY, Progress, write_results
from p2pfleet.jobs.submit.estimate import NetworkCapacity, estimate, shortfall
from p2pfleet.jobs.submit.prepare import PreparedJob, SubmitRequest
from p2pfleet.jobs.submit.submitter import SUBMITTED, Submitter, told_of
from p2pfleet.node.job_cleanup import FinishedJobs, removal
from p2pfleet.node.own_machines import OwnMachines
from p2pfleet.node.receipts import credit_view, export_receipts
from p2pfleet.node.settings import Settings
from p2pfleet.node.timeline import Timeline
from p2pfleet.node.work_filter import FilterChange, WorkFilter
from p2pfleet.ports.bulk import BlobNotFound
from p2pfleet.ports.sandbox import ModelSignature, SandboxReport
from p2pfleet.ports.store import StoredJob
from p2pfleet.runtime.clock import SystemClock
from p2pfleet.runtime.crypto.jobs_records import opened_record
from p2pfleet.runtime.crypto.membership import opened_pages
from p2pfleet.runtime.crypto.private_jobs import JobCipher
from p2pfleet.runtime.crypto.requirements import opened_requirement
from p2pfleet.runtime.crypto.signing import Signer, open_sealed
from p2pfleet.runtime.disk import DiskWatch
from p2pfleet.runtime.driver import Driver
from p2pfleet.runtime.executor.executor import Executor
from p2pfleet.runtime.executor.unit_keys import SecretOf, delegate_of, own_lock
from p2pfleet.runtime.executor.unit_run import UNIT_RUN, decided_unit
from p2pfleet.runtime.offers import refresh_offers
from p2pfleet.runtime.power.controller import PowerController
from p2pfleet.runtime.power.metering import Metering, local_day
from p2pfleet.runtime.reputation_history import history_view
from p2pfleet.runtime.views import (
    ban_view,
    custody_view,
    ended_view,
    energy_view,
    idle_reason,
    job_view,
    peer_view,
    record_view,
    sandbox_view,
    spent_view,
    story_view,
    upgrade_reason,
    works_on,
)

CHANGE_DEBOUNCE_S = 0.2
SPENT_TIMEOUT_S, SPENT_POLL_S = 1.0, 0.05
DISCOVERY_S, DISCOVERY_POLL_S = 10.0, 0.5


class RunningNode:
    """What the command line (or a program) asks of a node that runs in this process."""

    def __init__(
        self,
        *,
        config: NodeConfig,
        driver: Driver,
        store: SqliteStore,
        packs: FilePacks,
        network: OpenNetwork,
        sandbox: SandboxReport,
        executor: Executor,
        prepare_job: Callable[..., Any],
        read_signature: Callable[[str, Limits], Awaitable[ModelSignature]],
        run_unit: Callable[..., Any],
        secret_of: SecretOf,
        clock: SystemClock,
        stop: Callable[[], None],
        disk: DiskWatch,
        controller: PowerController,
        metering: Metering,
        own_machines: OwnMachines,
        work_filter: WorkFilter,
        finished_jobs: FinishedJobs,
        settings: Settings,
        timeline: Timeline,
        signer: Signer | None = None,
    ) -> None:
        self.settings, self.timeline = settings, timeline
        self._signer = signer
        self.own_machines = own_machines
        self._work_filter = work_filter
        self._finished_jobs = finished_jobs
        self._disk = disk
        self._controller = controller
        self._metering = metering
        self._config = config
        self._driver = driver
        self._store = store
        self._packs = packs
        self._network = network
        self._sandbox = sandbox
        self._executor = executor
        self._submitter = Submitter(config, driver, packs, clock, prepare_job)
        self.signature = read_signature
        items = JobItems(store, packs, secret_of, config.data_dir / SUBMITTED)
        self.outcomes = Outcomes(
            driver, store, packs, items, self._core_view, self._manifest, secret_of,
            self._submitter.unit_names,
        )  # fmt: skip
        self._run_unit = run_unit
        self._secret_of = secret_of
        self._unit_runs = trio.Lock()
        self._clock = clock
        self._stop = stop
        self._started = time.monotonic()
        self._asked: dict[JobId, bool] = {}
        self._custody_seen: dict[JobId, tuple[float, dict[str, Any]]] = {}
        self.peer = driver.node.me
        self.addresses = network.addresses

    # ---- jobs --------------------------------------------------------------------------------

    async def submit(
        self, request: SubmitRequest, drafted: Callable[[PreparedJob], None] | None = None
    ) -> JobId:
        """Read, check and publish a job; when this returns the job is durable.

        ``drafted`` hears what the checks found, before the job is published. Raises
        :class:`P2pfleetError` for whatever is wrong with it.
        """
        return await self._submitter.submit(request, drafted)

    async def estimate(self, request: SubmitRequest) -> dict[str, Any]:
        """What a job would take: see ``p2pfleet.jobs.submit.estimate``. Reads and checks it as
        :meth:`submit` does, and publishes nothing."""
        draft = await self._submitter.draft(request)
        assert draft.first is not None
        chosen = draft.table.chosen if isinstance(draft.table, PrivateTable) else ()
        network = await self._capacity(JobNeeds(draft.manifest, draft.needs, chosen))
        told, lacking = (
            told_of([draft]),
            shortfall(draft.manifest, network, draft.options.weights_bytes),
        )
        ratchet = request.max_wrong is not None
        return {
            **estimate(draft.manifest, draft.first, network, draft.options, ratchet),
            **told,
            "offers": lacking["offers"],
            "warnings": told["warnings"] + lacking["warnings"],
            "notes": told["notes"] + lacking["notes"],
        }

    async def _capacity(self, terms: JobNeeds) -> NetworkCapacity:
        """Ask the volunteers who can take a job. A node that has just started waits for more."""
        while True:
            await refresh_offers(self._driver, self._clock)
            network = NetworkCapacity.of(self._driver.node, terms, self._config.meter, self._now())
            if network.enough or time.monotonic() >= self._started + DISCOVERY_S:
                return network
            await trio.sleep(DISCOVERY_POLL_S)

    def find_job(self, text: str) -> JobId:
        """The job whose id begins with ``text`` (at least 8 digits)."""
        known = [*self._remembered(), *self._driver.node.jobs]
        found = [job for job in known if job.hex().startswith(text.lower())]
        if not found:  # the core remembers only the last that ended
            found = self._store.find_jobs(text.lower())
        if len(text) < 8 or len(found) != 1:
            raise self._unknown(text, ambiguous=len(found) > 1)
        return found[0]

    @staticmethod
    def _unknown(text: str, ambiguous: bool = False) -> P2pfleetError:
        problem = "is ambiguous" if ambiguous else "is not known to this node"
        return usage_error(
            f"The job {text[:80]!r} {problem}.",
            "See 'p2pfleet job list'; give at least 8 digits of the id.",
        )

    def jobs(self) -> list[dict[str, Any]]:
        """Every job that this node knows: ended ones, then open ones, each the newest last."""
        return [self.job(job) for job in [*self._remembered(), *self._driver.node.jobs]]

    def _remembered(self) -> list[JobId]:
        """The last jobs that ended, but for those that were removed."""
        ended = self._driver.node.ended
        return [job for job, known in ended.items() if known.state != REMOVED]

    def job(self, job: JobId) -> dict[str, Any]:
        """One job; its items by state, and why the first failed ones did."""
        return self.outcomes.view(job)

    async def refresh_jobs(self, *jobs: JobId) -> None:
        """Do the disk work of :meth:`job` in a thread; by default for all of :meth:`jobs`."""
        for job in jobs or [*self._remembered(), *self._driver.node.jobs]:
            await self.outcomes.refresh(job)

    def _core_view(self, job: JobId) -> dict[str, Any]:
        node = self._driver.node
        if job in node.jobs:
            view = job_view(node, node.jobs[job], self._now(), self._custody(job))
            view["reason"] = self._executor.refused.get(job) or view["reason"]
        else:
            ended = node.ended.get(job) or self._ended_long_ago(job)
            view = ended_view(ended)
            view["energy"] = spent_view(*self._store.spent(job)) if ended.own else None
        return view

    def _custody(self, job: JobId) -> dict[str, Any]:
        """Who keeps what. It takes a look at every output, while programs ask for the job's state
        many times a second: the answer holds for 200 times as long as it took."""
        began = time.monotonic()
        until, view = self._custody_seen.get(job, (began, {}))
        if began >= until:
            node = self._driver.node
            view = custody_view(node, node.jobs[job], self._now())
            ended = time.monotonic()
            self._custody_seen = {
                one: seen for one, seen in self._custody_seen.items() if one in node.jobs
            }
            self._custody_seen[job] = ended + 200 * (ended - began), view
        return view

    def _ended_long_ago(self, job: JobId) -> Ended:
        """What the store still has of a job that the core has forgotten."""
        stored, manifest = self._stored(job)
        units = self._store.units(job)
        counts = Counter(state for _, state, _ in units if state != "open")
        failed = [
            (unit, detail.decode(errors="replace"))
            for unit, state, detail in units
            if state == "failed"
        ]
        return Ended(
            id=job,
            manifest=manifest,
            own=stored.own,
            state=stored.state,
            reason="",
            closure=stored.closure,
            counts=dict(counts),
            votes=0,
            volunteers=0,
            lasted_ms=0,
            failures=tuple(failed[:FAILURES_KEPT]),
            audits=stored.audits,
        )

    def _manifest(self, job: JobId) -> Manifest:
        node = self._driver.node
        found = node.jobs.get(job) or node.ended.get(job)
        return self._stored(job)[1] if found is None else found.manifest

    def _stored(self, job: JobId) -> tuple[StoredJob, Manifest]:
        stored = self._store.job(job)
        if stored is None:
            raise self._unknown(job.hex())
        opened = open_sealed(stored.manifest)
        assert isinstance(opened, VerifiedManifest)
        return stored, opened.manifest

    async def recall(self) -> None:
        """Take up again whatever jobs of this node's own others still know: its folder may be new.

        Returns once that is asked for, and the DHT was asked for the record of them.
        """
        await self._driver.carry_out(ev.JobsWanted())
        data = await self._network.get_record(jobs_key(self.peer))
        if data is None:
            return
        try:
            record = opened_record(data)
        except Malformed:
            return  # it was judged when it came, so it is our own that is damaged
        await self._driver.carry_out(ev.JobsRecordReceived(self.peer, record))

    def own_jobs(self) -> tuple[list[dict[str, Any]], int]:
        """The jobs of this node's own that are known here; and how many more its record names."""
        node = self._driver.node
        missing = sum(not node.book.knows(job) for job in node.directory.named)
        return [job for job in self.jobs() if job["own"]], missing

    async def cancel(self, job: JobId) -> None:
        """End an own job; what is certified stays."""
        view = self.job(job)
        if not view["own"]:
            raise usage_error(
                "Only its publisher can cancel a job.",
                "Run the command with the publisher's --data-dir.",
            )
        await self._driver.carry_out(ev.CancelRequested(job))

    async def announce_leaving(self, job: JobId) -> None:
        """Ask the volunteers of an own job to copy its inputs now."""
        await self._driver.submit(ev.PublisherLeaving(job, self._driver.node.me))

    async def remove(self, jobs: Sequence[JobId], *, unfetched: bool) -> dict[str, Any]:
        """Delete own jobs that are over, with their results; see :func:`removal`. Without
        ``unfetched`` all of them stay if there are results that nobody has fetched.

        Raises :class:`P2pfleetError`, and removes nothing, if one goes on or is another's.
        """
        await self._driver.durable()
        lost = await trio.to_thread.run_sync(self._finished_jobs.unfetched, jobs)
        if lost and not unfetched:
            return removal((), lost, 0)
        freed = 0
        for job in jobs:
            await self._driver.carry_out(ev.RemovalRequested(job))
            self.outcomes.forget(job)
            freed += await trio.to_thread.run_sync(self._finished_jobs.clear, job)
        return removal(jobs, (), freed)

    async def fetched(self, job: JobId) -> None:
        """Whoever asked for the results of an own job has them where they are to stay: once it is
        over, it makes room when the disk quota is used up."""
        await self._driver.durable()
        ledger = await self.outcomes.refresh(job)
        if ledger is None or ledger.saved:  # or else only the outputs say which items failed
            await trio.to_thread.run_sync(self._finished_jobs.fetched, job)

    async def results(
        self,
        job: JobId,
        output: Path,
        progress: Progress | None = None,
        outputs: bool = True,
        packed: bool = False,
    ) -> dict[str, Any]:
        """Write and sign what is decided so far into ``output``; returns the report. Not
        ``outputs``: only what proves them. Those of a retry are written to ``output/retry``, and
        its report is ``retry`` in this one. For ``packed`` see :func:`write_results`."""
        await self._told_spent(job)
        await self.outcomes.refresh(job)
        view = self.job(job)
        if not view["own"]:
            raise usage_error(
                "This node did not publish that job, so it does not have its results.",
                "Run the command with the publisher's --data-dir.",
            )
        # The core knows of an outcome a moment before the disk does; what follows reads the disk.
        await self._driver.durable()
        stored = await trio.to_thread.run_sync(self._store.job, job)
        assert stored is not None
        opened = open_sealed(stored.manifest)
        assert isinstance(opened, VerifiedManifest)
        lock = await self._lock(job, opened.manifest)
        expected, failures_of = await self.outcomes.scan(job)
        if view["batch"] is None or view["state"] != "active":
            view = self.job(job)  # the table may have arrived only now, or an item is malformed
        delegate = None
        if lock is not None:
            delegate = await trio.to_thread.run_sync(delegate_of, self._packs, opened.manifest)
        retry_of, again = await trio.to_thread.run_sync(self._submitter.retries, job)
        # The retry comes first, because this job's signature covers its report.
        retried = {}
        if again is not None and outputs:
            retried[RETRY] = await self.results(again, output / RETRY, packed=packed)
        write = partial(
            write_results,
            output,
            stored=stored,
            names=self._submitter.unit_names(job),
            view=view,
            network=self._config.network.parameters,
            store=self._store,
            packs=self._packs,
            lock=lock,
            delegate=delegate,
            progress=progress,
            outputs=outputs,
            batching=self.outcomes.batching(job),
            failures_of=failures_of,
            expected=expected,
            packed=packed,
            retry_of=retry_of,
            signer=self._signer,
            retry_report=await trio.to_thread.run_sync(signed_retry, output, self.peer, job),
        )
        return {**await trio.to_thread.run_sync(write), **retried}

    async def _told_spent(self, job: JobId) -> None:
        """Give the volunteers of a job that is over a moment to tell what it took; once a job."""
        ended = self._driver.node.ended.get(job)
        if ended is None or not ended.own or job in self._asked:
            return
        remembered = self._driver.node.ended
        self._asked = {one: True for one in (*self._asked, job) if one in remembered}
        with trio.move_on_after(SPENT_TIMEOUT_S):
            while True:
                told, earned = await trio.to_thread.run_sync(self._store.spent, job)
                if len(told) >= earned:
                    return
                await trio.sleep(SPENT_POLL_S)

    async def _lock(self, job: JobId, manifest: Manifest) -> JobCipher | None:
        """What opens the outputs of an own job, if it is private: its table says so, which may have
        been lost here."""
        ref = BlobRef(manifest.table, 0, manifest.table_bytes, cid_sha256(manifest.table))
        with suppress(BlobNotFound):
            await self._executor.fetch(job, ref, self._driver.node.membership.present())
        return await trio.to_thread.run_sync(own_lock, self._packs, manifest, self._secret_of)

    async def retry(
        self, job: JobId, changes: Mapping[str, Any], drafted: Callable[[PreparedJob], None]
    ) -> JobId:
        """Publish the units of an own job that is over without an answer again, as a job of their
        own with some terms changed (fields of :class:`SubmitRequest`)."""
        units = await self.outcomes.unanswered(job)
        return await self._submitter.retry(job, self._manifest(job), units, changes, drafted)

    async def account(self, job: JobId) -> dict[str, Any] | None:
        """Who computed a job, where answers differed, and how it went on, as far as this node saw
        it: see :func:`p2pfleet.jobs.results.summary.account_at`."""
        batching = self.outcomes.batching(job)
        await self._driver.durable()
        return await trio.to_thread.run_sync(account_at, self._store, job, batching)

    async def unit_run(self, job: JobId, number: int) -> dict[str, Any]:
        """Run one unit in the local sandbox and show it; nobody else hears of it.

        One at a time, however many ask. See :func:`p2pfleet.runtime.executor.unit_run.run_unit`.
        """
        node = self._driver.node
        open_job = node.jobs.get(job)
        if open_job is not None:
            manifest, own = open_job.manifest, open_job.own
        else:
            ended = node.ended.get(job) or self._ended_long_ago(job)
            manifest, own = ended.manifest, ended.own
        here = node.membership.present()
        sources = sorted(here, key=lambda peer: peer != manifest.publisher)

        async def fetch(ref: BlobRef) -> None:
            await self._executor.fetch(UNIT_RUN, ref, sources)

        async def decided(unit: int) -> tuple[str, Digest | None]:
            await self._driver.durable()
            return await trio.to_thread.run_sync(decided_unit, self._store, job, unit)

        async with self._unit_runs:
            try:
                found: dict[str, Any] = await self._run_unit(
                    job,
                    manifest,
                    number,
                    fetch=fetch,
                    consent=node.consent,
                    own=own,
                    decided=decided,
                )
                return found
            finally:
                with trio.CancelScope(shield=True):
                    await trio.to_thread.run_sync(self._packs.unpin, UNIT_RUN)

    # ---- the node ----------------------------------------------------------------------------

    def status(self) -> dict[str, Any]:
        """What the node is doing, and why not if it does nothing."""
        node = self._driver.node
        states = {"active": len(node.jobs)}
        for job in self._remembered():
            state = node.ended[job].state
            states[state] = states.get(state, 0) + 1
        process = psutil.Process()
        return {
            "peer": peer_text(node.me),
            "network": {
                "name": self._config.network.parameters.name,
                "id": node.network.hex(),
                "closed": node.roster.closed,
                "member": node.roster.member(node.me),
                "outside": node.outside,
                "refused": dict(self._network.refused),
            },
            "version": __version__,
            "upgrade": upgrade_reason(node),
            "clock": {"ahead_ms": node.skew.ahead_ms, "warning": node.skew.warning},
            "addresses": list(self._network.addresses),
            "reachable": self._network.reachable,
            "told": list(self._network.told),
            "roles": list(node.roles),
            "slots": node.slots,
            "paused": node.still or bool(self._disk.reason),
            "reason": f"paused: {self._disk.reason}" if self._disk.reason else idle_reason(node),
            "resumes_ms": self._resumes_ms(),
            "energy": energy_view(self._controller),
            "heard_s": self._controller.heard_s(),
            "readings": self._controller.readings(),
            "meter": self._metering.meter.method,
            "peers": len(node.membership.present()),
            "works_on": works_on(node),
            "jobs": states,
            "executed": node.executed,
            "unwritten": self._executor.unwritten,
            "traffic": msgspec.to_builtins(self._driver.traffic),
            "sandbox": sandbox_view(self._sandbox),
            "accepts": list(node.consent.accepts),
            "limits": {
                "threads": node.slots,
                "memory_mb": self._config.memory_mb,
                "cpu_percent": self._executor.cpu_percent,
                "disk_mb": self._config.disk_mb,
                "custody_mb": self._config.custody_mb,
                "custody_used_mb": round(node.kept_bytes / 2**20, 1),
                "unit_cpu_s": self._config.unit_cpu_s,
            },
            "uptime_s": round(time.monotonic() - self._started, 1),
            "memory_mb": round(process.memory_info().rss / 2**20, 1),
            "open_files": process.num_fds(),
            "tasks": trio.lowlevel.current_statistics().tasks_living,
            "data_dir": str(self._config.data_dir),
            "pid": os.getpid(),
        }

    def peers(self) -> list[dict[str, Any]]:
        """The peers connected now."""
        return [
            peer_view(self._driver.node, item.peer, item.address) for item in self._network.peers()
        ]

    def bans(self) -> list[dict[str, Any]]:
        """Whom this node refuses now, the newest ban first."""
        return [ban_view(ban) for ban in self._network.bans()]

    def unban(self, who: str) -> None:
        """Lift the ban of a peer (its id) or of an address, and what led to it."""
        subject = who if "." in who or ":" in who else peer_named(who)
        if not self._network.unban(subject):
            raise usage_error(f"{who[:80]!r} is not banned.", "See `p2pfleet peers --banned`.")

    def members(self) -> list[dict[str, Any]]:
        """Who belongs to this closed network, and whom its owner removed, as far as is known."""
        roster = self._driver.node.roster
        owner = roster.terms.owner
        rows = [] if owner is None else [(owner, "owner")]
        rows += [(peer, "listed") for peer in roster.entries]
        rows += [(peer, "invited") for peer in roster.named if peer not in roster.entries]
        return [
            {
                "peer": peer_text(peer),
                "name": roster.name(peer),
                "admitted": roster.member(peer),
                "how": how,
            }
            for peer, how in rows
        ]

    async def reload_network(self) -> None:
        """Take in what the data folder's network file says now: the owner's words, nothing else."""
        file = self._config.data_dir / NETWORK_FILE
        network = await trio.to_thread.run_sync(load_network, file)
        if network.id != self._config.network.id:
            raise usage_error(
                f"{file} now describes a different network.", "Restore the original file."
            )
        if network.requirement is not None:
            asked = await trio.to_thread.run_sync(opened_requirement, network)
            await self._driver.carry_out(ev.RequirementReceived(self.peer, asked))
        for page in await trio.to_thread.run_sync(opened_pages, network):
            await self._driver.carry_out(ev.MembersReceived(self.peer, page))

    def reputation(self, peer: PeerId | None) -> list[dict[str, Any]]:
        """The record of one peer with its story, or of all that ever moved, the best first."""
        standing = self._driver.node.standing
        if peer is not None:
            story = self._store.story(peer)
            sizes = {job: self._batch_size(job) for job in {move[0] for move in story}}
            events = story_view([(job, n * sizes[job], kind, at) for job, n, kind, at in story])
            return [{**record_view(standing, peer), "events": events}]
        views = [record_view(standing, known) for known in standing.peers()]
        return sorted(views, key=lambda view: (-view["score"], view["peer"]))

    def _batch_size(self, job: JobId) -> int:
        try:
            return self.outcomes.batching(job).size or 1
        except P2pfleetError:  # the job is gone
            return 1

    async def reputation_history(self) -> list[dict[str, Any]]:
        """Return each peer's record with its score over time; see ``history_view``."""
        await self._driver.durable()
        records = self.reputation(None)
        return await trio.to_thread.run_sync(history_view, self._store, records)

    async def credit(self, publishers: Sequence[PeerId] = ()) -> dict[str, Any]:
        """What receipts say: earned by this node, and owed for its own jobs; by publisher."""
        await self._driver.durable()
        return await trio.to_thread.run_sync(credit_view, self._store, self.peer, publishers)

    async def export_credit(self, file: Path, publishers: Sequence[PeerId] = ()) -> int:
        """Write the signed receipts to ``file``; returns how many."""
        await self._driver.durable()
        return await trio.to_thread.run_sync(export_receipts, self._store, file, publishers)

    async def order(self, kind: str, for_ms: int | None = None) -> dict[str, Any]:
        """``pause``: stop computing; ``finish``: end what runs and begin nothing; both for so long
        or until further notice; ``auto``: as the owner's preferences say. Durable, as the stop of a
        machine ends no pause; returns what is done now."""
        await self._controller.take_order(kind, for_ms)
        return energy_view(self._controller)

    async def energy(self, days: int, job: str | None) -> dict[str, Any]:
        """What this node used in the last ``days`` days, up to now; see ``ledger_view``."""
        await self._metering.look()
        read = partial(
            ledger_view,
            self._store.energy,
            self._config.meter,
            local_day(self._clock.wall_ms()),
            days=days,
            job=None if job is None else self.find_job(job),
            meter=self._metering.meter,
        )
        return await trio.to_thread.run_sync(read)

    def work(self) -> dict[str, Any]:
        """For whom this node works, and for whom not, with the reasons."""
        return self._work_filter.view(self._driver.node)

    async def choose(self, change: FilterChange) -> dict[str, Any]:
        """Work for others from now on. Durable and obeyed when it returns; the same as ``work``."""
        await self._work_filter.change(change, self._driver.carry_out)
        return self.work()

    def _resumes_ms(self) -> int | None:
        """In how many milliseconds a pause is expected to end, if that is known."""
        at = self._controller.decision.resume_ms
        return None if at is None else max(0, at - self._clock.wall_ms())

    async def durable(self) -> None:
        """Return once all that is told now is on the disk."""
        await self._driver.durable()

    async def used_bytes(self) -> int:
        """What models, inputs and results take on the disk."""
        # In a thread: whoever writes to the disk right now may hold this up.
        return await trio.to_thread.run_sync(lambda: self._packs.used_bytes)

    async def wait_changed(self) -> None:
        """Return when something may have changed, at most five times a second."""
        await self._driver.changed()
        await trio.sleep(CHANGE_DEBOUNCE_S)

    def stop(self) -> None:
        """End the node: the body of its ``async with`` is cancelled, quietly.

        Unlike a cancellation from outside, it gives the node's claims back first.
        """
        self._stop()

    def _now(self) -> Millis:
        return Millis(self._clock.monotonic_ms())


def peer_named(text: str) -> PeerId:
    """The peer that somebody means. Raises :class:`P2pfleetError`."""
    try:
        return parse_peer(text)
    except Malformed as error:
        raise usage_error(
            f"{text[:80]!r} is not a peer id: {error}.", "See `p2pfleet peers`."
        ) from error
