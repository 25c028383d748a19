"""Each checker reports the violation that it is for, when a run contains one."""

from __future__ import annotations

from typing import Any

import pytest

from p2pfleet.core import effects as ef
from p2pfleet.core.state.job import intake
from p2pfleet.sim.machine import Behaviour
from p2pfleet.sim.run import Outcome, simulate
from p2pfleet.sim.story import Story
from tests.sim.worlds import table, with_adversary, world


def found(outcome: Outcome) -> set[str]:
    return {violation.checker for violation in outcome.violations}


def test_safety_reports_wrong_results_of_a_colluding_majority() -> None:
    jobs = [{"publisher": "paula-0", "units": 20, "audit": 0.0}]
    outcome = simulate(world(machines=with_adversary("colluder", 8), jobs=jobs), 1)
    assert outcome.wrong > 0
    assert "safety" in found(outcome)


def test_liveness_reports_a_job_without_volunteers() -> None:
    outcome = simulate(world(machines=[{"name": "paula", "slots": 0}]), 1)
    assert found(outcome) == {"liveness"}
    assert "20 units are undecided" in outcome.violations[0].text


def test_durability_reports_an_unsaved_reputation_update(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def forget(self: Behaviour, effects: list[ef.Effect]) -> list[ef.Effect]:
        lost = (ef.SaveReputationUpdates, ef.SaveRecords)
        return [effect for effect in effects if not isinstance(effect, lost)]

    monkeypatch.setattr(Behaviour, "decide", forget)
    # A run may end while the disk is being synced, and then it is not looked at.
    assert any("durability" in found(simulate(world(), seed)) for seed in (1, 2, 3))


def test_durability_reports_a_frame_sent_unsaved(monkeypatch: pytest.MonkeyPatch) -> None:
    def forget(self: Behaviour, effects: list[ef.Effect]) -> list[ef.Effect]:
        return [effect for effect in effects if not isinstance(effect, ef.SaveFrame)]

    monkeypatch.setattr(Behaviour, "decide", forget)
    outcome = simulate(world(), 1)
    assert any(v.text == "announced data that is not durable" for v in outcome.violations)


def test_invariants_reports_a_wrong_vote_count(monkeypatch: pytest.MonkeyPatch) -> None:
    honest = intake._revealed

    def miscount(frame: Any, *what: Any) -> None:
        frame.settlement.votes += 1
        honest(frame, *what)

    monkeypatch.setattr(intake, "_revealed", miscount)
    assert "invariants" in found(simulate(world(), 1))


@pytest.mark.parametrize(
    "kind",
    [
        "liar", "equivocator", "free-rider", "withholder", "hoarder", "secretive", "copier",
        "on-off", "sybil", "spammer", "leaver",
    ],
)  # fmt: skip
def test_one_adversary_among_five_honest_machines_does_no_harm(kind: str) -> None:
    # A hoarder may hold a unit as long as two executions within the job's limits take.
    patience = {"within_ms": 300_000}
    outcome = simulate(world(machines=with_adversary(kind, after_ms=2_000), expect=patience), 4)
    assert outcome.violations == ()
    assert (outcome.settled, outcome.wrong) == (20, 0)


def test_a_lone_machine_of_another_numeric_class_causes_no_violation() -> None:
    machines = [*table()["machines"], {"name": "odd", "numeric_class": "b"}]
    jobs = [{"publisher": "paula-0", "units": 20, "divergent": 0.5}]
    outcome = simulate(world(machines=machines, jobs=jobs), 1)
    assert outcome.violations == ()
    assert outcome.executions > 40


def test_a_units_story_lists_its_votes_and_decisions_and_changes_no_trace() -> None:
    story = Story(7)
    told = simulate(world(), 1, story)
    assert told.trace == simulate(world(), 1).trace
    text = "\n".join(story.lines)
    for part in ("claim", "vote for", "decides: certified", "decides: settled", "judges v-"):
        assert part in text
