"""The cost per unit does not grow with the network, judged from two small sizes."""

from __future__ import annotations

import json
from typing import Any

import pytest

from p2pfleet.core.state.job import shards
from p2pfleet.sim import scale as scale_module
from p2pfleet.sim.network import CONNECTIONS_MAX
from p2pfleet.sim.scale import HEADINGS, legend, row, scale
from tests.support.sim import run

FLAT = 1.6
"""The tolerated growth: in a small job, a smaller network has fewer nodes to share the overhead."""


@pytest.mark.long
def test_a_unit_costs_the_same_in_a_network_four_times_as_large() -> None:
    told: list[str] = []
    small, large = scale((128, 32), 1, told.append, units_a_node=1)
    assert (small.nodes, large.nodes) == (32, 128)
    for cost in (small, large):
        assert cost.settled == cost.units == cost.nodes
        assert 0 < cost.connections_max <= CONNECTIONS_MAX
        assert cost.doubled_a_unit < cost.messages_a_unit / 5
        assert len(row(cost)) == len(HEADINGS)
    assert large.executions_a_unit < FLAT * small.executions_a_unit
    assert large.messages_a_unit < FLAT * small.messages_a_unit
    assert told
    assert legend()


def test_aggregators_deliver_every_result_without_a_visit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shards, "VISITS", 0)
    monkeypatch.setattr(scale_module, "NEIGHBOURS", 6)
    (cost,) = scale((64,), 1, lambda text: None, units_a_node=1, end_ms=60_000)
    assert (cost.shards, cost.settled) == (4, 64)
    assert cost.settled_in_time >= 0.9


@pytest.mark.parametrize("quorum", [1, 2])
def test_the_speed_up_counts_the_whole_job(quorum: int) -> None:
    (cost,) = scale((8,), 1, lambda text: None, units_a_node=20 // quorum, quorum=quorum)
    assert 0.8 < cost.efficiency < 1
    assert cost.speed_up == pytest.approx(cost.efficiency * 8 / quorum, abs=0.1)
    assert cost.speed_up == pytest.approx(cost.units * 4 / cost.simulated_s, rel=0.05)


def test_the_command_prints_what_each_size_costs(capfd: Any) -> None:
    assert run("sim", "--scale", "4,8", "--json") == 0
    document = json.loads(capfd.readouterr().out)
    assert document["done"]
    assert [size["nodes"] for size in document["sizes"]] == [4, 8]
    assert run("sim", "--scale", "4,8", "--seconds", "40", "--units", "40", "--json") == 0
    for size in json.loads(capfd.readouterr().out)["sizes"]:
        assert size["simulated_s"] == 40
        assert 0 < size["decided"] < size["units"] == 40 * size["nodes"]
        assert 1.9 < size["executions_a_unit"] < 3
    assert run("sim", "clean", "--seconds", "12") == 2
    assert run("sim", "--scale", "4,many") == 2
    assert run("sim", "--scale", "1") == 2
