"""A researcher's first job on a hundred volunteers: the hour of BOINC's issue 4169, measured."""

from __future__ import annotations

import json
import platform
import time
from importlib.metadata import version
from pathlib import Path

import numpy as np
import psutil
import pytest

from p2pfleet import Client, Job
from p2pfleet.evidence.verify import verify_results
from p2pfleet.local.cluster import LocalNetwork
from p2pfleet.node.signals import Interruptions
from p2pfleet.resources import resource_path

pytestmark = [pytest.mark.e2e, pytest.mark.long]

RESULT = Path(__file__).parents[2] / "bench" / "results" / "hundred_volunteers.json"
VOLUNTEERS = 100
ROWS_A_UNIT = 6  # six executions for each volunteer; with fewer, a job is only start and tail
SHARDS = VOLUNTEERS // 16  # as many as a publisher takes that expects so many
# All share two processors: each connection has its price, and who waits for its turn is silent.
SETTINGS = "peers = 6\npatience = 10\n"
# Volunteers wait this long for each unit, as if they computed. The nodes alone saturate two cores,
# so messages arrive late. With 20 s, leases then lapse, and the retries add to the load.
UNIT_S = 60.0
LEASE_S = 3 * UNIT_S  # what the trial would fit if it took as long
HOUR_S = 3600.0
EXECUTIONS_A_UNIT = 2.5


def test_a_researcher_has_a_job_done_by_a_hundred_volunteers_within_the_hour(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each volunteer is a process of its own; all share this machine's processors, so that a unit
    takes the time, but not the work, of one that is worth sending."""
    monkeypatch.setenv("P2PFLEET_DATA_DIR", str(tmp_path / "home"))
    digits = resource_path("testnet", "jobs", "digits")
    images = np.load(digits / "digits.npz")["image"]
    labels = np.load(digits / "labels.npy")
    units = -(-len(images) // ROWS_A_UNIT)
    network, interruptions = LocalNetwork(tmp_path / "net", print), Interruptions()
    for folder in (tmp_path / "researcher", *map(network.folder, range(VOLUNTEERS))):
        folder.mkdir(parents=True, mode=0o700)
        (folder / "node.toml").write_text(SETTINGS)
    began = time.monotonic()
    try:
        network.up(VOLUNTEERS, 0, interruptions, slow_s=UNIT_S)
        up_s = time.monotonic() - began
        print(f"{VOLUNTEERS} volunteers are up after {up_s:.0f} s", flush=True)

        # From here on the clock runs for the researcher.
        began = time.monotonic()
        with Client(network.network_file, tmp_path / "researcher") as client:
            job = client.publish(
                Job(
                    digits / "digits.onnx",
                    {"image": images},
                    split=f"0:{ROWS_A_UNIT}",
                    batch=1,
                    lease_s=LEASE_S,
                    shards=SHARDS,  # else the 50 count with whom it is connected
                )
            )
            first_s, found = 0.0, {}
            for result in job.results():
                first_s = first_s or time.monotonic() - began
                found[result.index] = result.outputs["label"]
                if len(found) % 50 == 0:
                    print(f"{len(found)} of {units} units certified", flush=True)
            progress = job.wait()
            all_s = time.monotonic() - began
            verification = verify_results(job.save(tmp_path / "results"))
        executed = [network.ask(node.number, "status")["executed"] for node in network.nodes]
    finally:
        network.down(interruptions)
    read = np.concatenate([found[number] for number in range(units)])
    report = {
        "what": f"{VOLUNTEERS} volunteers, each a process with its own sandbox, on one machine;"
        f" a unit takes {UNIT_S:.0f} s, hardly any of them on its processor; a researcher who is"
        " new there publishes one job and waits until all of it is settled",
        "machine": f"{psutil.cpu_count()} cores, {platform.machine()}, {platform.system()}",
        "onnxruntime": version("onnxruntime"),
        "date": time.strftime("%Y-%m-%d"),
        "starting_the_volunteers_s": round(up_s, 1),
        "first_certified_result_s": round(first_s, 1),
        "everything_settled_s": round(all_s, 1),
        "units": units,
        "settled": progress.settled,
        "executions": sum(executed),
        "volunteers_that_computed": sum(1 for count in executed if count),
        "read_as_labelled": round(float(np.mean(read == labels)), 4),
    }
    RESULT.write_text(json.dumps(report, indent=1) + "\n")
    print(json.dumps(report, indent=1))
    assert progress.settled == units
    assert verification.problems == ()
    assert report["read_as_labelled"] > 0.99
    assert all_s < HOUR_S
    assert sum(executed) <= EXECUTIONS_A_UNIT * units
