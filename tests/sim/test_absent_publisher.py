"""Volunteers waste little on a job that cannot go on, and resume it when its publisher returns."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

from p2pfleet.sim.cluster import Cluster
from p2pfleet.sim.compute import Compute
from p2pfleet.sim.kernel import Kernel
from p2pfleet.sim.run import Panel
from p2pfleet.sim.trace import Trace
from tests.sim.worlds import world

MINUTE_MS = 60_000


def away(lacking: str, minutes: int) -> tuple[Counter[str], Cluster]:
    """Count what three volunteers try while the publisher and the ``lacking`` blobs are gone."""
    machines = [{"name": "paula", "slots": 0}, {"name": "v", "count": 3}]
    kernel, tried, act = Kernel(1), Counter[str](), Compute.act
    cluster = Cluster(world(machines=machines), kernel, Trace(None))
    cluster.world.witness = Panel(cluster)
    cluster.begin()
    kernel.run(1_001)
    paula = cluster.machines[0]
    hidden = {name: getattr(paula.disk, name) for name in ("packs", lacking)}
    for name in hidden:
        setattr(paula.disk, name, {})
    kernel.run(4_000)
    paula.crash()

    def count(self: Compute, effect: Any) -> None:
        tried[type(effect).__name__] += 1
        act(self, effect)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Compute, "act", count)
        kernel.run(minutes * MINUTE_MS)
    for name, blobs in hidden.items():
        setattr(paula.disk, name, blobs)
    paula.start()
    kernel.run((minutes + 1) * MINUTE_MS)
    return tried, cluster


@pytest.mark.parametrize("lacking", ["inputs", "models"])
def test_attempts_become_rare_and_the_job_ends_soon_after_the_return(lacking: str) -> None:
    tried, cluster = away(lacking, 40)
    assert 0 < tried["Execute"] + tried["OpenJob"] <= 3 * 25
    assert tried["Fetch"] <= 3 * 25
    assert cluster.over()
    (job,) = cluster.machines[0].disk.jobs.values()
    assert [row.state for row in job.units.values()] == ["settled"] * 20
