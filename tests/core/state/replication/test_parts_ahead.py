"""With a host, a task publishes many parts, and every node keeps to a few of them."""

import pytest
from msgspec.structs import replace

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.rules.shards import count_for
from p2pfleet.core.rules.terms import TRUSTED_STOP
from p2pfleet.core.state.node.fleet_rate import FleetRate
from p2pfleet.core.state.node.outlook import outlook
from p2pfleet.core.wire import messages as ms
from tests.core.bench import only
from tests.core.samples import (
    ALICE,
    BOB,
    CAROL,
    GOOD,
    PAULA,
    WALL_MS,
    Poll,
    manifest,
    seal,
    snapshot,
    unseal,
)
from tests.support.core.custody import arrive
from tests.support.core.hosts import HOST, SECOND, greet, hosting, meet, member, opened, states

GIB, HOUR_MS = 2**30, 3_600_000


def part(bench, number, units=10):
    terms = manifest(name=f"task (part {number})", units=units, issued_ms=WALL_MS + number)
    sealed = unseal(seal(replace(terms, total_bytes=1_000)))
    bench.tell(ev.ManifestReceived(PAULA, sealed))
    return sealed.job


def report(bench, finished=(), room=1_000 * GIB, volunteers=0, sender=HOST):
    jobs = bench.node.jobs.values()
    rows = tuple(ms.HostedJob(j.id, 0 if j.id in finished else j.manifest.units) for j in jobs)
    return bench.tell(ev.HostStateReceived(sender, ms.HostState(room, volunteers, rows, None)))


