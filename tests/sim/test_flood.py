"""The scenario with a flood of jobs fails unless places are shared between the senders."""

from __future__ import annotations

import pytest

from p2pfleet.core.state.node import eviction
from p2pfleet.resources import resource_path
from p2pfleet.sim.run import simulate
from p2pfleet.sim.scenario import load_scenario
from tests.sim.worlds import shipped


def test_a_job_flood_blocks_a_publisher_unless_eviction_is_per_sender(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    flood = load_scenario(resource_path("testnet", "scenarios", "job-flood.toml"))
    assert shipped("job-flood", 1).settled == 4
    monkeypatch.setattr(eviction, "_sender", lambda *_: None)
    assert simulate(flood, 1).settled == 0
