"""What a job would take, from its first unit and from who is there."""

from __future__ import annotations

import msgspec
import pytest

from p2pfleet.core.model.job import Confidence, Effort, FixedQuorum, Limits
from p2pfleet.core.model.metering import MeterConfig
from p2pfleet.core.state.node.survey import Terms
from p2pfleet.jobs.submit.estimate import NetworkCapacity, estimate, shortfall
from p2pfleet.ports.sandbox import Execution
from tests.core.samples import ALICE, BOB, CAROL
from tests.core.state.node.test_offers import offer, publisher
from tests.spec.folders import Folder

FIRST = Execution(b"x" * 1_000, cpu_us=1_800_000, wall_ms=9_000)  # the machine was busy
FOUR = NetworkCapacity(slots=(1, 1, 2, 4), publishers=0, checks=None, cpu_w=10.0, told=True)
MANIFEST = msgspec.structs.replace(
    Folder().manifest,
    units=1_000, total_bytes=5_000_000, model_bytes=1_000_000, stop=FixedQuorum(2, 7),
)  # fmt: skip


def test_an_estimate_multiplies_the_first_unit() -> None:
    found = estimate(MANIFEST, FIRST, FOUR)
    assert (found["units"], found["unit_seconds"]) == (1_000, 1.8)
    assert (found["replicas"], found["executions"]) == (2, 2_000)
    assert found["cpu_hours"] == 1.0
    assert found["energy_kwh"] == 0.01
    assert found["seconds"] == 460, "250 on each core, with 30 ms for each beside it"
    # Twice the inputs, the model to four, the outputs once, and three copies of both.
    assert found["transfer_bytes"] == 33_000_000
    assert set(found["rests_on"]) == set(found) - {"units", "executions", "volunteers", "rests_on"}


def test_others_who_publish_get_their_share_of_the_time() -> None:
    busy = msgspec.structs.replace(FOUR, publishers=2)
    assert estimate(MANIFEST, FIRST, busy)["seconds"] == 1_400


def test_tiny_units_take_what_it_costs_to_settle_them() -> None:
    tiny = Execution(b"", cpu_us=0, wall_ms=1)
    assert estimate(MANIFEST, tiny, msgspec.structs.replace(FOUR, slots=(8,) * 8))["seconds"] == 33


def test_nobody_there_means_that_the_time_is_unknown() -> None:
    found = estimate(MANIFEST, FIRST, msgspec.structs.replace(FOUR, slots=()))
    assert found["seconds"] is None
    assert found["rests_on"]["seconds"] == "no volunteer is connected now"


def test_known_volunteers_are_needed_less_often() -> None:
    sure = msgspec.structs.replace(MANIFEST, stop=Confidence(1_000_000, 100_000, 11))
    strangers = estimate(sure, FIRST, FOUR)["replicas"]
    known = estimate(sure, FIRST, msgspec.structs.replace(FOUR, checks=1_000))["replicas"]
    assert (strangers, known) == (4, 1)


def test_no_more_than_the_budget_is_reckoned_with() -> None:
    short = msgspec.structs.replace(MANIFEST, effort=Effort(budget=600))
    assert estimate(short, FIRST, FOUR)["executions"] == 600


@pytest.mark.parametrize(
    ("large", "seconds", "kind", "words"),
    [
        (0, None, "warnings", "no volunteer can take the job now; 3 connected: 3 allow at most"),
        (1, 3_700, "warnings", "1 can take the job; a unit needs 2"),
        (2, 1_800, "notes", "1 allows at most 2,048 MiB, 2 can take the job"),
        (3, 1_200, "", ""),
    ],
)
def test_only_volunteers_that_can_take_the_job_count(
    large: int, seconds: int | None, kind: str, words: str
) -> None:
    offers = [offer(memory_bytes=2**33)] * large + [offer()] * (3 - large)
    bench, _ = publisher(dict(zip((ALICE, BOB, CAROL), offers, strict=True)))
    terms = Terms(msgspec.structs.replace(MANIFEST, limits=Limits(2**32, 1_000, 1_000)))
    network = NetworkCapacity.of(bench.node, terms, MeterConfig(), bench.now)
    found, lacking = estimate(terms.manifest, FIRST, network), shortfall(terms.manifest, network)
    assert (found["seconds"], found["volunteers"]) == (seconds, large)
    told = {key: lacking[key] for key in ("warnings", "notes") if lacking[key]}
    assert list(told) == ([kind] if kind else [])
    assert all(words in text and "--memory-mb 2048" in text for (text,) in told.values())
