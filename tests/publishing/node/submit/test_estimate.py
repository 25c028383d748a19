"""Test the estimate of a job's cost from its first unit and the available volunteers."""

from __future__ import annotations

import random
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from p2pfleet.adapters.store import FilePacks
from p2pfleet.cli.jobs.estimate import estimate_lines
from p2pfleet.core.model.decoding import Decoding
from p2pfleet.core.model.job import PLAIN, Confidence, Effort, FixedQuorum, Limits, Trust
from p2pfleet.core.model.metering import MeterConfig
from p2pfleet.core.model.rows import RowLayout
from p2pfleet.core.state.node.survey import JobNeeds
from p2pfleet.core.wire.messages import Manifest
from p2pfleet.ports.sandbox import Execution
from p2pfleet.publishing.node.submit.estimate import NetworkCapacity, estimate, with_offers
from p2pfleet.publishing.node.submit.estimate.line import Line, Shrinking
from p2pfleet.publishing.node.submit.submitter import told_of
from p2pfleet.runtime.uploads import LineRate
from p2pfleet.system import Memory
from tests.core.samples import ALICE, BOB, CAROL
from tests.spec.folders import Folder
from tests.support.core.offers import offer, publisher

FIRST = Execution(b"x" * 1_000, cpu_us=1_800_000, wall_ms=9_000)  # the machine was busy
FOUR = NetworkCapacity(slots=(1, 1, 2, 4), publishers=0, checks=None, cpu_w=10.0, told=True)
MANIFEST = msgspec.structs.replace(
    Folder().manifest,
    units=1_000, total_bytes=5_000_000, model_bytes=1_000_000, stop=FixedQuorum(2, 7),
    trust=Trust(audit_ppm=0),
)  # fmt: skip


def test_the_estimate_says_that_answers_count_at_their_limit() -> None:
    def basis(**decoding: int) -> str:
        options = msgspec.structs.replace(PLAIN, decoding=Decoding(16, **decoding))
        return estimate(MANIFEST, FIRST, FOUR, options=options)["rests_on"]["unit_seconds"]

    assert "token limit" in basis()
    assert "token limit" in basis(gap_ppm=0)


def test_each_host_adds_a_copy_of_the_model_and_inputs() -> None:
    hosted = msgspec.structs.replace(FOUR, hosts=2)
    assert estimate(MANIFEST, FIRST, hosted)["transfer_bytes"] == 33_000_000 + 2 * 6_000_000
    alone = msgspec.structs.replace(FOUR, slots=(), publisher_cores=1, hosts=1)
    assert estimate(MANIFEST, FIRST, alone)["transfer_bytes"] == 6_000_000


def test_an_estimate_multiplies_the_first_unit() -> None:
    found = estimate(MANIFEST, FIRST, FOUR)
    assert (found["units"], found["unit_seconds"]) == (1_000, 1.8)
    assert (found["replicas"], found["executions"]) == (2, 2_000)
    assert found["cpu_hours"] == 1.0
    assert found["energy_kwh"] == 0.01
    assert found["seconds"] == 460, "250 on each core, with 30 ms for each beside it"
    # Twice the inputs, the model to four, the outputs once, and three copies of both.
    assert found["transfer_bytes"] == 33_000_000
    unexplained = {"units", "rows", "executions", "volunteers", "quorums", "rests_on"}
    unexplained |= {"own_cores", "own_share"}
    assert set(found["rests_on"]) == set(found) - unexplained


@pytest.mark.parametrize(("step", "audits"), [(1, 20), (0, 200)])
def test_an_estimate_of_a_table_bounds_its_rows(step: int, audits: int) -> None:
    manifest = msgspec.structs.replace(MANIFEST, trust=Trust(audit_ppm=20_000))
    found = estimate(manifest, FIRST, FOUR, layout=RowLayout((10,) * 1_000, step=step))
    assert (found["rows"], found["audits"], found["wrong_share_max"]) == (10_000, audits, 0.015)


