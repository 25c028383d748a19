"""The executor: opens jobs, and passes their effects to downloads, pipelines and checks.

It carries out the core's job effects and replies with events. Each job has a ``JobPipeline``, and
outputs are durable before they are reported. An unexpected exception fails the unit or job, never
the node.
"""

import logging
import traceback
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from functools import partial
from typing import Any

import msgspec
import trio

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.errors import DiskTrouble, Malformed, P2pfleetError
from p2pfleet.core.model.ids import (
    Cid,
    Digest,
    JobId,
    NetworkId,
    PeerId,
    cid_sha256,
    sha256,
)
from p2pfleet.core.model.job import BlobRef, Exact, MembersTable, PrivateTable, UnitTable
from p2pfleet.core.model.memory import UNSHARED, Sharing, as_held
from p2pfleet.core.rules.admission import table_fault
from p2pfleet.core.rules.commitment import SEED_BYTES
from p2pfleet.core.rules.consent import unaccepted
from p2pfleet.core.wire.codec import encode
from p2pfleet.core.wire.inputs import ABSENT, COMING, InputsRequest
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.core.wire.tables import decode_table, needs_of, options_of
from p2pfleet.ports.bulk import BlobNotFound, Bulk, Packs
from p2pfleet.ports.sandbox import Backend, Sandbox
from p2pfleet.ports.traffic import UNLIMITED, OverBudget, TrafficLimit
from p2pfleet.runtime.crypto.private_jobs import KeyBox
from p2pfleet.runtime.crypto.signing import Signer
from p2pfleet.runtime.disk import DiskWatch
from p2pfleet.runtime.executor.batcher import Batcher, Failed, Work
from p2pfleet.runtime.executor.blobs.hosting import HostView, Opening, Openings
from p2pfleet.runtime.executor.blobs.serving import BlobServing
from p2pfleet.runtime.executor.blobs.storage_challenges import UNASKED, StorageChallenges
from p2pfleet.runtime.executor.cached_weights import fetch_model, fetch_weights
from p2pfleet.runtime.executor.downloads import Downloads
from p2pfleet.runtime.executor.governor import Governor
from p2pfleet.runtime.executor.gpus.runner import GpuRunner
from p2pfleet.runtime.executor.input_cache import POLL_S
from p2pfleet.runtime.executor.input_search import InputSharing
from p2pfleet.runtime.executor.inputs import Inputs, input_ref, packs_known
from p2pfleet.runtime.executor.item_checks import ItemChecker, check_items, judge_tie, unable
from p2pfleet.runtime.executor.output_writer import OutputWriter, Submit
from p2pfleet.runtime.executor.outputs import UNAVAILABLE, Outputs, ReadOutputs, unchecked
from p2pfleet.runtime.executor.pipeline import JobPipeline
from p2pfleet.runtime.executor.pipeline.job import OpenedJob, PipelineContext
from p2pfleet.runtime.executor.pipeline.queue import GONE
from p2pfleet.runtime.executor.pipeline.workload import ONE_THREAD, Workload, workload_of
from p2pfleet.runtime.executor.run_units import WITHHELD
from p2pfleet.runtime.executor.tabs.tab_runner import Outdated, TabRunner
from p2pfleet.runtime.executor.tabs.visitors import VisitorRuns
from p2pfleet.runtime.executor.unit_keys import (
    SecretOf,
    UnitCiphers,
    may_read,
    members_cipher,
    own_cipher,
    own_lock,
)
from p2pfleet.runtime.executor.worker_pool import KEEP_WARM_S, Loaded, WarmChild, WorkerPool
from p2pfleet.runtime.power.metering import Metering

log = logging.getLogger(__name__)

NOT_CHOSEN = "the job is private, and its publisher chose other volunteers"
TOO_LATE = "it was encrypted for the members before this node became one"

