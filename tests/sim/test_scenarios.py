"""Every shipped scenario holds under seed 1 and the regression seeds; runs are deterministic."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from msgspec.structs import replace

from p2pfleet.core.state.publisher.executions import Fault
from p2pfleet.core.state.publisher.judge import Judge
from p2pfleet.resources import resource_path
from p2pfleet.sim.rates import wrong_rate
from p2pfleet.sim.run import simulate
from p2pfleet.sim.scenario import is_simulation, load_scenario
from tests.sim.worlds import shipped
from tests.support.tiers import long_except

PATHS = sorted(resource_path("testnet", "scenarios").glob("*.toml"))
SIMULATIONS = {path.stem: path for path in PATHS if is_simulation(path)}
FAILED_ONCE = [
    (line.split()[0], int(line.split()[1]))
    for line in resource_path("testnet", "seeds.txt").read_text().splitlines()
    if not line.startswith("#")
]
RUNS = sorted({(name, 1) for name in SIMULATIONS} | set(FAILED_ONCE))
LONG = {
    # Another test in CI runs the same scenario.
    "absent", "colluders", "crook", "everyone", "job-flood", "publisher-leaves", "vanish",
    # CI runs a regression seed.
    "backup", "classes", "copiers", "sybils",
    # Another test in CI has a smaller world of the same kind.
    "churn", "colluders-confidence", "drive-off", "equivocators", "generation", "honest", "lossy",
    "shards", "tabs",
}  # fmt: skip
IN_CI = [run for run in RUNS if run in FAILED_ONCE or run[0] not in LONG]


@pytest.mark.parametrize(("name", "seed"), long_except(RUNS, *IN_CI))
def test_a_shipped_scenario_meets_its_expectations(name: str, seed: int) -> None:
    scenario = load_scenario(SIMULATIONS[name])
    outcome = shipped(name, seed)
    assert outcome.violations == ()
    rate = wrong_rate(scenario, [outcome])
    assert rate is None or rate.held is not False
    crooks = {kind.name for kind in scenario.machines if kind.adversary}
    honest = [job for job in scenario.jobs if job.publisher.rpartition("-")[0] not in crooks]
    # The units of a dishonest publisher need not finish.
    assert outcome.settled + outcome.failed >= sum(job.units for job in honest)
    assert len(honest) < len(scenario.jobs) or outcome.settled + outcome.failed == outcome.units


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "terms"), [("squatter", {"lease_ms": 90_000}), ("staller", {"window_ms": 30_000})]
)
def test_a_stalling_scenario_fails_if_units_are_held_longer(
    name: str, terms: dict, monkeypatch: pytest.MonkeyPatch
) -> None:
    # An attacker can avoid backups, so the bound on holding a unit must suffice without them.
    monkeypatch.setattr("p2pfleet.core.rules.claims.is_late", lambda *times: False)
    scenario = load_scenario(SIMULATIONS[name])
    assert simulate(scenario, 1).violations == ()
    outcome = simulate(replace(scenario, jobs=(replace(scenario.jobs[0], **terms),)), 1)
    assert {violation.checker for violation in outcome.violations} == {"liveness"}


@pytest.mark.long
def test_the_failer_scenario_fails_if_the_publisher_believes_failure_reports(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    review = Judge.review

    def credulous(self, settlement, number, context):
        self.executions.unable.update(dict.fromkeys(settlement.stuck, Fault("cpu", "")))
        return review(self, settlement, number, context)

    monkeypatch.setattr(Judge, "review", credulous)
    outcome = simulate(load_scenario(SIMULATIONS["failer"]), 1)
    assert outcome.failed > 0
    assert not outcome.held


@pytest.mark.long
def test_a_trace_does_not_depend_on_pythons_hash_seed(tmp_path: Path) -> None:
    files = []
    for hash_seed in ("1", "2"):
        file = tmp_path / hash_seed
        for name in ("everyone", "liars"):
            subprocess.run(
                [
                    sys.executable,
                    "-m",
                    "p2pfleet.cli.main",
                    "sim",
                    name,
                    "--seed",
                    "3",
                    "--traces",
                    file,
                ],
                env={**os.environ, "PYTHONHASHSEED": hash_seed},
                check=True,
                capture_output=True,
            )
            files.append(file.read_text())
    assert files[:2] == files[2:]
    assert files[0] != files[1]


def test_another_seed_gives_another_trace() -> None:
    scenario = load_scenario(SIMULATIONS["everyone"])
    again, other = (simulate(scenario, seed).trace for seed in (1, 0))
    assert shipped("everyone", 1).trace == again != other


def test_units_of_volunteers_that_vanish_wait_for_no_lease() -> None:
    scenario = load_scenario(SIMULATIONS["vanish"])
    (job,) = scenario.jobs
    (fault,) = scenario.faults
    for seed in (0, 1):
        outcome = shipped("vanish", seed)
        assert outcome.violations == ()
        assert outcome.crashes >= 3
        assert outcome.ended_ms < 90_000 < min(job.lease_ms, fault.from_ms + fault.for_ms[0])
