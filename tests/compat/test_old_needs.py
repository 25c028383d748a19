"""Released nodes beside current ones, which know more than 16 needs."""

from __future__ import annotations

import numpy as np
import pytest

from p2pfleet.adapters.control import client as control
from tests.compat.releases import before, since
from tests.e2e.local import finished, inputs
from tests.hostile import building
from tests.support.e2e.releases import model, net, released_volunteer  # noqa: F401
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.long]

UNITS = 4


@pytest.fixture(autouse=True)
def releases_can_be_asked(monkeypatch):
    more = "job", "jobs", "submit"
    monkeypatch.setattr(control, "STABLE_METHODS", (*control.STABLE_METHODS, *more))


@pytest.mark.parametrize("old", since("0.2.0"), indirect=True)
def test_a_released_publisher_reads_a_current_offer_and_gives_work(net, old, tmp_path):  # noqa: F811
    released = released_volunteer(net, old, roles=["publisher"])
    current, client = net.volunteer(contrib_ops=True, unit_cpu_s=100), released.client
    assert len(current.status()["accepts"]) > 16
    files = inputs(tmp_path / "in", UNITS)
    gelu = model(tmp_path / "gelu.onnx", "Gelu", "com.microsoft")

    slow = net.submit(gelu, files, released.node, cpu_s=200)
    wait_until("it read the offer", lambda: "most 100 s" in client.call("job", job=slow)["reason"])
    job = net.submit(gelu, files, released.node, cpu_s=50)
    wait_until("the job is done", lambda: client.call("job", job=job)["settled"] == UNITS)
    assert current.status()["executed"] == UNITS
    assert client.call("bans") == current.client.call("bans") == []


@pytest.mark.parametrize("old", before("0.6.0"), indirect=True)
def test_a_released_volunteer_skips_a_job_with_a_new_need(net, old, tmp_path):  # noqa: F811
    owner, released = net.owner.client, released_volunteer(net, old, contrib_ops=True)
    norm = building.model(
        [building.node("GatedRMSNorm", ["x", "scale", "x"], ["y"], domain="com.microsoft")],
        {"scale": np.ones(16, np.float32)},
        inputs=[building.value("x", shape=("n", 16))],
        imports={"com.microsoft": 1},
    )
    (path := tmp_path / "norm.onnx").write_bytes(norm)
    job = net.submit(path, inputs(tmp_path / "in", UNITS))
    wait_until(
        "it skips the job",
        lambda: [one["state"] for one in released.client.call("jobs")] == ["refused"],
    )
    wait_until("the job says why", lambda: "too old" in owner.call("job", job=job)["reason"])
    current = net.volunteer()
    assert finished(owner, job)["settled"] == UNITS
    assert (released.status()["executed"], current.status()["executed"]) == (0, UNITS)
    assert released.peer not in net.records()
    assert owner.call("bans") == released.client.call("bans") == []
