"""The meter of a publisher's uploads: a model's progress, and the line's rate."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

import pytest
import trio
import trio.lowlevel
from trio.testing import MockClock

from p2pfleet.adapters.store import JsonFile
from p2pfleet.core.model.ids import JobId, cid_of
from p2pfleet.ports.traffic import UNLIMITED
from p2pfleet.runtime.uploads import FRESH_MS, QUIET_MS, LineRate, UploadMeter

JOB, MODEL, INPUTS, MB = JobId(b"j" * 32), cid_of(b"model"), cid_of(b"inputs"), 10**6


class TrioClock:
    def monotonic_ms(self) -> int:
        return round(1000 * trio.current_time())

    wall_ms = monotonic_ms


def run(file: Path, body: Callable[[UploadMeter], Awaitable[None]], own: bool = True) -> float:
    """Run ``body`` in virtual time, and return the rate that a later node would find."""
    store = JsonFile(file, LineRate(), "")

    async def main() -> None:
        meter = UploadMeter(UNLIMITED, lambda: {JOB: {MODEL}} if own else {}, store, TrioClock())
        async with trio.open_nursery() as nursery:
            nursery.start_soon(meter.run)
            await body(meter)
            await trio.sleep(10)
            nursery.cancel_scope.cancel()

    trio.run(main, clock=MockClock(autojump_threshold=0))
    return UploadMeter(UNLIMITED, dict, store, TrioClock()).rate().upload_mbit


@pytest.fixture(autouse=True)
def _no_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Virtual time would race ahead of a real thread."""

    async def inline(function, *args):
        return function(*args)

    monkeypatch.setattr(trio.to_thread, "run_sync", inline)


async def serve(meter: UploadMeter, mbit: float, seconds: int, blocked: bool = True) -> None:
    """Send at a steady rate, after a burst into the socket's buffer."""
    step = round(mbit * MB / 80)
    meter.sending(4 * MB)
    for _ in range(10 * seconds):
        with meter.reserve(step, INPUTS):
            meter.sending(step)
            await trio.sleep(0.1 * blocked)
        await trio.sleep(0.1 * (not blocked))


def test_only_bytes_of_the_model_that_really_move_are_progress(tmp_path: Path) -> None:
    async def body(meter: UploadMeter) -> None:
        with meter.reserve(5 * MB, INPUTS):
            meter.sending(5 * MB)
        with suppress(OSError), meter.reserve(8 * MB, MODEL):
            meter.sending(500)  # a heartbeat, during a transfer that is stalled
            assert meter.view(JOB, 9 * MB) == {
                "model_bytes": 9 * MB,
                "sent_bytes": 0,
                "summary": "",
            }
            meter.sending(2 * MB - 500)
            assert "2.0 MB sent; a copy has 9.0 MB" in meter.view(JOB, 9 * MB)["summary"]
            raise OSError
        with meter.reserve(3 * MB, MODEL):
            meter.sending(MB)  # compressed
            assert meter.view(JOB, 2 * MB)["summary"], "a further copy is under way"
        assert meter.view(JOB, 9 * MB)["summary"], "between two pieces"
        assert not meter.view(JOB, 5 * MB)["summary"], "all is sent"
        await trio.sleep(QUIET_MS / 1000)
        assert meter.view(JOB, 0) == {"model_bytes": 0, "sent_bytes": 5 * MB, "summary": ""}

    run(tmp_path / "line.json", body)


@pytest.mark.parametrize(
    ("mbit", "blocked", "own", "found"),
    [(8, True, True, 8), (8, False, True, 0), (400, False, True, 400), (8, True, False, 0)],
)
def test_the_rate_is_remembered_if_the_line_set_the_pace_or_is_fast(
    tmp_path: Path, mbit: int, blocked: bool, own: bool, found: int
) -> None:
    rate = run(tmp_path / "line.json", lambda meter: serve(meter, mbit, 12, blocked), own)
    assert rate == pytest.approx(found, rel=0.12)


@pytest.mark.parametrize(("pause_s", "found"), [(60, 40), (FRESH_MS / 1000, 5)])
def test_a_slow_reader_does_not_lower_the_rate_but_a_later_job_does(
    tmp_path: Path, pause_s: float, found: int
) -> None:
    async def body(meter: UploadMeter) -> None:
        await serve(meter, 40, 12)
        await trio.sleep(pause_s)
        await serve(meter, 5, 12)

    assert run(tmp_path / "line.json", body) == pytest.approx(found, rel=0.05)


def test_a_damaged_file_is_replaced_by_the_next_measurement(tmp_path: Path) -> None:
    (file := tmp_path / "line.json").write_text('{"upload_mbit": -3}')
    assert run(file, lambda meter: serve(meter, 0, 0)) == 0
    assert run(file, lambda meter: serve(meter, 8, 12)) == pytest.approx(8, rel=0.05)


def test_the_line_is_full_for_own_jobs_while_more_than_one_peer_fetches(tmp_path: Path) -> None:
    async def body(meter: UploadMeter) -> None:
        with meter.reserve(MB, INPUTS), meter.reserve(MB, INPUTS):
            assert not meter.is_busy(JOB)
            with meter.reserve(MB, MODEL):
                assert meter.is_busy(JOB)
                assert not meter.is_busy(JobId(bytes(32)))

    run(tmp_path / "line.json", body)
