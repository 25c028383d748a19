"""A fake GPU for the executor."""

from __future__ import annotations

from unittest.mock import AsyncMock

import trio

from p2pfleet.core import events as ev
from p2pfleet.core.effects import OpenJob
from p2pfleet.core.model.comparison import Tolerance
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.ids import sha256
from p2pfleet.core.model.job import RunOptions, WeightBlob
from p2pfleet.ports.sandbox import Execution, ExecutionFault
from p2pfleet.runtime.executor.tab_slots import BrowserDemand
from tests.runtime.workbench import JOB
from tests.support.runtime.batches import batched
from tests.support.runtime.tabs import INPUTS, FakeTab
from tests.support.waiting import until

WEIGHTS = b"some weights"
OPTIONS = RunOptions(decoding=Decoding(8), weights=(WeightBlob(sha256(WEIGHTS), len(WEIGHTS)),))
LOST = ExecutionFault("unsuited", "the GPU was lost")


class FakeGpu(FakeTab):
    """Finishes one prompt in each call, and fails with more than ``room`` of them."""

    def __init__(self, room=64, output=None, **how):
        super().__init__(**how)
        self.room, self.output, self.groups, self.works = room, output, [], []

    def start(self, work):
        self.works.append(work)
        child = super().start(work)

        async def advance(inputs, real=child.advance):
            self.groups.append(len(inputs))
            await trio.lowlevel.checkpoint()
            if len(inputs) > self.room:
                raise LOST
            done = await real(inputs)
            return dict.fromkeys(done, Execution(self.output, 1, 1)) if self.output else done

        child.advance = advance
        return child


def plug(there, tab, probe=None, memory=2**30):
    there.tabs.browser = BrowserDemand(tries_gpu=True)
    return there.add(tab, memory_bytes=lambda: memory, probe=probe or AsyncMock(return_value="G"))


async def generate(there, job=JOB, options=OPTIONS):
    there.there.packs.add(WEIGHTS)
    manifest = batched(there.there.packs, options, *INPUTS, comparison=Tolerance())
    there.there.act(OpenJob(job, manifest, ()))
    await until(lambda: any(one.job == job for one in there.of(ev.SlotsChanged, ev.JobUnavailable)))
    await there.order(job=job)
