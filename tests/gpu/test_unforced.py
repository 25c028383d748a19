"""Real nodes and Chromium on the path of a real GPU, with durations that are slept.

The script reports the software adapter as hardware. It has to pass the probe once.
"""

from __future__ import annotations

import msgspec
import numpy as np
import pytest

from p2pfleet.config.machine_share import share_of
from tests.e2e.local import document, finished, p2pfleet
from tests.e2e.small_network import small_network
from tests.gpu.support import browser_of, changed_script, volunteer
from tests.sandbox import models
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.e2e]

SHARE = share_of(4, 16 * 1024)
NATIVE_S, UNITS = 10, 600
GPU_MS = 1000 * NATIVE_S / SHARE.slots / 10
OUTPUT = "const output = writeBundle("
# A job's name tells the stand-in how to behave.
STAND_IN = {
    "device.js": ("software: !!", "software: false, was: !!"),
    "worker.js": (
        OUTPUT,
        f"""if (!terms.decoder) {{
          if (!terms.gpu_only) throw new Error("it has a copy on the processor");
          const ms = terms.name === "slow" ? {1500 * NATIVE_S} : {GPU_MS};
          await new Promise((go) => setTimeout(go, now + ms - performance.now()));
          if (terms.name === "wrong") values[terms.outputs[0]].data[1] += 0.01;
        }}
        {OUTPUT}""",
    ),
}


@pytest.fixture(scope="module")
def net(tmp_path_factory):
    folder = tmp_path_factory.mktemp("unforced")
    with small_network(folder / "net") as network:
        script, keys = changed_script(folder, STAND_IN), msgspec.structs.asdict(SHARE)
        one = volunteer(network, f"linux-{NATIVE_S}s", script, forced=False, gpu=True, **keys)
        assert wait_until("the probe", lambda: browser_of(one)["probe"], 600)["passed"]
        yield network


def compute(net, name, count):
    """Run a job to its end. Return the GPU's units of it, and the status as text."""
    (one,), model = net.volunteers, net.folder / f"{name}.onnx"
    model.write_bytes(models.doubling())
    inputs = [net.folder / f"{number}.npz" for number in range(count)]
    for number, path in enumerate(inputs):
        np.savez(path, x=np.float32([number, 0.5]))
    status, before = ("status", "--data-dir", one.node.data_dir), browser_of(one)["gpu_work"]
    job = net.submit(model, inputs, own_cores=0, cpu_s=60, lease_s=300)
    over = finished(net.owner.client, job, 2400)
    assert (over["failed"], over["basis"]["wrong"], net.records()[one.peer][1]) == (0, 0, 0)
    work = document(*status)["devices"]["gpu"]["gpu_work"]
    assert work["all_units"] - before["all_units"] >= count
    text = p2pfleet(*status).stdout.partition("GPU work")[2].splitlines()[0].strip()
    print(f"{name}: {work['units'] - before['units']} of {count} units on the GPU; {text}")
    return work["units"] - before["units"], text


def test_a_gpu_ten_times_as_fast_as_all_slots_takes_most_of_a_job(net):
    units, text = compute(net, "fast", UNITS)
    assert units >= 0.8 * UNITS
    assert "% since the start" in text


def test_a_wrong_gpu_sends_no_result(net):
    units, text = compute(net, "wrong", 21)
    assert (units, "differs" in text) == (0, True)


def test_a_slow_gpu_is_refused(net):
    units, text = compute(net, "slow", 60)
    assert units <= 4
    assert "slower than one native slot" in text
