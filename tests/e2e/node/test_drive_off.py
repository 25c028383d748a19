"""Somebody drives off in the midst of units: from the car's word to no child running."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from tests.adapters.telemetry.mosquitto import Mosquitto
from tests.e2e.local import affine_model, inputs
from tests.e2e.small_network import SmallNetwork, Volunteer, small_network
from tests.support.e2e.cars import CAR, Tesla, broker, tesla
from tests.support.waiting import PATIENCE_S, wait_until

__all__ = ["broker", "tesla"]

pytestmark = pytest.mark.e2e

LIMIT_S = 1.0
LEASE_S = 600


def many_units(net: SmallNetwork, folder: Path) -> str:
    """Units of a third of a second; their leases run for longer than anybody here has time."""
    folder.mkdir(exist_ok=True)
    model = affine_model(folder / "model.onnx", layers=60, width=512)
    files = inputs(folder / "in", 6, rows=1024, width=512)
    return net.submit(model, files, lease_s=LEASE_S)


def gone_after_s(car: Volunteer, began: float) -> float:
    while car.children():
        assert time.monotonic() - began < PATIENCE_S, "children run though somebody drives"
        time.sleep(0.002)
    return time.monotonic() - began


@pytest.mark.parametrize("times", [4, pytest.param(20, marks=pytest.mark.long)])
def test_who_drives_off_has_no_child_running_a_second_later(
    tmp_path: Path, broker: Mosquitto, tesla: Tesla, times: int, latency
) -> None:
    with small_network(tmp_path / "net") as net:
        car = net.volunteer(CAR % broker.port)
        # Paused until the end, so that every unit goes to the car first.
        other = net.volunteer()
        other.client.call("pause")
        before = net.records().get(car.peer, (0, 0))
        assert car.status()["energy"]["code"] == "unheard"
        jobs = [many_units(net, tmp_path)]
        took: list[float] = []
        for number in range(times):
            tesla.parks()

            def computes() -> bool:
                if net.owner.client.call("job", job=jobs[-1])["state"] != "active":
                    jobs.append(many_units(net, tmp_path / f"again-{len(jobs)}"))
                return car.computing() is not None

            wait_until("the parked car computes", computes, 60)
            began = time.monotonic()
            if number % 2:
                tesla.say(is_user_present="true")
            else:
                tesla.say(shift_state="D")
            took.append(gone_after_s(car, began))
            energy = car.status()["energy"]
            assert energy["code"] == ("user_present" if number % 2 else "driving")
        print(
            f"drive-off, {times} times: no child {sorted(took)[times // 2]:.3f} s after the car's"
            f" word (median), {max(took):.3f} s at worst; at most {LIMIT_S:g} s"
        )
        latency(max(took), LIMIT_S)

        # The leases were given back: they run for ten minutes, and the other is done long before.
        other.client.call("resume")
        began = time.monotonic()
        for job in jobs:
            wait_until(
                "the others finish",
                lambda job=job: net.owner.client.call("job", job=job)["state"] != "active",
                LEASE_S / 4,
            )
            view = net.owner.client.call("job", job=job)
            assert (view["settled"], view["failed"]) == (view["units"], 0)
        print(f"the other volunteer finished {time.monotonic() - began:.1f} s after the last time")
        agreed, contradicted = net.records().get(car.peer, (0, 0))
        assert agreed >= before[0]
        assert contradicted == before[1] == 0
