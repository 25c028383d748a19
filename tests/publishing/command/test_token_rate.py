"""The rate of tokens covers all parts, and only what this run has computed."""

import pytest
import trio
import trio.testing

from p2pfleet.publishing.command.token_rate import CATCH_UP_S, TokenRate
from p2pfleet.system.clocks import SleepWatch
from tests.evidence.served import Served

FIRST, SECOND = "ab" * 32, "cd" * 32


@pytest.mark.parametrize("slept", [False, True])
def test_a_resumed_or_woken_job_counts_only_its_new_tokens(tmp_path, monkeypatch, slept):
    sleeps = iter([slept])
    monkeypatch.setattr(SleepWatch, "slept", lambda _: next(sleeps, False))
    node = Served(tmp_path)
    node.add(FIRST, [{"tokens": [1] * 50}] * 5)

    class Link:
        async def call(self, method, **params):
            parts = [{"job": job, "units": 5, "state": "completed"} for job in node.answers]
            view = {**node.scan(FIRST), "parts": parts}
            return view if method == "job" else node.call(method, **params)

    async def rates():
        rate = TokenRate(Link(), FIRST, resumed=not slept)
        if slept:
            assert not await rate.text()
            clock.jump(CATCH_UP_S - 1)
        before = await rate.text()
        node.add(SECOND, [{"tokens": [1] * 4}] * 5)
        clock.jump(10)
        return before, await rate.text()

    clock = trio.testing.MockClock()
    assert trio.run(rates, clock=clock) == ("", "2.0 tokens/s")
