"""Volunteers of every release vote beside current ones, which take inputs from each other."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.compat.conftest import RELEASES
from tests.e2e import small_network as small
from tests.e2e.local import finished, inputs
from tests.support.e2e.releases import model, released_volunteer
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.long]

UNITS = 12


@pytest.mark.parametrize("old", RELEASES, indirect=True)
def test_a_job_whose_inputs_are_fetched_one_by_one_needs_all_three(
    old: Path, tmp_path: Path
) -> None:
    with small.small_network(tmp_path / "net") as net:
        owner, files = net.owner.client, inputs(tmp_path / "in", UNITS, rows=2_000)
        volunteers = [released_volunteer(net, old), net.volunteer(), net.volunteer()]
        wait_until("all are connected", lambda: len(owner.call("peers")) == 3)
        relu = model(tmp_path / "relu.onnx", "Relu")
        over = finished(owner, net.submit(relu, files, quorum=3, own_cores=0))
        assert over["settled"] == UNITS
        assert all(one.status()["executed"] >= UNITS for one in volunteers)
