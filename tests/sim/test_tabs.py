"""Visitors' tabs in the simulator: alone, beside volunteers, lying, closing and in crowds."""

from __future__ import annotations

from collections import Counter

import pytest

from p2pfleet.core.state.job import visitors
from p2pfleet.core.wire.messages import Claim
from p2pfleet.sim import run
from p2pfleet.sim.scenario import parse_scenario
from p2pfleet.sim.signatures import unseal
from tests.support.tiers import long_except


@pytest.fixture
def simulate(monkeypatch):
    """Run one job; return the outcome, the publisher's tally and records, and all machines."""
    clusters, real = [], run.Cluster
    monkeypatch.setattr(
        run, "Cluster", lambda *given: clusters.append(real(*given)) or clusters[-1]
    )

    def simulated(tabs, at="paula", volunteers=0, faults=(), seed=0, **job):
        machines = [{"name": name, "slots": 0} for name in ("paula", "gateway")]
        machines[at == "gateway"]["tabs"] = tabs
        machines += [{"name": "v", "count": volunteers}] * bool(volunteers)
        table = {
            "machines": machines,
            "jobs": [{"publisher": "paula-0", "units": 100, **job}],
            "faults": list(faults),
            "expect": {"wrong_share_max": 1.0},
        }
        outcome = run.simulate(parse_scenario(table, "tabs"), seed)
        assert (outcome.violations, outcome.settled) == ((), outcome.units)
        cluster = clusters[-1]
        (stored,) = cluster.machines[0].disk.jobs.values()
        return outcome, stored, cluster

    return simulated


GATEWAYS = pytest.mark.parametrize("at", ["paula", "gateway"])
RELOADING = {"reloading": 8, "reload_ms": [1_000, 1_900]}


@GATEWAYS
def test_tabs_alone_complete_a_job_and_the_tally_names_the_one_gateway(simulate, at):
    outcome, stored, cluster = simulate({"count": 4}, at)
    assert (outcome.wrong, outcome.audits) == (0, stored.audits.executed)
    assert stored.audits.one_gateway == 100 - stored.audits.executed > 80
    assert stored.audits.one_block == 0
    assert {peer for _, peer in stored.earnings} == set(cluster.world.visitors)
    assert len(stored.earnings) <= 205, "two executions of each unit"


@pytest.mark.parametrize(("at", "lying"), [("paula", 0), ("gateway", 1)])
def test_a_classroom_completes_a_job_alone_and_the_tally_says_so(simulate, at, lying):
    outcome, stored, _ = simulate({"count": 12, "blocks": 1, "lying": lying}, at)
    assert (outcome.wrong, outcome.ended_ms < 25_000) == (0, True)
    assert stored.audits.one_block == 100 - stored.audits.executed > 70


@pytest.mark.parametrize(
    ("at", "tabs", "volunteers"), [("gateway", {"count": 2}, 0), ("paula", {}, 1)]
)
def test_a_classroom_casts_one_vote_on_each_unit_beside_others(simulate, at, tabs, volunteers):
    classroom = {"colluding": 12, "honest_first": 1_000, **tabs}
    _, stored, cluster = simulate(classroom, at, volunteers)
    pupils = {peer for peer, tab in cluster.world.visitors.items() if not tab.honest}
    votes = Counter(unit for unit, peer in stored.earnings if peer in pupils)
    assert (max(votes.values()), stored.audits.one_block) == (1, 0)
    assert len(votes) > 90


def test_the_tally_of_a_classroom_outlasts_restarts_of_the_publisher(simulate):
    restarts = {"kind": "restart", "machines": "paula", "from_ms": 4_000, "until_ms": 12_000}
    outcome, stored, _ = simulate({"count": 8, "blocks": 1}, faults=[restarts])
    assert outcome.crashes
    assert stored.audits.one_block >= 100 - stored.audits.executed > 70


@pytest.mark.parametrize("at", long_except(["paula", "gateway"], "gateway"))
@pytest.mark.parametrize(
    ("units", "honest", "seeds"), [(300, 8, 1), pytest.param(2_000, 32, 5, marks=pytest.mark.long)]
)
def test_two_colluding_tabs_at_one_address_cost_the_publisher_little(
    simulate, at, units, honest, seeds
):
    tabs = {"count": honest, "unit_ms": [900, 1_200]}
    for seed in range(seeds):
        (without,) = simulate(tabs, at, seed=seed, units=units)[0].bounds
        hostile = {"colluding": 2, "lie_alone": seed % 2 == 1, "rate": 0.05 if seed == 3 else 1.0}
        outcome, *_ = simulate({**tabs, **hostile}, at, seed=seed, units=units)
        assert outcome.audits <= 0.15 * units
        assert outcome.bounds[0].wrong_share_max <= 2 * without.wrong_share_max


