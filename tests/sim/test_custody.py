"""A job's blobs survive the loss of machines, and the checker reports when they do not."""

from __future__ import annotations

from typing import Any

import pytest

from p2pfleet.core.model.ids import Digest, PeerId
from p2pfleet.core.state.replication.custody import Custody
from p2pfleet.core.state.replication.repair import ReplicaRepair
from p2pfleet.resources import resource_path
from p2pfleet.sim.run import simulate
from p2pfleet.sim.scenario import Scenario, load_scenario


def scenario(name: str = "publisher-leaves") -> Scenario:
    return load_scenario(resource_path("testnet", "scenarios", f"{name}.toml"))


def test_a_publisher_that_left_collects_everything_though_four_volunteers_died() -> None:
    outcome = simulate(scenario(), 4)
    assert outcome.violations == ()
    assert outcome.settled == outcome.units
    assert outcome.executions <= 2.2 * outcome.units, "nothing had to be made again"


def test_without_replica_repair_the_checker_reports_lost_blobs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(ReplicaRepair, "scan", lambda *_: None)
    outcome = simulate(scenario(), 1)
    assert {violation.checker for violation in outcome.violations} >= {"custody"}


def test_a_pack_is_copied_though_a_false_keeper_ranks_first_for_it() -> None:
    assert simulate(scenario("false-keepers"), 3).violations == ()


@pytest.mark.long
def test_false_keepers_cause_lost_blobs_if_their_trial_period_never_ends(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    attack = scenario("false-keepers")
    monkeypatch.setattr("p2pfleet.core.state.replication.repair.TRIAL_MS", 10**9)
    # The attack depends on which machines fail, and succeeds under most seeds.
    found = (one.checker for seed in range(4) for one in simulate(attack, seed).violations)
    assert "custody" in found


def test_challenges_expose_peers_that_only_claim_to_store_blobs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    found: dict[bytes, int] = {}
    challenged = Custody.challenged

    def watch(self: Custody, digest: Digest, peer: PeerId, *rest: Any) -> None:
        challenged(self, digest, peer, *rest)
        if self.table.discredited(peer):
            found[peer] = found.get(peer, 0) + 1

    monkeypatch.setattr(Custody, "challenged", watch)
    outcome = simulate(scenario(), 1)
    assert outcome.held
    assert len(found) == 2, "both boasters, and nobody else"
