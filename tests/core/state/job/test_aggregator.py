"""Aggregators deliver their shards' results, and the number of shards follows from the job."""

from __future__ import annotations

import pytest

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.ids import cid_from_sha256
from p2pfleet.core.model.job import FixedQuorum
from p2pfleet.core.rules import shards as rule
from p2pfleet.core.state.job.aggregator import ShardAggregator
from p2pfleet.core.state.job.anti_entropy import VISITED_SUMMARY_MS, FrameSync
from p2pfleet.core.state.job.shards import Shards
from p2pfleet.core.state.node.handlers.shards import peer_targets
from p2pfleet.core.state.publisher import publisher
from p2pfleet.core.state.publisher.publisher import REACH_MS
from p2pfleet.runtime.executor.batcher import IN_MEMORY_BYTES
from tests.core.bench import Bench, only, publishing
from tests.core.samples import (
    ALICE,
    BOB,
    CAROL,
    GOOD,
    PAULA,
    SAMPLE,
    Poll,
    digest,
    manifest,
    peer,
    seal,
    unseal,
)
from tests.support.core.shards import fleet

HOUR_MS = 3_600_000


@pytest.mark.parametrize(
    ("volunteers", "units", "unit_ms", "shards"),
    [
        (4, 9_000, 1_000, 1),
        (0, 8_640, 20_000, 32),
        (1, 1_440, 20_000, 6),
        (400, 10**6, HOUR_MS, 100),
        (48, 31, HOUR_MS, 1),
        (48, 32, 1_000, 2),
        (48, 1_000, 1_000, 3),
        (48, 24_000, 1_000, 5),
        (48, 10**6, 1_000, 32),
        (10**6, 10**6, 0, 4_096),
    ],
)
def test_shards_are_sized_by_the_volunteers_seen_and_by_the_job(volunteers, units, unit_ms, shards):
    assert rule.count_for(volunteers, units, unit_ms) == shards


def test_the_publisher_visits_only_shards_whose_deliveries_are_overdue():
    shards = Shards.create(PAULA, manifest(units=40, shards=4), 0)

    def visited(now, lacking=()):
        wants = shards.visit(SAMPLE.job, lambda s: s != 3, lambda s: False, now, dict(lacking))
        assert wants[-1].callers
        return shards.visited

    assert visited(5_000) == []
    shards.delivered_at[1] = 9_000
    assert visited(10_000) == [0, 2], "shard 3 has nothing left to certify"
    assert visited(15_000, {1: [ALICE], 3: [ALICE]}) == [0, 1, 2, 3]


def test_an_aggregator_calls_in_its_slot_and_not_at_the_nodes_next_look_around():
    bench = Bench()
    bench.meet(BOB)
    sealed = unseal(seal(manifest(units=400, shards=40)))  # too many to stay with the publisher
    bench.tell(ev.ManifestReceived(BOB, sealed))
    bench.tell(ev.JobOpened(sealed.job))
    bench.wait(3_000)
    bench.node.targets_at = bench.now + 5_000
    bench.node.jobs[sealed.job].aggregator.call_at = bench.now + 1_234

    def calls(told):
        return any(
            PAULA in want.whom for each in only(ef.SetPeerTargets, told) for want in each.wants
        )

    assert not calls(bench.wait(1_233))
    assert calls(bench.wait(1))
    bench.meet(PAULA)
    told = bench.wait(1_000)
    assert only(ef.SetPeerTargets, told)
    assert not calls(told)


@pytest.mark.parametrize(("now", "call_at"), [(999, 1_000), (1_000, 6_000), (12_345, 16_000)])
def test_outputs_that_are_uncollected_during_a_call_go_with_the_next_slot(now, call_at):
    aggregator = ShardAggregator({0: True}, call_at=1_000)
    aggregator.connected(4, now)
    assert aggregator.call_at == call_at


@pytest.mark.parametrize("count", [3, 4])
def test_voters_give_a_certified_output_to_the_aggregators_only(count):
    cluster = fleet(1, 24, work_ms=1_000)
    job_id = cluster.publish("paula", units=200, shards=count)
    cluster.wait(6_000)
    given = set()
    for machine in cluster.machines.values():
        job = machine.node.jobs[job_id]
        for number, (output, _) in job.volunteer.answers.known.items() if job.volunteer else ():
            unit, shard = job.settlement.units[number], job.settlement.shard(number)
            members = list(job.shards.members.get(shard, ()))
            lowest = rule.reporters(job.manifest.salt, shard, [machine.node.me, *members])
            for other in {*members, peer("a stranger")} - {*unit.votes}:
                allowed = bool(machine.node.may_fetch(other, cid_from_sha256(output)))
                assert allowed == (count == 4 and unit.state == "certified" and other in lowest)
                given.add((unit.state, allowed))
    assert given >= {("open", False), ("certified", False), ("certified", count == 4)}


def single_votes(cut=lambda a, b: False):
    """Return a running job of four shards, in which each output has one voter."""
    cluster = fleet(1, 12, work_ms=10_000)
    cluster.partition(cut)
    job = cluster.publish("paula", units=400, shards=4, stop=FixedQuorum(1, 5))
    cluster.wait(45_000)
    return cluster, job


