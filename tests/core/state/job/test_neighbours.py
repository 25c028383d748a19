"""Jobs that are left to the volunteers that are connected to the publisher."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.state.job import neighbours
from p2pfleet.core.state.job.neighbours import EVERYBODY, NEIGHBOURS, ONE_SLOT_EACH, STANDBY_MS
from tests.core.bench import Bench, only
from tests.core.samples import ALICE, BOB, PAULA, manifest, peer, seal, unseal

PHOTOS = {"units": 460, "unit_ms": 3_800, "total_bytes": 2**31}
SENTENCES = {"units": 2_560, "unit_ms": 20_000, "total_bytes": 344 * 10**6}
FEW_SENTENCES = {"units": 474, "unit_ms": 3_700, "total_bytes": 12 * 10**6}


@pytest.mark.parametrize(
    ("job", "connected", "own_cores", "mbit", "expected"),
    [
        (PHOTOS, 24, 8, 20, (2, ONE_SLOT_EACH)),
        (PHOTOS, 23, 8, 20, (1, EVERYBODY)),
        (PHOTOS, 24, 8, 1_000, (2, NEIGHBOURS)),
        (PHOTOS, 0, 12, 20, (1, NEIGHBOURS)),
        (FEW_SENTENCES, 50, 0, 20, (3, NEIGHBOURS)),
        ({**FEW_SENTENCES, "total_bytes": 2**20}, 50, 0, 20, (3, EVERYBODY)),
        ({**FEW_SENTENCES, "units": 31}, 50, 0, 20, (1, EVERYBODY)),
        (SENTENCES, 50, 8, 20, (10, EVERYBODY)),
    ],
)
def test_the_plan_follows_from_line_cores_and_neighbours(job, connected, own_cores, mbit, expected):
    supply = neighbours.Supply(connected, [4] * connected, own_cores, mbit)
    assert neighbours.plan(supply, replicas=2, **job) == (expected[0], connected, expected[1])


@pytest.mark.parametrize(
    ("step_ms", "met", "crowd"), [(NEIGHBOURS, 51, 512), (NEIGHBOURS, 50, 49), (EVERYBODY, 51, 50)]
)
def test_a_job_for_the_neighbours_hides_a_network_that_may_be_large(step_ms, met, crowd):
    bench = Bench(PAULA, slots=0)
    bench.meet(*(peer(str(number)) for number in range(met)))
    bench.tell(ev.PeerDisconnected(peer("0")))
    bench.tell(ev.ManifestReceived(PAULA, unseal(seal(planned(step_ms)))))
    assert bench.node.crowd() == crowd


def planned(step_ms):
    terms = manifest(units=100, shards=2)
    return replace(terms, trust=replace(terms.trust, step_ms=step_ms))


def heard_of(terms, *connected):
    bench, sealed = Bench(slots=4), unseal(seal(terms))
    bench.meet(*connected)
    opens = bool(only(ef.OpenJob, bench.tell(ev.ManifestReceived(BOB, sealed))))
    return bench, bench.node.jobs[sealed.job], opens


@pytest.mark.parametrize("plan", [ONE_SLOT_EACH, NEIGHBOURS])
def test_a_volunteer_stands_by_and_says_why_until_it_meets_the_publisher(plan):
    bench, job, opens = heard_of(planned(plan), BOB)
    assert not opens
    assert not only(ef.OpenJob, bench.meet(peer("another volunteer")) + bench.wait(10_000))
    assert "connected to its publisher go first" in job.reason
    assert only(ef.OpenJob, bench.meet(PAULA))
    assert not job.reason


def test_a_visit_for_a_job_with_aggregators_makes_no_neighbour():
    bench, large, _ = heard_of(manifest(units=100, shards=4), BOB)
    bench.tell(ev.JobOpened(large.id))
    bench.tell(ev.ManifestReceived(BOB, unseal(seal(planned(NEIGHBOURS)))))
    assert not only(ef.OpenJob, bench.meet(PAULA))
    later = replace(planned(NEIGHBOURS), name="heard of while connected")
    assert only(ef.OpenJob, bench.tell(ev.ManifestReceived(PAULA, unseal(seal(later)))))


def test_other_jobs_are_opened_at_once():
    assert heard_of(planned(EVERYBODY), BOB)[2]


def test_those_that_stand_by_join_evenly_over_time():
    terms = planned(NEIGHBOURS)
    waits = [neighbours.standby_ms(terms, peer(str(number))) for number in range(1_000)]
    assert max(waits) < STANDBY_MS
    assert 70 < sum(wait < STANDBY_MS / 10 for wait in waits) < 130
    salted = (replace(terms, salt=number.to_bytes(16)) for number in range(10_000))
    soon = next(one for one in salted if 5_000 < neighbours.standby_ms(one, ALICE) < 60_000)
    bench, _, opens = heard_of(soon, BOB)
    assert not opens
    assert not only(ef.OpenJob, bench.wait(neighbours.standby_ms(soon, ALICE) - 1))
    assert only(ef.OpenJob, bench.wait(1))


@pytest.mark.parametrize(("plan", "slots"), [(ONE_SLOT_EACH, 1), (NEIGHBOURS, 4)])
def test_a_neighbour_gives_an_upload_bound_job_one_slot(plan, slots):
    bench, job, _ = heard_of(planned(plan), BOB, PAULA)
    bench.tell(ev.JobOpened(job.id))
    assert job.volunteer.slots == slots
    bench.tell(ev.SlotsChanged(job.id, 4))
    assert job.volunteer.slots == slots
