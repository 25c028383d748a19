"""Bounds on the share of wrong results hold with their defence, and are exceeded without it."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from p2pfleet.cli.main import cli
from p2pfleet.core.rules import audit
from p2pfleet.resources import resource_path
from p2pfleet.sim.cluster import AUDIT_PPM_MAX
from p2pfleet.sim.rates import wrong_rate
from p2pfleet.sim.run import simulate
from p2pfleet.sim.scenario import Expectation, Scenario, is_simulation, load_scenario
from p2pfleet.sim.table_check import compare
from p2pfleet.sim.table_job import TableTerms
from p2pfleet.sim.table_rivals import Fleet
from tests.support.tiers import long_except

PATHS = sorted(resource_path("testnet", "scenarios").glob("*.toml"))
SCENARIOS = {path.stem: load_scenario(path) for path in PATHS if is_simulation(path)}
BOUNDED = [name for name, one in SCENARIOS.items() if one.expect.wrong_share_max is not None]

ALL_WRONG = """
[[machines]]
name = "paula"
slots = 0
[[machines]]
name = "ring"
count = 2
adversary = "colluder"
[[jobs]]
publisher = "paula-0"
units = 4
audit = 0.0
[expect]
seeds_min = 3
"""


def with_terms(name: str, **terms: Any) -> Scenario:
    scenario = SCENARIOS[name]
    return replace(scenario, jobs=tuple(replace(job, **terms) for job in scenario.jobs))


def exceeds(scenario: Scenario) -> bool:
    """Run the scenario's seeds until its bound is exceeded, or all of them have run."""
    outcomes = []
    for seed in range(scenario.expect.seeds_min):
        outcomes.append(simulate(scenario, seed))
        assert outcomes[-1].violations == ()
        rate = wrong_rate(scenario, outcomes)
        assert rate is not None
        if rate.held is not None:
            return not rate.held
    raise AssertionError("no verdict after seeds_min seeds")


@pytest.mark.parametrize("name", long_except(BOUNDED, "colluders"))
def test_the_mean_share_of_wrong_results_is_within_the_bound(name: str) -> None:
    assert not exceeds(SCENARIOS[name])


@pytest.mark.parametrize("name", long_except(["forger", "on-off"], "forger"))
def test_without_audits_and_ringers_the_bound_is_exceeded(name: str) -> None:
    assert exceeds(with_terms(name, audit=0.0, ringers=0))


@pytest.mark.long
def test_without_audits_and_executions_of_disputes_colluders_exceed_the_bound(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(audit, "optional_checks", lambda *_: 0)
    assert exceeds(with_terms("colluders", audit=0.0))


@pytest.mark.parametrize("name", BOUNDED)
def test_a_stated_bound_is_theta_or_the_audit_bound(name: str) -> None:
    (job,) = SCENARIOS[name].jobs
    ppm = min(audit.default_ppm(job.units), AUDIT_PPM_MAX)
    blocks = audit.lot_units(ppm, job.units) / audit.block_units(ppm)
    bound = 1 / (math.e * blocks) if job.confidence is None else 1 - job.confidence
    assert SCENARIOS[name].expect.wrong_share_max == pytest.approx(bound, abs=5e-5)


@pytest.mark.parametrize(("adversary", "wrong"), [("intruder", False), ("forger", True)])
def test_without_audits_junk_is_settled_only_if_it_was_claimed(adversary: str, wrong: bool) -> None:
    scenario = with_terms("intruder", audit=0.0, units=30)
    *others, keys = scenario.machines
    machines = (*others, replace(keys, adversary=adversary, rate=1.0))
    outcome = simulate(replace(scenario, machines=machines), 0)
    assert (outcome.settled, outcome.wrong > 0) == (30, wrong)


def test_the_bound_on_one_run_is_zero_unless_either_bound_is_stated() -> None:
    assert Expectation().allows(0)
    assert not Expectation().allows(1)
    assert Expectation(wrong_share_max=0.01).allows(50)
    both = Expectation(wrong_settled_max=2, wrong_share_max=0.01)
    assert both.allows(2)
    assert not both.allows(3)


@pytest.mark.parametrize(
    ("bound", "seeds", "held"),
    [(1.0, 3, True), (0.9, 3, False), (0.9, 2, None), (0.5, 2, False)],
)
def test_the_command_judges_the_mean_over_its_seeds(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], bound: float, seeds: int, held: bool | None
) -> None:
    path = tmp_path / "wrong.toml"
    path.write_text(f"{ALL_WRONG}wrong_share_max = {bound}\n")
    with pytest.raises(SystemExit) as end:
        cli.main(["sim", str(path), "--seeds", str(seeds), "--json"])
    document = json.loads(capsys.readouterr().out)
    (rate,) = document["rates"]
    assert (rate["wrong_share"], rate["seeds"], rate["held"]) == (1.0, seeds, held)
    assert all(run["held"] for run in document["runs"])
    assert document["held"] == (held is not False) == (not end.value.code)


@pytest.mark.long
def test_the_check_of_the_table_fails_for_an_on_off_cheat_without_audits() -> None:
    fleet = Fleet(peers=3, units=60, faulty_ppm=333_333, sabotage=1.0, history=40, on_off=True)
    without, audited = (
        compare(fleet, TableTerms(100_000, 10_000_000, audits=audits), range(18))
        for audits in (False, True)
    )
    assert without.held
    assert audited.held
    assert not without.agrees
    assert min(without.full.rate, without.model.rate) > 0.1
    # The ten audits of so small a job let a few per cent through, in the model too.
    assert max(audited.full.rate, audited.model.rate) < without.full.rate / 3
