"""Limit the time of each test of the inputs adapter, and read its tables in this process."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from types import FrameType

import pytest

from p2pfleet.tables.inputs.formats import grouping
from p2pfleet.tables.inputs.formats.blocks import read_blocks


@pytest.fixture(autouse=True)
def _time_limit() -> Iterator[None]:
    """Fail a test that uses ten seconds of CPU, or hangs for two minutes."""

    def expired(_signal: int, _frame: FrameType | None) -> None:
        raise TimeoutError("the test took too long")

    previous = {
        number: signal.signal(number, expired) for number in (signal.SIGALRM, signal.SIGPROF)
    }
    signal.setitimer(signal.ITIMER_PROF, 10)
    signal.setitimer(signal.ITIMER_REAL, 120)
    yield
    signal.setitimer(signal.ITIMER_PROF, 0)
    signal.setitimer(signal.ITIMER_REAL, 0)
    for number, handler in previous.items():
        signal.signal(number, handler)


@pytest.fixture(autouse=True)
def _no_process(monkeypatch: pytest.MonkeyPatch) -> None:
    """Read tables in this process: another one takes half a second to start."""
    monkeypatch.setattr(grouping, "blocks_from_process", read_blocks)
