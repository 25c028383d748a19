"""Test that a timeout counts time spent sleeping or spinning, but not time waiting for the CPU."""

from __future__ import annotations

import os
import socket
import subprocess
import sys

import pytest
import trio
from trio.testing import MockClock

from p2pfleet.sandbox.fork_server import answers, lacked_processor_s


def wait_for(share: float, answer_at: float | None) -> tuple[bool, float]:
    """Whether an answer came within 10 s (60 s in all), and when that was clear, where the other
    side lacks the processor for ``share`` of the time."""

    async def main() -> tuple[bool, float]:
        ours, theirs = socket.socketpair()
        with ours, theirs:
            begun = trio.current_time()

            async def answer() -> None:
                if answer_at is not None:
                    await trio.sleep(answer_at)
                    theirs.send(b"x")

            async with trio.open_nursery() as nursery:
                nursery.start_soon(answer)
                came = await answers(ours, 10, 60, lambda: share * (trio.current_time() - begun))
                lasted = trio.current_time() - begun
                nursery.cancel_scope.cancel()
            return came, lasted

    return trio.run(main, clock=MockClock(autojump_threshold=0.01))


@pytest.mark.parametrize(
    ("share", "answer_at", "came", "after_s"),
    [
        (0.0, 3.0, True, 3.0),
        (0.0, 12.0, False, 10.0),
        (0.5, 15.0, True, 15.0),  # ten seconds of its own end after twenty
        (0.5, None, False, 20.0),
        (1.0, 50.0, True, 50.0),
        (1.0, None, False, 60.0),
    ],
)
def test_time_without_the_processor_does_not_count(
    share: float, answer_at: float | None, came: bool, after_s: float
) -> None:
    found, lasted = wait_for(share, answer_at)
    assert found == came
    assert lasted == pytest.approx(after_s, abs=0.2)


def test_the_kernel_tells_who_waits_for_the_processor() -> None:
    """Two processes on one core, each ready to run all the time."""
    core = min(os.sched_getaffinity(0))
    spin = f"import os; os.sched_setaffinity(0, [{core}])\nwhile True: pass"
    both = [subprocess.Popen([sys.executable, "-c", spin]) for _ in range(2)]
    try:
        while not all(lacked_processor_s(one.pid) > 0.2 for one in both):
            assert all(one.poll() is None for one in both)
    finally:
        for one in both:
            one.kill()
            one.wait()
    assert lacked_processor_s(both[0].pid) == 0.0
