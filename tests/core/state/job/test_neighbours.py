"""Jobs that are left to the volunteers that are connected to the publisher."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.state.job import neighbours
from p2pfleet.core.state.job.neighbours import SHORT, STANDBY_MS, UPLOAD_BOUND
from tests.core.bench import Bench, only
from tests.core.samples import ALICE, BOB, PAULA, manifest, peer, seal, unseal

PHOTOS = {"units": 460, "unit_ms": 3_800, "total_bytes": 2**31}
SENTENCES = {"units": 2_560, "unit_ms": 20_000, "total_bytes": 344 * 10**6}
FEW_SENTENCES = {"units": 474, "unit_ms": 3_700, "total_bytes": 12 * 10**6}


@pytest.mark.parametrize(
    ("job", "connected", "mbit", "expected"),
    [
        (PHOTOS, 24, 20, UPLOAD_BOUND),
        (PHOTOS, 23, 20, (1, 23)),
        (PHOTOS, 24, 1_000, SHORT),
        (FEW_SENTENCES, 50, 20, SHORT),
        ({**FEW_SENTENCES, "total_bytes": 2**20}, 50, 20, (3, 50)),
        ({**FEW_SENTENCES, "units": 47}, 50, 20, (2, 50)),
        (SENTENCES, 47, 20, (10, 47)),
        (SENTENCES, 50, 20, (12, 50)),
    ],
)
def test_the_plan_follows_from_the_line_and_the_neighbours(job, connected, mbit, expected):
    upload_ms = neighbours.upload_ms(job["total_bytes"], mbit)
    found = neighbours.plan(connected, [4] * connected, job["units"], job["unit_ms"], 2, upload_ms)
    assert found == expected


@pytest.mark.parametrize("plan", [UPLOAD_BOUND, SHORT])
def test_no_other_job_has_these_plans_by_chance(plan):
    assert neighbours.for_all(*plan) == (plan.shards, plan.crowd - 1)
    units = plan.shards * 16
    assert neighbours.plan(plan.crowd, [], units, 1, 2, 1.0) == (plan.shards, plan.crowd - 1)


def planned(plan, total_bytes=2**30):
    terms = manifest(units=100, shards=plan[0])
    return replace(terms, total_bytes=total_bytes, trust=replace(terms.trust, crowd=plan[1]))


def heard_of(terms, *connected):
    bench, sealed = Bench(slots=4), unseal(seal(terms))
    bench.meet(*connected)
    opens = bool(only(ef.OpenJob, bench.tell(ev.ManifestReceived(BOB, sealed))))
    return bench, bench.node.jobs[sealed.job], opens


@pytest.mark.parametrize("plan", [UPLOAD_BOUND, SHORT])
def test_a_volunteer_stands_by_and_says_why_until_it_meets_the_publisher(plan):
    bench, job, opens = heard_of(planned(plan), BOB)
    assert not opens
    assert not only(ef.OpenJob, bench.meet(peer("another volunteer")) + bench.wait(10_000))
    assert "enough volunteers" in job.reason
    assert only(ef.OpenJob, bench.meet(PAULA))
    assert not job.reason


def test_other_jobs_are_opened_at_once():
    assert heard_of(planned((2, 63)), BOB)[2]
    assert heard_of(planned(SHORT, total_bytes=2**20), BOB)[2]


def test_those_that_stand_by_join_evenly_over_time():
    terms = planned(SHORT)
    waits = [neighbours.standby_ms(terms, peer(str(number))) for number in range(1_000)]
    assert max(waits) < STANDBY_MS
    assert 70 < sum(wait < STANDBY_MS / 10 for wait in waits) < 130
    salted = (replace(terms, salt=number.to_bytes(16)) for number in range(10_000))
    soon = next(one for one in salted if 5_000 < neighbours.standby_ms(one, ALICE) < 60_000)
    bench, _, opens = heard_of(soon, BOB)
    assert not opens
    assert not only(ef.OpenJob, bench.wait(neighbours.standby_ms(soon, ALICE) - 1))
    assert only(ef.OpenJob, bench.wait(1))


@pytest.mark.parametrize(("plan", "slots"), [(UPLOAD_BOUND, 1), (SHORT, 4)])
def test_a_neighbour_gives_an_upload_bound_job_one_slot(plan, slots):
    bench, job, _ = heard_of(planned(plan), BOB, PAULA)
    bench.tell(ev.JobOpened(job.id))
    assert job.volunteer.slots == slots
    bench.tell(ev.SlotsChanged(job.id, 4))
    assert job.volunteer.slots == slots