def open_all(bench, ms=1_000):
    """Open what the volunteer asks for, and return the numbers of its open parts."""
    for _ in range(4):
        bench.wait(ms // 4)
        for job in list(bench.node.jobs.values()):
            if job.volunteer.opening:
                bench.tell(ev.JobOpened(job.id))
    return [n for n, job in enumerate(bench.node.jobs.values(), 1) if job.joined]


def volunteer(parts=60):
    bench = member(CAROL, slots=1)
    greet(bench, HOST)
    meet(bench, PAULA, ALICE, BOB)
    return bench, [part(bench, number) for number in range(1, parts + 1)]


def test_a_volunteer_opens_two_parts_and_skips_those_that_the_host_calls_finished():
    bench, parts = volunteer()
    assert open_all(bench) == [1, 2]
    report(bench, parts[:40], sender=ALICE)
    assert open_all(bench) == [1, 2]
    told = report(bench, parts[:40])
    assert open_all(bench) == [41, 42]
    assert [(one.job, one.keep) for one in only(ef.ShutJob, told)] == [(j, True) for j in parts[:2]]
    assert len(only(ef.OpenJob, bench.effects)) == 4
    bench.tell(ev.WantedReceived(PAULA, parts[0], (3,)))
    assert 1 in open_all(bench, 20_000)


def test_a_volunteer_goes_on_if_earlier_parts_have_no_work_for_it():
    bench, parts = volunteer(6)
    open_all(bench)
    for job in parts[:2]:
        bench.node.jobs[job].volunteer.selector.refused.update(dict.fromkeys(range(10), True))
        bench.node.jobs[job].volunteer.held.clear()
    assert open_all(bench, 30_000) == [1, 2, 3, 4]


@pytest.mark.parametrize("away", [False, True])
def test_newcomers_do_not_spend_the_night_on_units_that_only_wait_for_a_check(away):
    bench = member(CAROL, slots=1)
    meet(bench, ALICE, BOB, *([] if away else [PAULA]))
    job = opened(bench, units=1, stop=TRUSTED_STOP).job
    known = bench.node.jobs[job]
    known.volunteer.leases.give_back(known.settlement, list(known.volunteer.held))
    known.volunteer.listens_until = bench.now + 5_000
    bench.tell(ev.SnapshotReceived(ALICE, snapshot({HOST: 11})))
    bench.hear(*Poll(job).closed({who: {0: GOOD} for who in (ALICE, BOB)}))
    assert bool(only(ef.Execute, bench.wait(20_000))) != away


def test_a_volunteer_opens_every_part_whose_inputs_a_leaving_publisher_wants_copied():
    bench, parts = volunteer(6)
    for job in parts:
        bench.tell(ev.PublisherLeaving(job, PAULA))
    assert open_all(bench, 8_000) == [1, 2, 3, 4, 5, 6]


def test_the_word_of_a_lost_host_does_not_last():
    bench, parts = volunteer(1)
    report(bench, parts)
    bench.tell(ev.PeerDisconnected(HOST))
    assert open_all(bench, 200_000) == []
    assert open_all(bench, 200_000) == [1]


def test_a_job_is_finished_only_while_the_host_has_its_outputs_and_nothing_is_wanted():
    bench, job, poll = hosting(units=1)
    assert states(greet(bench, CAROL, "volunteer"), CAROL)[0].jobs == (ms.HostedJob(job, 1),)
    bench.hear(*poll.closed({who: {0: GOOD} for who in (ALICE, BOB)}))
    told = bench.wait(30_000)
    assert states(told, CAROL) == []
    arrive(bench, job, told)
    assert [one.jobs[0].open for one in states(bench.wait(30_000), CAROL)] == [0]
    bench.tell(ev.WantedReceived(PAULA, job, (0,)))
    assert [one.jobs[0].open for one in states(bench.wait(30_000), CAROL)] == [1]


def test_a_host_offers_no_more_room_than_its_file_system_has():
    bench = member(HOST)
    assert states(greet(bench, PAULA), PAULA)[0].room_bytes == 7.5 * GIB
    bench.tell(ev.DiskMeasured(GIB))
    assert states(bench.wait(10_000), PAULA)[0].room_bytes == GIB


def publisher():
    bench = member(PAULA)
    greet(bench, HOST)
    return bench


def publish_ahead(bench, unit_ms=HOUR_MS, units=1_000, **host):
    """Publish parts while the task wants some; return the outlook then."""
    jobs = bench.node.jobs
    while (found := outlook(bench.node, jobs)).wants_part:
        bench.tell(ev.CostsKnown(part(bench, len(jobs) + 1, units), unit_ms, 98_000))
        report(bench, **host)
    return found


@pytest.mark.parametrize(
    ("rate", "how", "parts", "limit"),
    [
        (FleetRate(), {}, 5, ""),  # a day of 200 cores
        (FleetRate(cores=3), {"volunteers": 100}, 10, ""),
        (FleetRate(cores=500), {}, 18, ""),
        (FleetRate(cores=100, steady=True), {"volunteers": 100}, 4, ""),
        (FleetRate(cores=500), {"room": 1_300_000_000}, 6, "host_disk"),
        (FleetRate(cores=500), {"unit_ms": 1}, 96, "jobs"),
    ],
)
def test_a_task_publishes_a_day_ahead_within_the_limits(rate, how, parts, limit):
    bench = publisher()
    bench.node.rate = rate
    found = publish_ahead(bench, **how)
    assert (len(bench.node.jobs), found.limit, found.lacking_bytes) == (parts, limit, 0)


def test_the_own_disk_limits_it_too_and_a_host_without_room_shows():
    bench = publisher()
    bench.tell(ev.DiskMeasured(GIB))
    assert (publish_ahead(bench).limit, len(bench.node.jobs)) == ("own_disk", 2)
    report(bench, room=150_000_000)
    assert outlook(bench.node, bench.node.jobs).lacking_bytes == 250_000_000


def test_a_silent_host_does_not_hide_that_another_lacks_room():
    bench = member(PAULA, HOST, SECOND)
    greet(bench, HOST)
    meet(bench, SECOND)
    jobs = [part(bench, number, 1_000) for number in (1, 2)]
    for job in jobs:
        bench.tell(ev.CostsKnown(job, 1, 98_000))
    report(bench, room=150_000_000)
    found = outlook(bench.node, jobs)
    assert (found.limit, found.lacking_bytes, found.at_host) == ("host_disk", 250_000_000, False)
    assert found.need_bytes == 400_002_000
    bench.tell(ev.InputsKnown(jobs[0], ()))
    inputs = tuple(sorted(bench.node.jobs[jobs[0]].custody.table.inputs))
    bench.hear(Poll(jobs[0])[HOST].says(ms.Keep(inputs)))
    assert outlook(bench.node, jobs).at_host


def test_the_publisher_loads_the_votes_part_by_part_and_computes_only_the_first():
    bench = publisher()
    meet(bench, ALICE, BOB)
    publish_ahead(bench, HOUR_MS // 16, 16_000)
    jobs = list(bench.node.jobs.values())
    votes = [Poll(job.id).closed({who: {0: GOOD} for who in (ALICE, BOB)}) for job in jobs]

    def loaded():
        bench.wait(11_000)
        bench.hear(*(frame for frames in votes for frame in frames))
        return [job.settlement.votes for job in jobs]

    assert loaded() == [2, 2, 2, 0, 0]
    new = part(bench, 6)
    bench.tell(ev.SeriesContinued(new, jobs[-1].id, False))
    assert not only(ef.OpenJob, bench.tell(ev.OwnCoresSet(new, 1)))
    bench.tell(ev.CancelRequested(jobs[0].id))
    assert loaded() == [2, 2, 2, 2, 0]
    bench.tell(ev.PeerDisconnected(HOST))
    bench.wait(310_000)
    assert loaded() == [2] * 5


def test_the_volunteers_of_a_host_get_shards_before_they_have_written():
    bench = publisher()
    report(bench, volunteers=2_500)  # one of four hosts
    assert 24 * count_for(bench.node.crowd(), 8_000, 480_000) >= 10_000


def test_the_rate_leaves_out_the_wait_for_a_first_result_and_the_work_of_a_sleep():
    rate, left = FleetRate(), 10**12
    for step in range(100):
        left -= 70_000 * (step > 50)
        rate.sample({b"job": left}, 10_000 * step)
    assert (rate.cores, rate.steady) == (7, False)
    for step in range(200):
        rate.sample({b"job": left // 2 - 70_000 * step}, HOUR_MS + 10_000 * step)
        assert rate.cores == 7
    assert rate.steady


def test_a_host_that_cannot_write_calls_no_further_job_finished():
    bench, job, poll = hosting(units=1)
    bench.hear(*poll.closed({who: {0: GOOD} for who in (ALICE, BOB)}))
    arrive(bench, job, bench.wait(30_000))
    bench.tell(ev.DiskChanged("full"))
    assert states(greet(bench, CAROL, "volunteer"), CAROL)[0].jobs[0].open == 1
    bench.tell(ev.DiskChanged(""))
    assert states(bench.wait(30_000), CAROL)[0].jobs[0].open == 0