def copied(cluster, job):
    """Return the voters of the outputs that other volunteers keep."""
    jobs = [one.node.jobs[job] for one in cluster.machines.values() if one.node]
    return {
        voter
        for one in jobs
        for output in one.custody.copies.mine
        for voter in one.custody.table.voters(one.settlement, output)
    }


def test_outputs_are_collected_only_from_voters_that_the_publisher_is_not_connected_to():
    hidden = [f"volunteer {number}" for number in range(3)]
    cluster, job = single_votes(lambda a, b: "paula" in (a, b) and (a in hidden or b in hidden))
    settlement = cluster["paula"].node.jobs[job].settlement
    assert 0 < len(copied(cluster, job)) < 6
    assert not cluster["paula"].node.jobs[job].publisher.failures
    assert settlement.count("settled") > 24


def test_outputs_with_one_voter_are_copied_once_the_publisher_sleeps():
    cluster, job = single_votes()
    assert not copied(cluster, job)
    cluster.kill("paula")
    cluster.wait(15_000)
    assert len(copied(cluster, job)) >= 8, "all but the aggregators"
    cluster.wait(240_000)
    assert len(copied(cluster, job)) >= 11, "all but one that is alone in its shard"


def test_one_peers_large_outputs_do_not_fill_the_download_slots():
    bench, job, poll = publishing((), units=12, output_bytes=2**21, stop=FixedQuorum(1, 5))
    for unit, who in enumerate([ALICE] * 8 + [BOB] * 2 + [CAROL] * 2):
        bench.hear(*poll.closed({who: {unit: digest(str(unit))}}, length=IN_MEMORY_BYTES + 1))
    asked = only(ef.Fetch, bench.effects)
    assert [each.sources[0] for each in asked] == [ALICE] * 4 + [BOB, CAROL]
    bench.tell(ev.BlobFailed(job, asked.pop(4).ref, "reset"))
    asked += only(ef.Fetch, bench.tell(ev.Tick()))
    assert asked[5].sources == (BOB,)
    for each in asked:
        asked += only(ef.Fetch, bench.tell(ev.BlobArrived(job, each.ref)))
    assert len(asked) == 11


def fetching(kept_by=()):
    """A publisher of four shards that has begun to fetch an output from Alice and Bob."""
    bench, job, _ = publishing((), units=40, shards=4)
    unit = rule.units_of(bench.settlement().manifest.salt, 40, 4, 0)[0]
    bench.hear(*Poll(job).closed({who: {unit: GOOD} for who in (ALICE, BOB)}))
    (fetch,) = only(ef.Fetch, bench.effects)
    for one in kept_by:
        bench.node.jobs[job].custody.table.claimed.setdefault(GOOD, {})[one] = True
    return bench, bench.node.jobs[job], fetch


def test_the_publisher_stays_connected_to_a_peer_that_has_outputs_for_it():
    bench, job, fetch = fetching(kept_by=[CAROL])

    def kept():
        targets = peer_targets(job, bench.node.membership.here, bench.now)
        return {one for target in targets if not target.peers for one in target.here}

    for voter in (ALICE, BOB):
        bench.tell(ev.PeerDisconnected(voter))
    assert kept() == {CAROL}
    bench.tell(ev.BlobArrived(job.id, fetch.ref))
    assert kept() == set()


@pytest.mark.parametrize(
    ("gone", "waited_ms", "failures"),
    [((ALICE, BOB), 0, {}), ((ALICE,), 0, {GOOD: 1}), ((ALICE, BOB), REACH_MS, {GOOD: 1})],
)
def test_a_fetch_whose_sources_were_disconnected_is_no_failure_at_first(gone, waited_ms, failures):
    bench, job, fetch = fetching()
    for voter in gone:
        bench.tell(ev.PeerDisconnected(voter))
    job.publisher.unreached[GOOD] = bench.now - waited_ms
    bench.tell(ev.BlobFailed(job.id, fetch.ref, "the connection was closed"))
    assert job.publisher.failures == failures


@pytest.mark.parametrize(("shards", "fetches"), [(1, 20), (2, 16)])
def test_where_connections_change_few_outputs_are_requested_at_once(shards, fetches, monkeypatch):
    monkeypatch.setattr(publisher, "QUEUED_BYTES", 1)
    bench, job, _ = publishing((), units=20 * shards, shards=shards)
    poll = Poll(job)
    for unit in rule.units_of(bench.settlement().manifest.salt, 20 * shards, shards, 0):
        said = {who: {unit: digest(str(unit))} for who in (ALICE, BOB)}
        bench.hear(*poll.closed(said))
    asked = only(ef.Fetch, bench.effects)
    assert len(asked) == fetches
    more = only(ef.Fetch, bench.tell(ev.BlobArrived(job, asked[0].ref)))
    assert len(more) == min(1, 20 - fetches)


def test_the_publisher_asks_for_frames_less_often_while_the_answers_repeat():
    bench, job, _ = publishing((), units=40, shards=4)
    job = bench.node.jobs[job]
    sync = FrameSync()

    def pause(repeated):
        for _ in range(repeated):
            sync.heard(new=False)
        now = sync.round_at
        sync.periodic(job, (), now)
        return (sync.due_at - now) / VISITED_SUMMARY_MS

    assert [pause(repeated) for repeated in (0, 100, 100, 0, 0, 0, 0)] == [1, 2, 4, 3, 2, 1, 1]
