"""An executor with fake tabs."""

from __future__ import annotations

from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio
import trio.testing

from p2pfleet.adapters.store import FilePacks
from p2pfleet.core import events as ev
from p2pfleet.core.effects import Execute, OpenJob
from p2pfleet.core.model.ids import JobId, sha256
from p2pfleet.core.state.volunteer.fair_share import FairShare
from p2pfleet.core.wire.tensors import Tensor, encode_bundle
from p2pfleet.ports.sandbox import ModelSignature
from p2pfleet.ports.tabs import TabWork
from p2pfleet.runtime.executor.governor import Governor
from p2pfleet.runtime.executor.pipeline import buffer, calls
from p2pfleet.runtime.executor.tab_slots import TabSlot, TabSlots
from p2pfleet.runtime.executor.tabs import tab_calls, tab_runner
from p2pfleet.runtime.executor.worker_pool import WorkerPool
from tests.runtime.fake_sandbox import FakeChild, FakeSandbox
from tests.runtime.workbench import JOB, Bench, bench, job_of
from tests.support.waiting import until

INPUTS = tuple(encode_bundle((Tensor("x", "uint8", (1,), bytes([n])),)) for n in range(24))
RIGHT = {unit: sha256(data) for unit, data in enumerate(INPUTS)}
OTHER = JobId(b"\10" * 32)


class FakeTab(FakeSandbox):
    """A tab whose children echo their inputs."""

    memory_bytes = download_bytes = 2**30
    ready, gpu, gpu_refusal = True, False, ""

    def start(self, work: TabWork) -> FakeChild:
        self.started.append(FakeChild(self, b""))
        return self.started[-1]


class Rig:
    """An executor with one native slot, a stand-in for the core, and tabs."""

    def __init__(self, there: Bench, native: FakeSandbox, pool: WorkerPool) -> None:
        self.there, self.native, self.pool, self.tabs = there, native, pool, pool.tabs
        self.events: list[Any] = []

    def add(self, tab: FakeTab, **how: Any) -> TabSlot:
        self.tabs.present.append(slot := TabSlot(tab, FairShare(), **how))
        self.tabs.notify()
        return slot

    def of(self, *kinds: type) -> list[Any]:
        return [event for event in self.events if isinstance(event, kinds)]

    def slots(self) -> list[int]:
        return [event.slots for event in self.of(ev.JobOpened, ev.SlotsChanged)]

    def digests(self, job: JobId = JOB) -> dict[int, bytes]:
        return {one.unit: one.digest for one in self.of(ev.UnitExecuted) if one.job == job}

    async def open(self, *data: bytes, job: JobId = JOB, **terms: Any) -> None:
        self.there.act(OpenJob(job, job_of(self.there.packs, *data or INPUTS, **terms), ()))
        await until(lambda: any(one.job == job for one in self.of(ev.JobOpened)))

    async def order(self, count: int = len(INPUTS), job: JobId = JOB) -> None:
        for unit in range(count):
            self.there.act(Execute(job, unit, ()))

    async def completes(self) -> None:
        await until(lambda: len(self.digests()) == len(INPUTS))
        assert self.digests() == RIGHT
        assert len(self.of(ev.UnitExecuted)) == len(INPUTS)
        assert not self.of(ev.UnitFaulted, ev.UnitUnavailable)


async def admit_all(manifest: Any, options: Any, needs: Any, model: Any) -> TabWork:
    return TabWork(manifest, options, ModelSignature((), ()), model.read)


@asynccontextmanager
async def rig(
    packs: FilePacks, admit: Any = admit_all, only: bool = False, budget: Any = None, **more: Any
) -> Any:
    native = FakeSandbox(unit_s=0.01)
    native.units_a_call = 1
    tabs = TabSlots(admit, only, budget=budget)
    pool = WorkerPool(native, 1 if budget is None else 4, Governor(), tabs=tabs)
    async with bench(packs, workers=pool, **more) as there, trio.open_nursery() as nursery:
        found = Rig(there, native, pool)

        async def listen() -> None:
            async for event in there.answers:
                found.events.append(event)

        nursery.start_soon(listen)
        yield found
        nursery.cancel_scope.cancel()


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("LOOK_S", "IDLE_S", "TURN_S"):
        monkeypatch.setattr(tab_runner, name, 0.01)
    monkeypatch.setattr(tab_calls, "LOOK_S", 0.01)
    monkeypatch.setattr(buffer, "LINGER_MS", 10)
    monkeypatch.setattr(calls, "CALL_MS", 1)  # a native call takes one unit
