"""A recorded day, 600 times as fast, through a real node that shares a job with others."""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pytest

from p2pfleet.adapters.telemetry.recorded_lines import moments
from p2pfleet.adapters.telemetry.recording import recorded_days
from p2pfleet.resources import resource_path
from tests.e2e.local import finished
from tests.e2e.small_network import SmallNetwork, Volunteer, cpu_s, small_network
from tests.support.e2e.cars import DAY, MINUTE, T0, Turn, part, turns
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e

STEADY = resource_path("testnet", "jobs", "steady")
RESULTS = Path(__file__).parents[2] / "bench" / "results"
RATE = 600
UNITS = 40
LATE_S = 1.5
CAR = """
[energy]
based_on = "vehicle"
max_price_per_kwh = 0.35
stale_after_s = 600

[[telemetry]]
kind = "replay"
file = "%s"
rate = %d
"""
HOME = """
[energy]
run_on_battery = false
dwell_s = 0
"""
MORNING = """
02:00 run free
03:59 pause asleep
05:40 pause updating
06:11 run free
06:25 pause asleep
07:00 pause climate
07:20 pause user_present
07:23 pause driving
07:58 pause user_present
08:00 pause unplugged
08:15 pause asleep
"""
WHOLE = f"""
00:00 pause battery
01:41{MORNING[6:]}
16:45 pause user_present
16:48 pause driving
17:25 pause user_present
17:28 pause price
17:43 pause asleep
20:55 pause stale
21:20 pause asleep
22:01 run free
22:31 throttle battery_warm
22:39 throttle battery_warm
23:01 throttle battery_warm
23:04 pause asleep
"""


# ---- what the node decides -----------------------------------------------------------------------


def decided(car: Volunteer) -> list[Turn]:
    """What the node has decided so far; waiting until things have settled is no reason."""
    found: list[Turn] = []
    for turn in car.status()["energy"]["recent"]:
        if turn["code"] not in ("settling", "unheard"):
            new = Turn((turn["utc_ms"] - T0) / MINUTE, turn["action"], turn["code"])
            if not found or turn["action"] == "throttle" or found[-1][1:] != new[1:]:
                found.append(new)
    return found


def as_it_has_to_be(found: list[Turn], wanted: list[Turn], latency) -> None:
    assert [turn[1:] for turn in found] == [turn[1:] for turn in wanted]
    for turn, expected in zip(found[1:], wanted[1:], strict=True):
        assert turn.minute - expected.minute >= -1, (turn, expected)
        latency((turn.minute - expected.minute) * 60 / RATE, LATE_S)


# ---- whether it obeys ----------------------------------------------------------------------------


class Watch:
    """Looks at the processor time of a node's models, and at what the node had decided."""

    def __init__(self, car: Volunteer) -> None:
        self._car = car
        self._used: dict[int, float] = {}
        self._code = ""
        self.computed_s: dict[str, float] = {}
        self.looks: dict[str, int] = {}

    def look(self) -> None:
        """Count what was used since the last look, if the same was decided before and after."""
        used = dict(_models(self._car))
        energy = self._car.status()["energy"]
        code = energy["code"]
        if code == self._code:
            grown = sum(more - self._used.get(pid, 0.0) for pid, more in used.items())
            key = "computing" if energy["action"] != "pause" else code
            self.computed_s[key] = self.computed_s.get(key, 0.0) + grown
            self.looks[key] = self.looks.get(key, 0) + 1
        # What is used from here on is used after this decision was in force.
        self._code, self._used = code, dict(_models(self._car))


def _models(car: Volunteer) -> Iterator[tuple[int, float]]:
    for child in car.children():
        with contextlib.suppress(psutil.NoSuchProcess):
            yield child.pid, cpu_s(child)