ExecutorEffect = (
    ef.OpenJob
    | ef.Execute
    | ef.Withdraw
    | ef.ShutJob
    | ef.SetPaused
    | ef.Fetch
    | ef.Challenge
    | ef.MakeCommitments
    | ef.CheckCommitments
    | ef.Compare
    | ef.CheckItems
    | ef.Unlock
    | ef.AdmitToTabs
    | ef.ForVisitor
)
ManifestOf = Callable[[JobId], Manifest | None]

TWO_COPIES = (
    "its weights would be held twice here, so a unit may take {} MiB of memory, more than the "
    "owner allows with memory_mb in node.toml"
)


class _Unavailable(Exception):
    """A job cannot be opened. If that is ``final``, this node does not try again."""

    def __init__(self, reason: str, final: bool) -> None:
        super().__init__(reason)
        self.final = final


class Executor:
    """Runs other publishers' units in the children of ``workers``, and own units in further ones.

    Args:
        workers: The machine's pool, which its other projects use too.
        own: Runs the models of jobs that ``me`` published, in up to ``own_slots`` children that
            share ``own_memory_bytes``.
        carry_out: Like ``submit``, but waits until the core has handled the event.
        manifest_of: Looks up a job that need not be open here. It may block, and runs in a thread.
        secret_of: Derives the secret of an encrypted own job from its manifest's salt.
        member_keys: The keys for which a closed project's publishers may encrypt a job's secret.
        declared_outputs: Parses a model. Like ``is_quantised``, it sees own models only.
        link_blob: Stores a model or its weights without a download, if it can. It may block.
        sharing: Exchanges inputs with other volunteers.
        hosts: Knows the project's hosts. It needs ``sharing``.
        offer_to: Gives the back end for a publisher, and the needs that its jobs may have.
        released: Called when another publisher's job is over here, and its blobs can be deleted.
        is_kept: Whether a job's outputs wait here after its expiry. ``released`` deletes the rest.
        resident: Keep the children of the last own model for as long as the node runs.
    """

    def __init__(
        self,
        *,
        me: PeerId,
        network: NetworkId,
        packs: Packs,
        bulk: Bulk,
        own: Sandbox,
        submit: Submit,
        carry_out: Submit,
        manifest_of: ManifestOf,
        secret_of: SecretOf,
        declared_outputs: ReadOutputs,
        workers: WorkerPool,
        offer_to: Callable[[PeerId], tuple[Backend, tuple[str, ...]]],
        metering: Metering,
        own_slots: int = 1,
        own_memory_bytes: int = 0,
        disk: DiskWatch | None = None,
        traffic: TrafficLimit = UNLIMITED,
        is_quantised: Callable[[bytes], bool] = lambda model: False,
        link_blob: Callable[[BlobRef], None] | None = None,
        outdated: Outdated = str,
        sharing: InputSharing | None = None,
        hosts: HostView | None = None,
        released: Callable[[], None] = lambda: None,
        is_kept: Callable[[JobId], bool] = lambda job: False,
        resident: bool = False,
        member_keys: Sequence[Signer] = (),
    ) -> None:
        self._released, self._is_kept = released, is_kept
        self._me = me
        self._offer_to = offer_to
        self._outdated = outdated
        self._sharing = sharing
        if sharing is not None:
            sharing.peers.answer = self._answer
        self.serving = None if sharing is None else BlobServing(sharing)
        self._own_tables: dict[JobId, UnitTable] = {}
        self._reading_table = trio.Lock()
        self._link_blob = link_blob
        self._packs = packs
        self._bulk = bulk
        self._submit = submit
        self._manifest_of = manifest_of
        self._secret_of, self._member_keys = secret_of, member_keys
        self.key_box = KeyBox()
        self._project = bytes(network)
        self._children = workers
        # The owner's limits apply only to work for others: an own job must settle during a pause
        # too.
        self._own_children = WorkerPool(
            own, own_slots, Governor(), None, own_memory_bytes, resident=resident
        )
        self._outputs = Outputs(packs, bulk, me, network, declared_outputs, is_quantised)
        self._challenges = StorageChallenges(packs, bulk)
        self._checks: Batcher[ef.CheckCommitments] = Batcher(
            self._start, self._check, lambda each, why: unchecked(each)
        )
        self._pipelines: dict[JobId, JobPipeline] = {}
        self._opening: dict[JobId, trio.Event] = {}
        self._checkers: dict[JobId, ItemChecker] = {}
        self._scopes: dict[JobId, list[trio.CancelScope]] = {}
        self._wanted: set[JobId] = set()
        self._leaving: set[JobId] = set()
        self._traffic = traffic
        self._unit_bytes: dict[JobId, int] = {}  # a unit's transfer that did not fit
        self._nursery: trio.Nursery | None = None
        self._stopped = False
        self._disk = disk or DiskWatch()
        self._downloads = Downloads(packs, bulk, self._disk, self._start, submit)
        self.fetch, self.refused = self._downloads.fetch, self._downloads.refused
        self._hosts = hosts
        self._openings = sharing and hosts and Openings(hosts, sharing.peers, self.fetch)
        self._writer = OutputWriter(
            packs,
            self._pipelines.keys(),
            submit,
            carry_out,
            self._unpin,
            self._disk,
            traffic,
            self._set_aside,
        )
        self._context = PipelineContext(
            self._start, submit, packs, workers, self._writer, metering, self._project
        )
        self._own_context = replace(self._context, children=self._own_children, own=True)
        self.visitors = VisitorRuns(self._context, self._pipelines, outdated)

    async def run(self, *, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
        """Run until cancelled, then kill all children."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                nursery.start_soon(self._writer.run)
                self._share(await trio.to_thread.run_sync(self._packs.models))
                task_status.started()
                await trio.sleep_forever()
        finally:
            self._stopped = True
            self._children.close(self._project)
            self._own_children.close()

    @property
    def _is_host(self) -> bool:
        return self._hosts is not None and self._hosts.is_host

    @property
    def cpu_percent(self) -> int:
        """The share of time in which children may compute."""
        return self._children.governor.percent

    @property
    def unwritten(self) -> int:
        """The number of outputs that wait to be stored together with later ones."""
        return sum(len(pipeline.queue.outputs) for pipeline in self._pipelines.values())

    def _share(self, cids: Iterable[Cid]) -> None:
        """Let any peer have these blobs, which hold no rows."""
        if self.serving is not None:
            self.serving.public.update(cids)

    def adopt(self, manifest: Manifest, table: UnitTable, model: bytes, warm: WarmChild) -> None:
        """Take over the trial's child of an own job for its audits, or kill it.

        An audit must end as a volunteer's execution would, so the child is kept only if it has
        exactly the job's limits and options. ``model`` spares reading the stored one.
        """
        assert self._nursery is not None
        job = JobId(sha256(encode(manifest)))

        async def read_outputs() -> None:
            await trio.to_thread.run_sync(self._outputs.declared, manifest.model, model)

        self._start(job, read_outputs, lambda why: [])
        loaded = partial(Loaded.of, manifest.publisher, manifest.model)
        wanted = loaded(manifest.limits, options_of(table))
        if loaded(warm.limits, warm.options) != wanted:
            warm.child.kill()
            return
        # A private job's inputs must not stay in memory after it has ended.
        self._own_children.adopt(job, warm, None if isinstance(table, PrivateTable) else wanted)
        self._nursery.start_soon(self._end_warm_children, self._own_children, job)

    def lend(self, suits: Callable[[Loaded], bool]) -> AbstractContextManager[WarmChild | None]:
        """Lend an idle child of an own job for a trial; see :meth:`WorkerPool.lend`."""
        return self._own_children.lend(suits, {*self._pipelines, *self._opening})

    def act(self, effect: ExecutorEffect) -> None:
        """Start carrying out an effect, without waiting."""
        assert self._nursery is not None
        if self._stopped:
            return  # a stopping node's driver may outlast the executor
        match effect:
            case ef.Execute():
                if effect.job in self._pipelines:
                    self._pipelines[effect.job].add(effect)
            case ef.CheckCommitments():
                self._checks.add(effect.job, effect)
            case ef.Fetch():
                self._downloads.begin(effect)
            case ef.OpenJob(job=job):
                self._wanted.add(job)
                opening = partial(self._open, effect)
                final = not self._is_host  # there, an unexpected error may be a lack of memory
                self._start(job, opening, lambda why: [ev.JobUnavailable(job, why, final)])
            case ef.Withdraw(job=job):
                if job in self._pipelines:
                    self._pipelines[job].queue.withdraw(effect.units, effect.kill)
            case ef.ShutJob(job=job, keep=keep):
                self._shut(job, keep)
                if keep and effect.unpin:
                    self._nursery.start_soon(self._release_pins, job, effect.unpin)
            case ef.SetPaused(paused=paused, kill=kill):
                self._children.set_paused(paused, self._project)
                if kill:
                    self._children.close(self._project)
            case ef.Challenge(job=job):
                lost = ev.ChallengeAnswered(job, effect.digest, effect.peer, UNASKED)
                self._start(job, partial(self._challenges.ask, effect), lambda why: [lost])
            case ef.MakeCommitments() | ef.Compare():
                self._vote(effect, None)
            case ef.ForVisitor(peer=peer, act=ef.Execute() as act):
                self.visitors.execute(peer, act)
            case ef.ForVisitor(peer=peer, act=ef.MakeCommitments() | ef.Compare() as act):
                self._vote(act, peer)
            case ef.AdmitToTabs(job=job):
                self.visitors.admit(job)
            case ef.CheckItems(job=job):
                check = partial(check_items, effect, self._checkers.get(job))
                self._start(job, check, lambda why: [unable(effect)])
            case ef.Unlock(job=job):
                self._start(
                    job,
                    partial(self._unlock, effect),
                    lambda why: [ev.UnitUnavailable(job, unit, why) for unit in effect.units],
                )

    def _vote(self, act: ef.MakeCommitments | ef.Compare, visitor: PeerId | None) -> None:
        """Commit or compare, for this node or for one of its visitors."""

        def told(events: Sequence[Any]) -> list[ev.Event]:
            return [one if visitor is None else ev.FromVisitor(visitor, one) for one in events]

        async def work() -> list[ev.Event]:
            if isinstance(act, ef.Compare):
                return told([await self._compare(act)])
            return told(await self._outputs.commit(act, visitor))

        def failed(why: str) -> list[ev.Event]:
            if isinstance(act, ef.Compare):
                return told([compared(act, UNAVAILABLE)])
            lost = (ev.UnitUnavailable(act.job, item.unit, why) for item in act.items)
            return told([ev.CommitmentsMade(act.job, bytes(SEED_BYTES), (), ()), *lost])

        self._start(act.job, work, failed)

    def _start(self, job: JobId, work: Work, failed: Failed) -> None:
        """Run ``work`` in a task that is cancelled when the job is shut."""
        assert self._nursery is not None
        scope = trio.CancelScope()
        scopes = self._scopes.setdefault(job, [])
        scopes.append(scope)
        confidential = job in self._pipelines and self._pipelines[job].job.confidential

        async def run() -> None:
            try:
                with scope:
                    for event in await work() or ():
                        await self._submit(event)
            except Exception as error:
                for event in failed(log_unexpected(job, error, confidential)):
                    await self._submit(event)
            finally:
                scopes.remove(scope)
                if not scopes and self._scopes.get(job) is scopes:
                    del self._scopes[job]
                if not scopes and job in self._leaving:
                    self._leaving.discard(job)
                    self._unpin(job)

        self._nursery.start_soon(run)

    # ---- opening a job -----------------------------------------------------------------------

    async def _open(self, effect: ef.OpenJob) -> list[ev.Event]:
        ended = self._opening[effect.job] = trio.Event()
        try:
            return await self._load(effect)
        finally:
            self._opening.pop(effect.job, None)
            ended.set()

    async def _load(self, effect: ef.OpenJob) -> list[ev.Event]:
        manifest = effect.manifest
        own = manifest.publisher == self._me
        hosting, context = self._is_host and not own, self._own_context if own else self._context
        try:
            units = await self._download(effect, own, hosting)
            tabs, sharing, workload = context.children.tabs, UNSHARED, ONE_THREAD
            if native := not hosting and (tabs is None or tabs.native(manifest.publisher)):
                sharing, workload = await self._size_children(
                    manifest, units, context.children, own
                )
        except _Unavailable as why:
            return [ev.JobUnavailable(effect.job, str(why), final=why.final)]
        except (BlobNotFound, P2pfleetError) as error:
            return [ev.JobUnavailable(effect.job, str(error)[:300], final=False)]
        except KeyError:
            return [ev.JobUnavailable(effect.job, GONE, final=False)]
        except Malformed as error:
            return [
                ev.JobUnavailable(effect.job, f"the unit table is malformed: {error}", final=True)
            ]
        search = None
        if self._sharing is not None and not own:
            search = self._sharing.search(effect.job, manifest, self._bulk, self._start)
        inputs = Inputs(effect.job, units, self._packs, self.fetch, self._bulk, search)
        ciphers = self._ciphers_for(manifest, units)
        opened = OpenedJob(effect.job, manifest, inputs, ciphers, context)
        pipeline = JobPipeline(opened, native, sharing, workload)
        self._pipelines[effect.job] = pipeline
        if own:
            self._checkers[effect.job] = ItemChecker(pipeline, self._packs, self._outputs)
        packs = await trio.to_thread.run_sync(packs_known, effect.job, manifest, units)
        await self._submit(packs)
        # A volunteer claims a group for each child. A publisher counts and prints cores.
        slots, threads = pipeline.calls.slots, pipeline.calls.threads
        counts = (slots * threads,) if own else (slots, threads)
        await self._submit(ev.JobOpened(effect.job, *counts))
        if not hosting:
            self._add_consumers(pipeline)
        return []

    async def _download(self, effect: ef.OpenJob, own: bool, hosting: bool) -> UnitTable:
        """Fetch a job's table, and its model unless the table shows that this node refuses it."""
        manifest, job = effect.manifest, effect.job
        model = BlobRef(manifest.model, 0, manifest.model_bytes, cid_sha256(manifest.model))
        table = BlobRef(manifest.table, 0, manifest.table_bytes, cid_sha256(manifest.table))
        opening = Opening(job, manifest, self._openings) if self._openings and not own else None
        fetch = partial(self.fetch if opening is None else opening.fetch, swarm=not own)
        if not own:
            await self._check_room(job, (table, model), 0)
        await fetch(job, table, effect.sources)
        raw = await trio.to_thread.run_sync(self._packs.read, manifest.table)
        units = await trio.to_thread.run_sync(checked_table, raw, manifest)
        if (why := self._refusal(manifest, units)) and not (own or hosting):
            raise _Unavailable(why, final=True)
        weights = [blob.ref for blob in options_of(units).weights]
        if not own:
            smallest = min(unit.length for unit in units.units)
            await self._check_room(job, (table, model, *weights), smallest)
            cids = [ref.cid for ref in (model, *weights)]
            await trio.to_thread.run_sync(self._packs.add_models, bytes(job), cids)
            self._share((*cids, manifest.table))
        if self._link_blob is not None:
            for ref in (model, *weights):
                await trio.to_thread.run_sync(self._link_blob, ref)
        if opening is not None:
            opening.expect(weights)
        await fetch_model(job, model, effect.sources, self._packs, self._bulk, fetch)
        await fetch_weights(weights, partial(fetch, job, sources=effect.sources))
        await self._check_lengths((model, table, *weights))
        if opening is not None and hosting:
            await opening.keep_inputs(units, effect.sources)
        elif opening is not None:
            await opening.inputs_uploaded()
        return units

    def _refusal(self, manifest: Manifest, units: UnitTable) -> str:
        """Return why this node would not compute a job, if it would not."""
        if not may_read(units, self._me):
            return NOT_CHOSEN
        if isinstance(units, MembersTable) and self._ciphers_for(manifest, units) is None:
            return TOO_LATE
        needs, exact = needs_of(units), isinstance(manifest.comparison, Exact)
        backend, accepts = self._offer_to(manifest.publisher)
        if why := backend.refusal(needs, exact) or unaccepted(needs, accepts):
            return why
        size = manifest.model_bytes + options_of(units).weights_bytes
        if size > as_held(manifest.limits, accepts).memory_bytes:
            return "its memory limit has no room for the packed weights that it states"
        return ""

    async def _check_lengths(self, refs: Sequence[BlobRef]) -> None:
        """The core relies on the declared lengths, and no download has checked a cached blob's."""
        for ref in refs:
            place = await trio.to_thread.run_sync(self._packs.locate, ref.cid)
            if place is not None and place[2] != ref.length:
                why = f"the manifest gives {ref.length} bytes for a blob of {place[2]} bytes"
                raise _Unavailable(why, final=True)

    async def _size_children(
        self, manifest: Manifest, units: UnitTable, pool: WorkerPool, own: bool
    ) -> tuple[Sharing, Workload]:
        """Find out what memory a job's children share, and whether threads speed them up."""
        limits, options, sharing = manifest.limits, options_of(units), UNSHARED
        read = partial(self._packs.read, manifest.model)
        if not (own and pool.slots_for(limits) == pool.slots and pool.holds(limits)):
            sharing = await pool.sharing(read, limits, manifest.publisher, options)
        _, accepts = self._offer_to(manifest.publisher)
        discounted = not own and as_held(limits, accepts) != limits
        if discounted and not pool.holds(limits, sharing):
            raise _Unavailable(TWO_COPIES.format(limits.memory_mb), final=False)
        if not options.weights or isinstance(manifest.comparison, Exact) or pool.slots <= 1:
            return sharing, ONE_THREAD
        graph = await trio.to_thread.run_sync(read)
        return sharing, await workload_of(pool.sandbox_of(manifest.publisher), graph, limits, units)

    def _add_consumers(self, pipeline: JobPipeline) -> None:
        """Let tabs and GPUs help. The pool of own jobs, whose results judge others, has none."""
        pool = pipeline.job.context.children
        if pool.tabs is not None:
            TabRunner(pipeline, pool.tabs, self._outdated).start()
        if pool.gpus is not None and pipeline.calls.slots:
            GpuRunner(pipeline, pool.gpus).start()

    async def _answer(self, peer: PeerId, request: InputsRequest) -> tuple[int, ...]:
        assert self._sharing is not None
        assert self.serving is not None
        job = request.job
        if not request.units and self._sharing.is_busy(job):
            return (COMING,)
        if job in self._opening:  # volunteers open a new job at about the same time
            with trio.move_on_after(POLL_S):
                await self._opening[job].wait()
        inputs = self._pipelines[job].job.inputs if job in self._pipelines else None
        if inputs is None and self._hosts is not None and self._hosts.will_keep(job):
            return request.all_in(COMING)
        rights = (self._sharing.core.input_right(job, peer, unit) for unit in request.units)
        if all(right == "refused" for right in rights):
            return request.all_in(ABSENT)
        table = await self._own_table(job) if inputs is None else inputs.table
        if table is None or max(request.units) >= len(table.units):
            return request.all_in(ABSENT)
        refs = {unit: input_ref(table, unit) for unit in request.units}
        cache = inputs.search.cache if inputs and inputs.search else None
        return await self.serving.answer(peer, request, refs, cache)

    async def _own_table(self, job: JobId) -> UnitTable | None:
        """Return the table of an own job, which is opened here only to execute its units."""

        def read() -> UnitTable | None:
            with suppress(KeyError, Malformed, P2pfleetError):
                if (manifest := self._manifest_of(job)) and manifest.publisher == self._me:
                    return checked_table(self._packs.read(manifest.table), manifest)
            return None

        async with self._reading_table:
            if job not in self._own_tables and (table := await trio.to_thread.run_sync(read)):
                self._own_tables[job] = table
        return self._own_tables.get(job)

    async def _check_room(self, job: JobId, refs: Sequence[BlobRef], input_bytes: int) -> None:
        """Raise :class:`P2pfleetError` unless the blobs and one unit fit the disk and the day."""
        lacking = await trio.to_thread.run_sync(self._packs.lacking_bytes, refs)
        self._traffic.check(lacking + max(input_bytes, self._unit_bytes.get(job, 0)))

    def _set_aside(self, job: JobId, error: OverBudget) -> ev.Event:
        """Return the event that closes a job here until the refused transfer fits."""
        self._unit_bytes[job] = error.length
        return ev.JobUnavailable(job, str(error), final=False)

    # ---- stored outputs -----------------------------------------------------------------------

    async def _check(self, job: JobId, effects: Sequence[ef.CheckCommitments]) -> None:
        for answer in await self._outputs.check(effects):
            await self._submit(answer)

    async def _compare(self, effect: ef.Compare) -> ev.Compared:
        verdict = UNAVAILABLE
        if effect.sources and self._hosts is not None:  # the voters may be gone
            sources = tuple(dict.fromkeys((*self._hosts.connected_hosts(), *effect.sources)))
            effect = msgspec.structs.replace(effect, sources=sources)
        if effect.job in self._pipelines:
            manifest: Manifest | None = self._pipelines[effect.job].job.manifest
        else:
            manifest = await trio.to_thread.run_sync(self._manifest_of, effect.job)
        if manifest is not None and effect.candidate.length <= manifest.limits.output_bytes:
            ciphers = await self._ciphers(effect.job, manifest)
            cipher = None if ciphers is None else ciphers.here(effect.unit)
            if ciphers is None or cipher is not None:
                # A stranger's model is never parsed outside the sandbox.
                model = manifest.model if manifest.publisher == self._me else None
                pipeline = self._pipelines.get(effect.job)
                batched = effect.batched or bool(
                    pipeline is not None and pipeline.job.options.batch
                )
                rule = manifest.comparison
                verdict = await self._outputs.compare(effect, rule, cipher, model, batched)
                if verdict in ("different", "discrete") and pipeline and pipeline.job.drafts:
                    verdict = await judge_tie(effect, pipeline, self._packs, self._bulk)
        return compared(effect, verdict)

    def _ciphers_for(self, manifest: Manifest, units: UnitTable) -> UnitCiphers | None:
        """Return the ciphers of a job that is being opened; ``None`` if it has none here."""
        if manifest.publisher == self._me:
            lock = own_cipher(type(units), manifest.salt, self._secret_of)
        elif isinstance(units, MembersTable):
            lock = members_cipher(manifest, units, self._member_keys)
        else:
            return UnitCiphers(manifest, None) if isinstance(units, PrivateTable) else None
        return None if lock is None else UnitCiphers(manifest, lock)

    async def _ciphers(self, job: JobId, manifest: Manifest) -> UnitCiphers | None:
        """Return the ciphers of a job, or ``None`` if it is not encrypted."""
        pipeline = self._pipelines.get(job)
        if pipeline is not None:
            return pipeline.job.ciphers
        if manifest.publisher != self._me:
            return None
        own = await trio.to_thread.run_sync(own_lock, self._packs, manifest, self._secret_of)
        return None if own is None else UnitCiphers(manifest, own)

    # ---- units -------------------------------------------------------------------------------

    async def _unlock(self, effect: ef.Unlock) -> None:
        """Pass the keys that have arrived to the units waiting for them."""
        pipeline = self._pipelines.get(effect.job)
        if pipeline is None or pipeline.job.ciphers is None:
            return
        try:
            keys = self.key_box.keys(effect.box, len(effect.units))
        except Malformed as error:
            pipeline.queue.withdraw(effect.units, kill=True)
            for unit in effect.units:
                await self._submit(ev.UnitUnavailable(effect.job, unit, f"no key: {error}"))
            return
        for unit, key in zip(effect.units, keys, strict=True):
            pipeline.queue.unlock(unit, key)

    def _shut(self, job: JobId, keep: bool) -> None:
        scopes = self._scopes.pop(job, [])
        for scope in scopes:
            scope.cancel()
        self._downloads.forget(job)
        self._checks.forget(job)
        if job in self._pipelines:
            self._pipelines.pop(job).queue.shut()
        self._checkers.pop(job, None)
        self._own_tables.pop(job, None)
        self.visitors.shut(job)
        self.refused.pop(job, None)
        for children in (self._children, self._own_children):
            if children.end(job, keep_warm=True):
                assert self._nursery is not None
                self._nursery.start_soon(self._end_warm_children, children, job)
        if not keep:
            self._wanted.discard(job)
            self._unit_bytes.pop(job, None)
            self._writer.leave(job)
        if not keep and scopes:
            self._leaving.add(job)  # a thread may be pinning something for it right now
        elif not keep:
            self._unpin(job)

    async def _end_warm_children(self, children: WorkerPool, job: JobId) -> None:
        await trio.sleep(KEEP_WARM_S)
        if job not in self._pipelines:
            children.end(job, keep_warm=children.resident)

    def _unpin(self, job: JobId) -> None:
        assert self._nursery is not None
        self._nursery.start_soon(self._release_pins, job)

    async def _release_pins(self, job: JobId, cids: Sequence[Cid] | None = None) -> None:
        if self._sharing is not None:
            await self._sharing.store.forget(job)
        while cids is not None or job not in self._wanted:  # a dropped job may have returned
            try:
                if not self._is_kept(job):
                    await trio.to_thread.run_sync(self._packs.release, bytes(job), cids)
            except DiskTrouble as error:
                self._disk.report(error)
                await self._disk.room()
            except P2pfleetError as error:
                log.warning("the blobs of job %s stay pinned: %s", job.hex()[:8], error)
                return
            else:
                if cids is None:
                    self._released()
                return


def log_unexpected(job: JobId, error: Exception, confidential: bool) -> str:
    """Log an error and return its description; if ``confidential``, both without its message."""
    kind = type(error).__name__
    if confidential:
        frames = "".join(traceback.format_tb(error.__traceback__))
        log.error("unexpected %s in encrypted job %s\n%s", kind, job.hex()[:8], frames)
        return f"{kind}: {WITHHELD}"
    log.error("unexpected error in job %s", job.hex()[:8], exc_info=error)
    return f"{kind}: {error}"[:300]


def compared(effect: ef.Compare, verdict: str) -> ev.Compared:
    """Return the event that answers ``effect`` with ``verdict``."""
    digest = Digest(effect.candidate.sha256)
    return ev.Compared(effect.job, effect.unit, digest, effect.own, verdict)


def checked_table(raw: bytes, manifest: Manifest) -> UnitTable:
    """Decode a unit table and check it against the manifest. Raises :class:`Malformed`."""
    table = decode_table(raw)
    fault = table_fault(table, manifest)
    if fault is not None:
        raise Malformed(fault)
    return table
