"""A testnet's liar and its slow nodes, in every way of running a unit."""

from __future__ import annotations

import numpy as np
import pytest
import trio
import trio.testing

from p2pfleet.sandbox.faulty import FaultySandbox, flip
from tests.runtime.fake_sandbox import LIMITS, FakeSandbox

from .models import bundle

HONEST = bundle(x=np.array([0, 7], np.uint8), y=np.array([True, False]))
FLIPPED = bundle(x=np.array([255, 248], np.uint8), y=np.array([False, True]))


@pytest.mark.parametrize(("falsify", "slow_s"), [(flip, 0), (None, 3), (flip, 3)])
def test_each_output_is_falsified_and_held(falsify, slow_s: int) -> None:
    async def main() -> None:
        inner, began = FakeSandbox(), trio.current_time()
        job = await FaultySandbox(inner, falsify, slow_s).load(b"model", LIMITS)
        done = [await job.execute(HONEST), (await job.advance({4: HONEST}))[4]]
        while len(done) < 5:
            done += await job.execute_some([HONEST] * (5 - len(done)))
        assert [one.outputs for one in done] == [FLIPPED if falsify else HONEST] * 5
        assert [one.wall_ms for one in done] == [1 + 1000 * slow_s] * 5
        assert trio.current_time() - began == 5 * slow_s
        job.kill()
        assert inner.started[0].dead

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
