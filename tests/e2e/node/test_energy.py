"""Energy of real nodes: every unit that was executed is on account, also after a kill."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from tests.e2e.local import affine_model, document, p2pfleet
from tests.e2e.small_network import small_network
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e

UNITS = 6
UJ = 1e-6


def units_of(rows: list[dict[str, Any]]) -> int:
    return sum(each["units"] for each in rows)


def joules_of(rows: list[dict[str, Any]], kind: str = "units") -> float:
    return sum(each["joules"] for each in rows if each["for"] == kind)


def test_the_energy_of_every_executed_unit_is_found_while_a_node_runs_and_after_a_kill(
    tmp_path: Path, latency
) -> None:
    files = []
    for number in range(UNITS):
        files.append(tmp_path / f"{number}.npz")
        np.savez(files[-1], x=np.full((2, 16), number, np.float32))
    model = affine_model(tmp_path / "affine.onnx")
    with small_network(tmp_path / "net") as net:
        volunteer = net.volunteer(unit_cpu_s=30)
        folder = volunteer.node.data_dir
        job = net.submit(model, files, quorum=1, name="metered", cpu_s=20)
        wait_until("all units ran", lambda: volunteer.status()["executed"] == UNITS)

        live = document("energy", "--data-dir", folder)
        assert units_of(live["days"]) == units_of(live["jobs"]) == UNITS
        for each in live["totals"]:
            assert each["kwh"] == pytest.approx(each["joules"] / 3.6e6)
            assert (each["method"] in ("rapl", "battery", "meter")) == each["measured"]
            assert each["cost"] is None
        one = document("energy", "--job", job, "--data-dir", folder)
        assert sorted(each["unit"] for each in one["units"]) == list(range(UNITS))
        assert joules_of(one["units"]) == pytest.approx(joules_of(live["jobs"]), abs=UJ)
        assert joules_of(live["jobs"]) == pytest.approx(joules_of(live["days"]), abs=UJ)
        assert joules_of(live["days"], "node") > 0, "a node needs energy without units, too"

        volunteer.node.kill()
        killed_at = time.monotonic()
        cold = document("energy", "--data-dir", folder)
        latency(time.monotonic() - killed_at, 60)
        assert cold["jobs"] == live["jobs"]
        assert cold["method"] is None

        sheet = p2pfleet("energy", "--csv", "--data-dir", folder)
        assert sheet.returncode == 0, sheet.stderr
        assert sheet.stdout.count("\nday,") + sheet.stdout.count("\njob,") == len(
            cold["days"]
        ) + len(cold["jobs"])