@pytest.mark.parametrize(
    ("at", "hostile"),
    [
        ("gateway", {**RELOADING, "hostile_blocks": 1_000}),
        ("paula", {**RELOADING, "hostile_blocks": 8, "keep_keys": True}),
        ("gateway", {"idle": 8, "hostile_blocks": 8}),
    ],
    ids=["new keys", "same keys", "idle"],
)
def test_tabs_that_never_answer_cost_little_time(simulate, at, hostile):
    tabs = {"count": 24, "unit_ms": [900, 1_200]}
    without, *_ = simulate(tabs, at)
    outcome, _, cluster = simulate({**tabs, **hostile}, at)
    assert outcome.ended_ms <= 1.3 * without.ended_ms
    frames = [unseal(one).frame for one in cluster.machines[0].disk.frames.values()]
    claimants = {one.author for one in frames if Claim in map(type, one.entries)}
    assert len(claimants) == 32, "only those that came before the first lapse have claimed"


@GATEWAYS
def test_a_tab_and_a_volunteer_with_other_last_digits_form_a_quorum(simulate, at):
    outcome, stored, _ = simulate({"count": 1}, at, 1, tolerance=True, divergent=1.0)
    assert (outcome.wrong, stored.audits.one_gateway) == (0, 0)
    assert outcome.audits <= 20, "the publisher did not have to take units over"


@pytest.mark.parametrize(
    ("at", "lying", "rate"), [("gateway", 3, 1.0), ("paula", 3, 0.05), ("gateway", 4, 0.05)]
)
def test_the_bound_holds_against_lying_tabs_and_only_they_lose_their_records(
    simulate, at, lying, rate
):
    tabs = {"count": 4, "lying": lying, "rate": rate, "unit_ms": [50, 100]}
    outcome, stored, cluster = simulate(tabs, at, units=400)
    assert not any(bound.missed for bound in outcome.bounds)
    assert outcome.bounds or not outcome.wrong
    assert {peer for _, peer in stored.moves} <= set(cluster.world.visitors)
    if rate == 1.0:
        assert outcome.wrong == 0
        assert "failed audit" in stored.moves.values()


@GATEWAYS
def test_closing_tabs_and_a_restarting_gateway_lose_nothing(simulate, at):
    restarts = {
        "kind": "restart", "machines": at, "from_ms": 5_000, "until_ms": 30_000,
        "every_ms": [7_000, 9_000], "for_ms": [500, 1_000],
    }  # fmt: skip
    outcome, stored, _ = simulate({"count": 6, "closes": 0.1}, at, faults=[restarts])
    assert (outcome.wrong, outcome.crashes > 1) == (0, True)
    assert stored.audits.one_gateway >= 100 - stored.audits.executed


def test_a_unit_moves_on_from_a_slow_tab(simulate, monkeypatch):
    slow = iter([600_000])
    draw = run.Kernel.draw
    span = (300, 301)
    monkeypatch.setattr(
        run.Kernel,
        "draw",
        lambda self, given: next(slow, 300) if given == span else draw(self, given),
    )
    outcome, *_ = simulate({"count": 3, "unit_ms": list(span)}, units=20)
    assert outcome.ended_ms < visitors.FIRST_PATIENCE_MS + 5_000


@pytest.mark.parametrize("job", [{"shards": 4, "units": 400}, {"confidence": 0.99}, {"quorum": 1}])
def test_tabs_complete_jobs_with_shards_a_confidence_or_a_quorum_of_one(simulate, job):
    outcome, stored, _ = simulate({"count": 12}, volunteers=2, **job)
    assert outcome.wrong == 0
    assert len({peer for _, peer in stored.earnings}) > 8


@pytest.mark.long
def test_five_hundred_tabs_share_a_job(simulate):
    outcome, stored, _ = simulate({"count": 500, "unit_ms": [2_000, 4_000]}, units=1_000)
    assert len({peer for _, peer in stored.earnings}) == 500
    assert outcome.ended_ms < 60_000