def publish(net: SmallNetwork, folder: Path) -> str:
    """Units of a fifth of a second."""
    inputs = folder / "rows.npz"
    if not inputs.exists():
        with np.load(STEADY / "steady.npz") as rows:
            np.savez_compressed(inputs, x=rows["x"][:UNITS])
    return net.submit(STEADY / "steady.onnx", [inputs], split="0:1", quorum=1, lease_s=30)


def live_through(folder: Path, day: Path, wanted: list[Turn], latency) -> dict[str, Any]:
    """A job after the other, while the car's day goes by; then everything has to hold."""
    with small_network(folder / "net") as net, ThreadPoolExecutor(1) as pool:
        home = net.volunteer(HOME)
        jobs = [publish(net, folder)]
        car = net.volunteer(CAR % (day, RATE))
        before = net.records().get(car.peer, (0, 0))
        watch = Watch(car)

        def keep_busy() -> None:
            if net.owner.client.call("job", job=jobs[-1])["state"] != "active":
                jobs.append(publish(net, folder))

        # In a thread: publishing can take longer than a short pause of the car lasts.
        publishing = pool.submit(keep_busy)

        def over() -> bool:
            nonlocal publishing
            if publishing.done():
                publishing.result()
                publishing = pool.submit(keep_busy)
            watch.look()
            (source,) = [
                one for one in car.status()["energy"]["sources"] if one["name"] == "replay"
            ]
            return not source["connected"]

        wait_until("the recorded day is over", over, 400)
        publishing.result()
        found = decided(car)
        executed = car.status()["executed"]
        as_it_has_to_be(found, wanted, latency)

        # It computed where it was allowed to, and nowhere else.
        assert executed > 0
        computed_s = watch.computed_s.pop("computing")
        assert computed_s > 0.1
        # (The last pause may be over before it was looked at twice.)
        paused = {turn.code for turn in wanted[:-1] if turn.action == "pause"}
        assert set(watch.computed_s) >= paused - {"user_present"}
        assert all(seconds == 0 for seconds in watch.computed_s.values()), watch.computed_s

        began = time.monotonic()
        views = [finished(net.owner.client, job, patience_s=300) for job in jobs]
        assert all((view["settled"], view["failed"]) == (view["units"], 0) for view in views)
        agreed, contradicted = net.records().get(car.peer, (0, 0))
        assert agreed >= before[0]
        assert contradicted == before[1] == 0

        # Who has no [[telemetry]] hears of its own machine, and keeps that for a preview.
        home.node.stop()
        (heard,) = recorded_days(home.node.data_dir / "heard")
        assert heard.stat().st_mode & 0o777 == 0o600
        assert any("is_on_battery" in moment.said for moment in moments([heard]))

        result = {
            "decisions": [f"{_clock(turn.minute)} {turn.action} {turn.code}" for turn in found],
            "executed_by_the_car": executed,
            "jobs": len(jobs),
            "units_settled": sum(view["settled"] for view in views),
            "records_for_and_against_the_car": [agreed, contradicted],
            "finished_after_s": round(time.monotonic() - began, 1),
            "seconds_computed_when_allowed": round(computed_s, 2),
            "looks_at_a_paused_car": sum(watch.looks.values()) - watch.looks["computing"],
            "seconds_computed_in_them": sum(watch.computed_s.values()),
        }
        print(json.dumps(result, indent=1))
        return result


def _clock(minute: float) -> str:
    return f"{int(minute) // 60:02}:{int(minute) % 60:02}"


@pytest.mark.long
def test_a_car_computes_in_its_allowed_hours_of_a_replayed_morning(tmp_path: Path, latency) -> None:
    live_through(
        tmp_path, part(tmp_path / "morning.jsonl", "02:00", "08:22"), turns(MORNING), latency
    )


@pytest.mark.long
def test_a_car_computes_in_its_allowed_hours_of_a_replayed_day(tmp_path: Path, latency) -> None:
    found = live_through(tmp_path, DAY, turns(WHOLE), latency)
    RESULTS.joinpath("replayed_day.json").write_text(json.dumps(found, indent=1) + "\n")
