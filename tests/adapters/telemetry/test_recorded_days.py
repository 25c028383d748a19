"""Recorded days: written line by line, refused with the number of the line, replayed in time."""

from __future__ import annotations

import contextlib
import json
import os
from pathlib import Path
from typing import Any

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from p2pfleet.adapters.telemetry import recording
from p2pfleet.adapters.telemetry.recorded_lines import MAX_LINE_BYTES, decoded, moments
from p2pfleet.adapters.telemetry.recording import Recording, forget_days, recorded_days
from p2pfleet.adapters.telemetry.replay import Replay
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.energy import Plan, Stretch, Tariff
from p2pfleet.ports.clock import Clock
from p2pfleet.ports.telemetry import Listener
from tests.jumping_clock import run_jumping
from tests.sandbox.guarded import guarded
from tests.support.waiting import until

from .heard import Heard

T0 = 1_767_225_600_000
"""2026-01-01 00:00 UTC."""
DAY = 86_400_000


def written(path: Path, *lines: dict[str, Any]) -> Path:
    path.write_text("".join(json.dumps(line) + "\n" for line in lines))
    return path


def test_a_day_is_replayed_in_144_seconds_at_rate_600(tmp_path: Path) -> None:
    tariff = {"price": [[T0, T0 + DAY, 0.25]], "carbon": []}
    path = written(
        tmp_path / "day.jsonl",
        {"utc_ms": T0, "state_of_charge_pct": 80, "is_in_park": True, "alive": ["car"]},
        {"utc_ms": T0, "tariff": tariff, "plan": {"departs_ms": T0 + DAY, "trip_km": 40.5}},
        {"utc_ms": T0 + DAY // 2, "is_in_park": False, "kept": {"cabin_celsius": 20.5}},
        {"utc_ms": T0 + DAY, "state_of_charge_pct": None, "plan": None, "alive": ["house", "car"]},
    )
    replay, heard = Replay(path, 600), Heard()
    times: list[tuple[float, int]] = []

    async def main() -> None:
        began = trio.current_time()

        async def watch() -> None:
            for count in (2, 4, 5):
                await heard.until(lambda count=count: len(heard.said) >= count, within_s=200)
                times.append((trio.current_time() - began, replay.clock.wall_ms()))

        async with trio.open_nursery() as nursery:
            clock: Clock = replay.clock
            assert (clock.wall_ms(), clock.monotonic_ms()) == (T0, 0)
            nursery.start_soon(watch)
            nursery.start_soon(replay.run, heard)
            await replay.ended.wait()
            await trio.testing.wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()

    run_jumping(main)

    assert [seconds for seconds, _ in times] == pytest.approx([0, 72, 144], abs=0.01)
    assert [at - T0 for _, at in times] == pytest.approx([0, DAY / 2, DAY], abs=10_000)
    assert heard.said == [
        ("state_of_charge_pct", 80, True), ("is_in_park", True, True),
        ("cabin_celsius", 20.5, False), ("is_in_park", False, True),
        ("state_of_charge_pct", None, True),
    ]  # fmt: skip
    assert heard.tariffs == [Tariff((Stretch(T0, T0 + DAY, 0.25),))]
    assert heard.plans == [Plan(T0 + DAY, 40.5), None]
    assert heard.alive_count == {"car": 2, "house": 1, "machine": 0}
    assert replay.first_utc_ms == T0
    assert "ended" in replay.state.trouble


WRONG = [
    ('{"utc_ms": 5, "latitude": 1}', "'latitude' is not a sensor"),
    ('{"utc_ms": 5, "topic": "x"}', "'topic' is not a sensor"),
    ('{"utc_ms": 5, "is_in_park": 1}', "true or false"),
    ('{"utc_ms": 5, "range_km": true}', "a number"),
    ('{"utc_ms": 5, "range_km": "7"}', "a number"),
    ('{"utc_ms": 5, "kept": {"vin": 1}}', "'vin' is not a sensor"),
    ('{"utc_ms": 5, "kept": []}', "an object"),
    ('{"utc_ms": 5, "alive": "car"}', "a list"),
    ('{"utc_ms": 5, "alive": [{}]}', "a list"),
    ('{"utc_ms": 5, "tariff": {"price": [[2, 1, 0]]}}', "in order"),
    ('{"utc_ms": 5, "tariff": {"place": []}}', "'place'"),
    ('{"utc_ms": 5, "tariff": 7}', "tariff"),
    ('{"utc_ms": 5, "plan": {"departs_ms": 1, "to": "x"}}', "'to'"),
    ('{"utc_ms": true}', "utc_ms"),
    ('{"utc_ms": 5.5}', "utc_ms"),
    ("{}", "utc_ms"),
    ("[]", "not an object"),
    ("nonsense", "not JSON"),
    ("[" * 5000, "not JSON"),
    ('{"utc_ms": 5, "range_km": NaN}', "not JSON"),
    ('{"utc_ms": 1}', "earlier than the line before"),
    (" " * MAX_LINE_BYTES + "{}", "more than 64 KiB"),
]


@pytest.mark.parametrize(("line", "words"), WRONG, ids=range(len(WRONG)))
def test_a_line_that_is_wrong_is_refused_with_its_number(
    line: str, words: str, tmp_path: Path
) -> None:
    path = tmp_path / "day.jsonl"
    path.write_text('{"utc_ms": 3}\n\n' + line + '\n{"utc_ms": 9}\n')

    with pytest.raises(P2pfleetError) as refused:
        Replay(path)

    assert "line 3" in refused.value.message
    assert words in refused.value.message
    assert refused.value.advice


def test_what_a_power_failure_cut_off_is_left_out(tmp_path: Path) -> None:
    path = tmp_path / "day.jsonl"
    path.write_text('{"utc_ms": 3}\n{"utc_ms": 4, "range_')
    assert [moment.utc_ms for moment in moments([path])] == [3]


@pytest.mark.parametrize("rate", [0, 0.5, 10_001, float("nan")])
def test_a_rate_out_of_bounds_is_refused(rate: float, tmp_path: Path) -> None:
    path = written(tmp_path / "day.jsonl", {"utc_ms": T0})
    with pytest.raises(P2pfleetError, match="times as fast"):
        Replay(path, rate)
    with pytest.raises(P2pfleetError, match="no file"):
        Replay(tmp_path / "none")


@given(st.binary(max_size=200))
def test_any_bytes_are_a_moment_or_refused(line: bytes) -> None:
    moment = None
    with contextlib.suppress(ValueError):
        moment = decoded(line)

    assert moment is None or moment.utc_ms > 0


class Wall:
    """A wall clock that a test sets."""

    def __init__(self) -> None:
        self.ms = T0

    def __call__(self) -> int:
        return self.ms


async def flushed(recorded: Recording) -> None:
    """Run, and cancel: what has gathered is written then."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(recorded.run)
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()


def test_what_was_heard_is_written_and_read_again(tmp_path: Path) -> None:
    folder, wall = tmp_path / "heard", Wall()
    recorded = Recording(folder, wall)
    listener: Listener = recorded
    assert listener is recorded

    @guarded()
    async def main() -> None:
        recorded.say("is_in_park", True)
        recorded.say("range_km", 100.123456789)
        recorded.say("cabin_celsius", 20, fresh=False)
        recorded.alive("car")
        recorded.alive("car")
        recorded.say("is_in_park", False)
        recorded.plan(Plan(T0 + 1))
        wall.ms += 5_000
        far = Stretch(T0 + 5 * DAY, T0 + 6 * DAY, 1)
        for _ in range(2):
            recorded.tariff(Tariff((Stretch(T0, T0 + DAY, 0.2), far)))
        recorded.say("range_km", float("nan"))
        await flushed(recorded)

    main()

    (day,) = recorded_days(folder)
    assert day.name == "2026-01-01.jsonl"
    assert day.stat().st_mode & 0o777 == 0o600
    assert folder.stat().st_mode & 0o777 == 0o700
    first, second, third = moments([day])
    assert first.said == {"is_in_park": True, "range_km": 100.123457}
    assert first.kept == {"cabin_celsius": 20}
    assert first.alive == ("car",)
    assert second.said == {"is_in_park": False}
    assert second.utc_ms == first.utc_ms + 1
    assert second.plan == Plan(T0 + 1)
    assert third.utc_ms == T0 + 5000
    assert third.said == {"range_km": None}
    assert third.tariff == Tariff((Stretch(T0, T0 + DAY, 0.2),))


def test_each_day_begins_with_what_was_known(tmp_path: Path) -> None:
    wall = Wall()
    recorded = Recording(tmp_path, wall)
    tariff = Tariff((Stretch(T0, T0 + 3 * DAY // 2, 0.2),))

    @guarded()
    async def main() -> None:
        recorded.say("is_cable_connected", True)
        recorded.tariff(tariff)
        recorded.plan(Plan(T0 + 2 * DAY))
        wall.ms += DAY
        recorded.say("range_km", 90.0)
        await flushed(recorded)

    main()

    _, second = recorded_days(tmp_path)
    (first,) = moments([second])
    assert first.kept == {"is_cable_connected": True}
    assert first.said == {"range_km": 90}
    assert first.tariff == tariff
    assert first.plan == Plan(T0 + 2 * DAY)


def test_a_week_is_kept_and_no_more(tmp_path: Path) -> None:
    wall = Wall()
    (tmp_path / "notes.txt").write_text("not ours")

    @guarded()
    async def main() -> None:
        for _ in range(10):
            recorded = Recording(tmp_path, wall)
            recorded.say("range_km", 1)
            await flushed(recorded)
            wall.ms += DAY

    main()

    names = [path.name for path in recorded_days(tmp_path)]
    assert names == [f"2026-01-{day:02}.jsonl" for day in range(4, 11)]
    assert (tmp_path / "notes.txt").exists()


def test_fewer_days_are_kept_or_none_if_the_owner_wants_so(tmp_path: Path) -> None:
    wall = Wall()

    @guarded()
    async def main() -> None:
        for _ in range(5):
            recorded = Recording(tmp_path, wall, keep_days=1)
            recorded.say("range_km", 1)
            await flushed(recorded)
            wall.ms += DAY

    main()

    assert [day.name for day in recorded_days(tmp_path)] == ["2026-01-05.jsonl"]
    (tmp_path / "notes.txt").write_text("not ours")
    forget_days(tmp_path)
    assert [path.name for path in tmp_path.iterdir()] == ["notes.txt"]
    forget_days(tmp_path / "missing")


def test_the_oldest_day_goes_when_there_is_too_much_and_then_nothing_more_is_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recording, "MAX_BYTES", 100)
    wall = Wall()

    @guarded()
    async def main() -> None:
        for _ in range(4):
            recorded = Recording(tmp_path, wall)
            recorded.say("range_km", 1)
            await flushed(recorded)
            wall.ms += DAY
        wall.ms -= DAY
        for _ in range(4):
            wall.ms += 10_000
            recorded = Recording(tmp_path, wall)
            recorded.say("range_km", 2)
            await flushed(recorded)

    main()

    assert sum(path.stat().st_size for path in recorded_days(tmp_path)) <= 100
    assert [path.name for path in recorded_days(tmp_path)] == ["2026-01-04.jsonl"]


def test_a_kill_and_a_clock_that_was_set_back_leave_a_file_that_can_be_read(tmp_path: Path) -> None:
    wall = Wall()
    day = tmp_path / "2026-01-01.jsonl"
    day.write_text(f'{{"utc_ms": {T0 + 60_000}}}\n{{"utc_ms": 17672')

    @guarded()
    async def main() -> None:
        recorded = Recording(tmp_path, wall)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(recorded.run)
            await until(lambda: b"17672" not in day.read_bytes()[-8:])
            await trio.testing.wait_all_tasks_blocked(0.05)
            recorded.say("range_km", 7)
            nursery.cancel_scope.cancel()

    main()

    assert [moment.utc_ms - T0 for moment in moments([day])] == [60_000, 60_000]


def test_a_folder_that_cannot_be_written_stops_nobody(tmp_path: Path) -> None:
    blocked = tmp_path / "file"
    blocked.write_text("")
    recorded = Recording(blocked / "below", Wall())

    @guarded()
    async def main() -> None:
        recorded.say("range_km", 7)
        await flushed(recorded)

    main()
    assert os.listdir(tmp_path) == ["file"]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("end", ["\n", "\r\n", "\r"])
def test_a_day_is_read_however_an_editor_saved_it(tmp_path: Path, encoding: str, end: str) -> None:
    path = tmp_path / "day.jsonl"
    lines = ['{"utc_ms": 1000, "range_km": 1.5}', "", '{"utc_ms": 2000.0, "range_km": 2.5}']
    path.write_bytes(end.join(lines).encode(encoding))
    assert [one.said["range_km"] for one in moments([path])] == [1.5, 2.5]