def audited(units: int, ppm: int | None = None) -> Manifest:
    trust = Trust(audit_ppm=10**6 // 24 if ppm is None else ppm)
    return msgspec.structs.replace(MANIFEST, units=units, trust=trust)


def test_quorum_1_takes_half_the_time_for_the_same_bound() -> None:
    found = estimate(audited(2_000), FIRST, FOUR)
    same = {"audits": 84, "wrong_share_max": 0.036}
    assert found["quorums"] == [
        {"quorum": 2, "executions": 4_000, "seconds": 920, **same},
        {"quorum": 1, "executions": 2_000, "seconds": 460, **same},
    ]
    assert (found["seconds"], found["wrong_share_max"]) == (920, 0.036)
    two, one = estimate_lines(found)[-2:]
    assert two == "quorum 2   about 15 min 20 s, 4000 executions, under 3.6 % wrong"
    assert one.startswith("quorum 1   about 7 min 40 s, 2000 executions, under 3.6 % wrong")
    assert "get through up to the bound" in one


def test_one_volunteer_gives_a_time_only_for_quorum_1() -> None:
    found = estimate(audited(2_000), FIRST, msgspec.structs.replace(FOUR, slots=(8,)))
    assert [one["seconds"] for one in found["quorums"]] == [None, 460]
    assert "quorum 2   too few volunteers" in estimate_lines(found)[-2]


@pytest.mark.parametrize(("auditors", "seconds"), [(1, 160), (2, 76), (64, 67)])
def test_no_job_is_faster_than_its_audits(auditors: int, seconds: int) -> None:
    crowd = msgspec.structs.replace(FOUR, slots=(1,) * 500, auditors=auditors)
    found = estimate(audited(2_000), FIRST, crowd)
    assert [one["seconds"] for one in (found, *found["quorums"])] == [seconds] * 3


@pytest.mark.parametrize(("memory_gib", "auditors"), [(1, 1), (6, 4), (64, 8)])
def test_audits_use_the_cores_that_memory_allows(monkeypatch, memory_gib, auditors):
    module = "p2pfleet.publishing.node.submit.estimate.forecast"
    monkeypatch.setattr(f"{module}.usable_cores", lambda: 8)
    monkeypatch.setattr("p2pfleet.system.usable_memory", lambda: Memory(memory_gib * 2**30, 0))
    bench, _ = publisher({})
    terms = JobNeeds(msgspec.structs.replace(MANIFEST, limits=Limits(2**30, 1_000, 1_000)))
    assert NetworkCapacity.of(bench.node, terms, MeterConfig(), bench.now).auditors == auditors


@pytest.mark.parametrize(
    ("ppm", "ratchet", "bound", "words"),
    [
        (0, False, None, "no error bound"),
        (500, False, None, "no error bound"),
        (10_000, False, 0.16, "under 16 % wrong"),
        (10_000, True, 0.22, "under 22 % wrong"),
        (1_000_000, False, 0, "every result checked here"),
    ],
)
def test_the_bound_is_the_one_that_the_job_would_print(
    ppm: int, ratchet: bool, bound: float | None, words: str
) -> None:
    found = estimate(audited(2_000, ppm), FIRST, FOUR, ratchet=ratchet)
    assert found["wrong_share_max"] == bound
    assert all(words in line for line in estimate_lines(found)[-3:])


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
    terms = JobNeeds(msgspec.structs.replace(MANIFEST, limits=Limits(2**32, 1_000, 1_000)))
    network = NetworkCapacity.of(bench.node, terms, MeterConfig(), bench.now)
    found = with_offers(
        estimate(terms.manifest, FIRST, network), told_of([]), terms.manifest, network
    )
    assert (found["seconds"], found["volunteers"]) == (seconds, large)
    told = {key: found[key] for key in ("warnings", "notes") if found[key]}
    assert list(told) == ([kind] if kind else [])
    assert all(words in text and "--memory-mb 2048" in text for (text,) in told.values())


HOME = Line(20, "measured")
LAPTOP = msgspec.structs.replace(FOUR, slots=(4,) * 50, auditors=8, line=HOME)


@pytest.mark.parametrize(
    ("job", "network", "outputs", "seconds", "limit"),
    [
        ({}, {"slots": (4, 4)}, 0, 460, "volunteers"),
        ({}, {}, 0, 34, "publisher"),
        ({"total_bytes": 10**9}, {}, 0, 440, "upload"),  # 1.1 GB at 2.5 MB/s
        ({"total_bytes": 10**9}, {"line": Line()}, 0, 33, "publisher"),
        ({"model_bytes": 10**9}, {}, 0, 470, "model"),
        ({}, {}, 10**6, 84, "download"),
        ({"trust": Trust(audit_ppm=500_000)}, {}, 0, 120, "audits"),
    ],
)
def test_the_slowest_resource_sets_the_time_and_is_named(job, network, outputs, seconds, limit):
    first = msgspec.structs.replace(FIRST, outputs=bytes(outputs))
    found = estimate(
        msgspec.structs.replace(MANIFEST, **job), first, msgspec.structs.replace(LAPTOP, **network)
    )
    assert (found["seconds"], found["limited_by"]) == (seconds, limit)
    assert (found["seconds_alone"], found["own_share"]) == (220, 0)
    assert f"limited by {found['rests_on']['limited_by']}" in estimate_lines(found)


@pytest.mark.parametrize(
    ("job", "slots", "seconds", "own_share", "limit"),
    [
        ({}, (), 220, 1, "own_cores"),
        ({}, (4,), 220, 1, "own_cores"),  # no quorum
        ({}, (8, 8), 110, 0.51, "volunteers"),
        ({"total_bytes": 10**9}, (4,) * 50, 150, 0.66, "upload"),
        ({"model_bytes": 10**9}, (4,) * 50, 220, 1, "model"),
    ],
)
def test_with_its_own_cores_a_job_is_never_slower_than_alone(job, slots, seconds, own_share, limit):
    network = msgspec.structs.replace(LAPTOP, slots=slots, publisher_cores=8)
    found = estimate(msgspec.structs.replace(MANIFEST, **job), FIRST, network)
    assert (found["seconds"], found["limited_by"]) == (seconds, limit)
    assert found["own_share"] == own_share
    assert found["executions"] == pytest.approx(1_000 * (2 - own_share), abs=5)
    assert (found["wrong_share_max"] == 0) == (own_share == 1)


def test_preparation_counts_and_can_be_the_limit() -> None:
    found = estimate(MANIFEST, FIRST, LAPTOP, prepared_s=500)
    assert (found["seconds"], found["seconds_alone"]) == (530, 720)
    assert found["limited_by"] == "preparation"
    assert estimate(MANIFEST, FIRST, LAPTOP, prepared_s=500, overlapped_s=490)["seconds"] == 500
    alone = msgspec.structs.replace(LAPTOP, slots=(), publisher_cores=8)
    assert estimate(MANIFEST, FIRST, alone, prepared_s=500, overlapped_s=490)["seconds"] == 720


def test_the_bytes_on_the_line_are_sampled_over_the_whole_job(tmp_path: Path) -> None:
    packs, noise = FilePacks(tmp_path, 2**30, 0), random.Random(0).randbytes(2**20)
    model, pack = packs.add(noise), packs.add(bytes(3 * 2**20) + noise)
    units = [SimpleNamespace(pack=0, offset=at * 2**16, length=2**16) for at in range(64)]
    job = SimpleNamespace(
        manifest=SimpleNamespace(model=model, model_bytes=len(noise)),
        options=PLAIN,
        table=SimpleNamespace(packs=[pack], units=units),
    )
    assert Shrinking.of(job, packs, HOME) == pytest.approx((1, 0.25), abs=0.01)
    assert Shrinking.of(job, packs, Line(1_000, "given")) == (1, 1), "too fast to compress"
    packs.close()
    large = msgspec.structs.replace(MANIFEST, total_bytes=10**9)
    assert estimate(large, FIRST, LAPTOP, shrinking=Shrinking(1, 0.25))["seconds"] == 110


@pytest.mark.parametrize(
    ("given", "remembered", "words"),
    [
        (5, 40, "5 Mbit/s up  (upload as you gave it"),
        (None, 40, "40 Mbit/s up  (upload measured in an earlier job, on 2027-01-1"),
        (None, 0, "20 Mbit/s up  (upload assumed"),
    ],
)
def test_the_estimate_says_where_its_upload_rate_comes_from(given, remembered, words) -> None:
    line = Line.of(given, LineRate(remembered, 1_800_010_000_000))
    text = "\n".join(
        estimate_lines(estimate(MANIFEST, FIRST, msgspec.structs.replace(FOUR, line=line)))
    )
    assert words in text
    assert ("--upload-mbit" in text) == (line.source == "assumed")
    assert "e+0" not in text
