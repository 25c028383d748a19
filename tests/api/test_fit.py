"""``Client.fit`` against a publisher that computes everything itself."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from onnx import helper

from p2pfleet import Adam, Client, Job, P2pfleetError, Round, UnitFailed, fit_here
from p2pfleet.api.fit import Volunteers
from tests.api.lone_computer import LoneComputer
from tests.sandbox import models
from tests.training.steps import CONSTANTS, INPUTS, LEAST_SQUARES, NODES, OUTPUTS, line, zeros

PLAN: dict[str, Any] = {"optimizer": Adam(0.1), "units": 3, "units_a_round": 2}


def test_volunteers_learn_what_one_process_learns(
    client: Client, computers: list[LoneComputer], tmp_path: Path
) -> None:
    told: list[Round] = []
    file = tmp_path / "run.safetensors"
    for rounds in (2, 4):
        found = client.fit(
            LEAST_SQUARES, zeros(), line(), rounds=rounds, checkpoint=file, on_round=told.append,
            name="line", quorum=3, **PLAN,
        )  # fmt: skip
    alone = fit_here(LEAST_SQUARES, zeros(), line(), rounds=4, **PLAN)
    assert found.losses == alone.losses
    for name, value in alone.parameters.items():
        assert found.parameters[name].tobytes() == value.tobytes()
    assert [one.number for one in told] == [1, 2, 3, 4]

    manifests = [job.draft.manifest for job in computers[0].jobs.values()]
    assert [one.name for one in manifests] == [f"line, round {number}" for number in range(1, 5)]
    assert {type(one.comparison).__name__ for one in manifests} == {"Tolerance"}
    assert len({one.model for one in manifests}) == 4
    assert not any(job.draft.options.full_optimization for job in computers[0].jobs.values())


def test_data_that_are_used_in_every_round_travel_once(
    client: Client, computers: list[LoneComputer]
) -> None:
    earlier = len(computers[0].jobs)
    client.fit(LEAST_SQUARES, zeros(), line(), rounds=3, units=4)
    jobs = list(computers[0].jobs.values())[earlier:]
    assert all(job.removed for job in jobs), "nobody needs them any more"
    tables = [job.draft.table for job in jobs]
    assert len(tables) == 3
    assert len({table.packs for table in tables if table is not None}) == 1


def test_a_gradient_that_cannot_be_computed_ends_it_with_the_reason(client: Client) -> None:
    picked = models.model(
        [helper.make_node("Gather", ["w", "place"], ["picked"]), *NODES],
        [*INPUTS, ("place", models.NUMPY_TYPES["int64"], ["n"])],
        OUTPUTS,
        CONSTANTS,
    )
    places = np.zeros(40, np.int64)
    places[-1] = 99
    with pytest.raises(P2pfleetError) as caught:
        client.fit(picked, zeros(), {**line(), "place": places}, rounds=1, **PLAN)
    assert isinstance(caught.value, UnitFailed) or "cannot be run" in str(caught.value)
    assert "99" in str(caught.value)


class Interrupted:
    """A job during which its publisher loses patience."""

    def __init__(self, job: Job) -> None:
        self.terms = job.terms
        self.cancelled = False

    def results(self, *, final: bool) -> Iterator[Any]:
        """Nothing comes."""
        raise KeyboardInterrupt

    def cancel(self, collect=True) -> None:
        """Nobody wants it any more."""
        self.cancelled = True


@pytest.mark.parametrize("kept", [True, False])
def test_an_interrupted_round_goes_on_if_somebody_may_come_back_for_it(
    tmp_path: Path, kept: bool
) -> None:
    jobs: list[Interrupted] = []

    def publish(job: Job) -> Interrupted:
        jobs.append(Interrupted(job))
        return jobs[-1]

    compute = Volunteers(tmp_path, publish, "line", {}, kept=kept, learned=zeros())
    with pytest.raises(KeyboardInterrupt):
        compute(LEAST_SQUARES, {0: line()}, 1)
    assert jobs[0].cancelled is not kept
    assert jobs[0].terms["resume"] is kept, "it may be under way since the last time"


def test_terms_and_plans_that_mean_nothing_are_refused(client: Client) -> None:
    with pytest.raises(P2pfleetError, match="unknown job term 'quorun'"):
        client.fit(LEAST_SQUARES, zeros(), line(), rounds=1, **{"quorun": 2})  # type: ignore[arg-type]
    with pytest.raises(P2pfleetError, match="rounds cannot be 0"):
        client.fit(LEAST_SQUARES, zeros(), line(), rounds=0)
    with pytest.raises(P2pfleetError, match=r"model none.onnx cannot be read"):
        client.fit("none.onnx", zeros(), line(), rounds=1)
