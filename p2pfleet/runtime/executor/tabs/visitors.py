"""Run units in the tabs of visitors, and store their outputs."""

from collections.abc import Callable, Mapping
from contextlib import nullcontext
from functools import partial
from typing import Final, NamedTuple

import trio
from msgspec.structs import replace

from p2pfleet.core.effects import Execute
from p2pfleet.core.errors import Malformed, P2pfleetError
from p2pfleet.core.events import (
    Event,
    FromVisitor,
    JobUnavailable,
    TabsAdmitted,
    UnitFaulted,
    UnitUnavailable,
)
from p2pfleet.core.model.ids import JobId, PeerId
from p2pfleet.core.rules.tabs import PRIVATE, UNCHECKED, unfit_for_visitors, unfit_table
from p2pfleet.core.state.volunteer.fair_share import FairShare
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.core.wire.tables import decode_table
from p2pfleet.ports.bulk import BlobNotFound
from p2pfleet.ports.sandbox import ExecutionFault
from p2pfleet.ports.tabs import Admit, Tab, TabWork, Unsuited
from p2pfleet.runtime.executor.output_writer import Finished
from p2pfleet.runtime.executor.pipeline import JobPipeline
from p2pfleet.runtime.executor.pipeline.job import PipelineContext
from p2pfleet.runtime.executor.run_units import run_units
from p2pfleet.runtime.executor.tab_slots import TabSlot
from p2pfleet.runtime.executor.tabs.tab_admission import ModelGone, PackedModel, admitted
from p2pfleet.runtime.executor.tabs.tab_runner import Outdated

REQUIREMENT_S: Final = 30.0
INPUTS_BYTES: Final = 128 * 2**20
"""The inputs of one job that may be in memory for all visitors together."""
OUTPUT_BYTES_MAX: Final = 64 * 2**20


class _Job(NamedTuple):
    work: TabWork
    inputs: trio.Semaphore
    done: list[Finished]
    storing: trio.Lock


class VisitorRuns:
    """Carries out ``AdmitToTabs`` and the visitors' ``Execute``, for the open ``pipelines``.

    Attributes:
        admission: Decides whether a job suits tabs. It is set when the node serves visitors.
        on_computed: Called with the visitor and the job of each unit whose output is stored.
    """

    def __init__(
        self, context: PipelineContext, pipelines: Mapping[JobId, JobPipeline], outdated: Outdated
    ) -> None:
        self.admission: Admit | None = None
        self.on_computed: Callable[[PeerId, JobId], None] = lambda peer, job: None
        self._context, self._pipelines, self._outdated = context, pipelines, outdated
        self._jobs: dict[JobId, _Job] = {}
        self._visitors: dict[PeerId, TabSlot] = {}

    def attach(self, peer: PeerId, tab: Tab) -> None:
        """Run the units of the visitor ``peer`` in ``tab`` from now on."""
        self._visitors[peer] = TabSlot(tab, FairShare())

    def detach(self, peer: PeerId) -> None:
        """Forget a visitor's tab, and end its unit."""
        self._visitors.pop(peer).end()

    def shut(self, job: JobId) -> None:
        """End the job's children. The executor cancels its tasks."""
        if self._jobs.pop(job, None) is not None:
            for visitor in self._visitors.values():
                visitor.end(job)

    def apply_requirement(self) -> None:
        """End the running units if the tabs are outdated. That counts against no visitor."""
        for visitor in self._visitors.values() if self._outdated() else ():
            visitor.end()

    def admit(self, job: JobId) -> None:
        """Start checking whether a job suits visitors."""
        failed = [TabsAdmitted(job, "its check ended in an internal error")]  # which is logged
        self._context.start(job, partial(self._admit, job), lambda why: failed)

    async def judge_table(self, manifest: Manifest) -> str | None:
        """Return why a job's table excludes visitors, or nothing; ``None`` while it is not here."""

        def judge() -> str | None:
            try:
                table = decode_table(self._context.packs.read(manifest.table))
            except Malformed:
                return PRIVATE  # it is not known to be public
            except KeyError, P2pfleetError:
                return None
            return unfit_table(manifest, table)

        return await trio.to_thread.run_sync(judge)

    async def _admit(self, job: JobId) -> list[Event]:
        opened, admit = self._pipelines[job].job, self.admission
        manifest, needs, largest = opened.manifest, opened.inputs.needs, opened.inputs.largest
        if why := unfit_for_visitors(manifest, needs, opened.ciphers is not None, largest):
            return [TabsAdmitted(job, why)]
        while why := self._outdated():  # the network's owner may lower the requirement
            await self._context.submit(TabsAdmitted(job, why))
            await trio.sleep(REQUIREMENT_S)
        assert admit is not None
        model = PackedModel(self._context.packs, manifest)
        try:
            work = await admitted(
                partial(admit, manifest, opened.options, needs, model),
                partial(self._context.submit, TabsAdmitted(job, UNCHECKED)),
            )
        except Unsuited as error:
            return [TabsAdmitted(job, str(error))]
        except ModelGone as error:
            return [TabsAdmitted(job, str(error)), JobUnavailable(job, str(error), final=False)]
        inputs = trio.Semaphore(INPUTS_BYTES // max(1, largest))
        self._jobs[job] = _Job(work, inputs, [], trio.Lock())
        return [TabsAdmitted(job, "")]

    def execute(self, peer: PeerId, act: Execute) -> None:
        """Start running a unit in a visitor's tab. Exactly one event answers it."""

        def unavailable(why: str) -> list[FromVisitor]:
            return [FromVisitor(peer, UnitUnavailable(act.job, act.unit, why[:300]))]

        async def work() -> list[FromVisitor]:
            try:
                await self._store(act.job, await self._run(peer, act))
                self.on_computed(peer, act.job)
            except ExecutionFault as fault:
                if fault.kind == "input":  # a malformed batch is not the visitor's fault
                    return unavailable(fault.reason)
                event = UnitFaulted(act.job, act.unit, fault.kind, fault.reason[:300])
                return [FromVisitor(peer, event)]
            except (BlobNotFound, P2pfleetError, Malformed, KeyError) as error:
                return unavailable(str(error))
            return []

        self._context.start(act.job, work, unavailable)

    async def _run(self, peer: PeerId, act: Execute) -> Finished:
        job, visitor = self._jobs[act.job], self._visitors[peer]
        opened = self._pipelines[act.job].job
        self._check_engine()
        limits = opened.manifest.limits
        limits = replace(limits, output_bytes=min(OUTPUT_BYTES_MAX, limits.output_bytes))
        async with job.inputs:
            inputs = {act.unit: await opened.input_of(act.unit, act.sources)}
            async with visitor.turn(act.job, opened.manifest, self._context.project):
                lent = nullcontext(await visitor.child(act.job, job.work))
                self._check_engine()
                began = trio.current_time()
                done = await run_units(inputs, lambda _: lent, opened.options, limits, strict=True)
                wall_ms = round(1000 * (trio.current_time() - began))
        return Finished(act.unit, done[act.unit].outputs, wall_ms, visitor=peer)

    def _check_engine(self) -> None:
        if why := self._outdated():
            raise ExecutionFault("killed", why)

    async def _store(self, job_id: JobId, finished: Finished) -> None:
        """Store an output together with those that arrive during the previous write."""
        job = self._jobs[job_id]
        job.done.append(finished)
        async with job.storing:
            done, job.done[:] = job.done[:], []
            if done:
                await self._context.writer.put(job_id, done)
