"""The pause over a real child that is still loading: frozen time counts for no limit."""

from __future__ import annotations

import numpy as np
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from p2pfleet.core.model.ids import JobId
from p2pfleet.core.model.job import Limits
from p2pfleet.runtime.executor.governor import Governor
from p2pfleet.runtime.executor.worker_pool import WorkerPool
from p2pfleet.sandbox import SandboxConfig, open_sandbox
from tests.sandbox import models

JOB = JobId(b"\1" * 32)
LIMITS = Limits(memory_bytes=256 * 2**20, cpu_ms=10_000, output_bytes=2**20)
CONFIG = SandboxConfig(load_wall_ms=600_000, idle=False, nice=0)
ONE = models.bundle(x=np.ones(1, np.float32))


def test_a_model_may_take_its_wall_time_to_load_however_long_it_was_frozen() -> None:
    async def main() -> None:
        with trio.fail_after(3_600):
            async with open_sandbox(CONFIG) as sandbox, trio.open_nursery() as nursery:
                governor = Governor()
                children = WorkerPool(sandbox, 1, governor)
                nursery.start_soon(governor.run)
                outputs, taken, take = [], trio.Event(), governor.take

                def take_and_pause(child) -> None:
                    """Freeze it before it has threads, which would stop only after a delay."""
                    take(child)
                    children.set_paused(True)
                    taken.set()

                governor.take = take_and_pause

                async def unit() -> None:
                    async with children.child(JOB, models.doubling, LIMITS) as child:
                        outputs.append((await child.execute(ONE)).outputs)

                async def pause_while_it_loads() -> None:
                    await taken.wait()
                    await wait_all_tasks_blocked()
                    clock.jump(900)
                    await trio.sleep(0.2)  # so that a timer that is due can fire
                    assert outputs == []
                    children.set_paused(False)

                async with trio.open_nursery() as both:
                    both.start_soon(pause_while_it_loads)
                    both.start_soon(unit)
                assert outputs == [models.bundle(y=np.full(1, 2, np.float32))]
                children.close()
                nursery.cancel_scope.cancel()

    clock = MockClock(rate=1)
    trio.run(main, clock=clock)
