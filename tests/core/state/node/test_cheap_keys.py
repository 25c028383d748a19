"""Bounds on what fresh keys can do with Keep entries, jobs, frames, hearsay and key requests."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.ids import Digest, JobId, PeerId, cid_from_sha256
from p2pfleet.core.model.job import RunOptions, WeightBlob
from p2pfleet.core.rules import custody as rule
from p2pfleet.core.rules.shards import meeting_key
from p2pfleet.core.state.job import frames as logs
from p2pfleet.core.state.job.frames import AUTHORS_MAX, REPLY_FRAMES_MAX, FrameLog
from p2pfleet.core.state.job.shards import DOUBT_MS
from p2pfleet.core.state.node import job_registry
from p2pfleet.core.state.node.handlers import frames as handler
from p2pfleet.core.state.node.handlers.models import IDLE_MS, RETRY_MS
from p2pfleet.core.state.peers import membership
from p2pfleet.core.state.replication.repair import TRIAL_MS
from p2pfleet.core.wire import messages as ms
from p2pfleet.core.wire.codec import decode, encode
from p2pfleet.core.wire.names import MAX_MESSAGE_BYTES
from tests.core.bench import Bench, only, working
from tests.core.samples import (
    ALICE,
    BOB,
    CAROL,
    CONSENT,
    DAVE,
    GOOD,
    MALLORY,
    PAULA,
    SAMPLE,
    WALL_MS,
    Poll,
    Voter,
    digest,
)
from tests.support.core.crowd import (
    announce,
    assert_numbers_unique,
    close,
    deliver,
    disk,
    joined,
    keys,
    offer,
    work,
)
from tests.support.core.custody import (
    MODEL,
    PACK,
    holding,
    keeping,
    meant_for,
    vouch,
    wanted,
    with_pack,
)
from tests.support.core.private_jobs import ask, given, private
from tests.support.core.shards import Desk

# ---- Keep ------------------------------------------------------------------------------------


def detaching() -> tuple[Bench, JobId]:
    bench = Bench(PAULA, slots=0)
    job = bench.publish()
    bench.tell(ev.InputsKnown(job, ((PACK, 500, (0,)),)))
    return bench, job


def answer(bench: Bench, for_ms: int, has: dict[PeerId, tuple[Digest, ...]]) -> list[Any]:
    """Let time pass and answer every challenge by what its keeper ``has``; return them."""
    asked: list[Any] = []
    for _ in range(for_ms // 100):
        for one in only(ef.Challenge, bench.wait(100)):
            verdict = "good" if one.digest in has.get(one.peer, ()) else "absent"
            bench.tell(ev.ChallengeAnswered(one.job, one.digest, one.peer, verdict))
            asked.append(one)
    return asked


@pytest.mark.parametrize("count", [2, 20, 200])
def test_a_publisher_counts_only_copies_that_passed_a_challenge(count: int) -> None:
    bench, job = detaching()
    false, both = keys(count), tuple(sorted((MODEL, PACK)))
    bench.meet(BOB, CAROL, DAVE, MALLORY, *false[: min(10, count // 2)])
    bench.hear(*(Voter(one, job).says(ms.Keep(both)) for one in false), source=MALLORY)
    mallory = Voter(MALLORY, job)
    bench.hear(mallory.says(ms.Keep((MODEL,))))
    assert bench.node.kept(bench.node.jobs[job], bench.now) == {MODEL: 0, PACK: 0}
    answer(bench, 10_000, {MALLORY: (MODEL,)})
    bench.hear(mallory.says(ms.Keep((PACK,))))
    assert bench.node.kept(bench.node.jobs[job], bench.now) == {MODEL: 1, PACK: 0}
    answer(bench, 20_000, {MALLORY: (MODEL,)})
    assert bench.node.kept(bench.node.jobs[job], bench.now) == {MODEL: 1, PACK: 0}
    bench.hear(*(Voter(one, job).says(ms.Keep(both)) for one in (BOB, CAROL, DAVE)))
    answer(bench, 1_300, dict.fromkeys((BOB, CAROL, DAVE), both))
    assert bench.node.kept(bench.node.jobs[job], bench.now) == {MODEL: 4, PACK: 3}


def test_invented_digests_are_neither_challenged_nor_queued_for_review() -> None:
    bench, job = detaching()
    bench.meet(MALLORY)
    invented = tuple(sorted(digest(f"invented {number}") for number in range(200)))
    bench.hear(Voter(MALLORY, job).says(ms.Keep(invented), ms.Keep((PACK,))))
    assert bench.node.jobs[job].custody.repair.dirty == {}
    asked = answer(bench, 200_000, {MALLORY: (PACK,)})
    assert len(asked) > 1
    assert {one.digest for one in asked} == {PACK}


def test_a_stream_of_fresh_keepers_delays_a_copy_by_one_trial() -> None:
    bench, job = keeping()
    blob = meant_for(0, job.job)
    with_pack(bench, job, blob)
    fetched: list[Digest] = []
    for turn in range(TRIAL_MS // 5_000 + 1):
        assert fetched == []
        signed = (Voter(one, job.job).says(ms.Keep((blob,))) for one in keys(3, f"turn {turn}"))
        bench.hear(*signed, source=MALLORY)
        fetched += wanted(bench.wait(5_000))
    assert fetched == [blob]


@pytest.mark.parametrize("honest", [True, False])
def test_a_volunteer_without_the_blob_challenges_its_keepers_on_the_model(honest: bool) -> None:
    bench, job = keeping()
    blob = meant_for(4, job.job)
    with_pack(bench, job, blob)
    bench.node.jobs[job.job].custody.table.inputs[MODEL] = 1_000
    bench.tell(ev.PublisherLeaving(job.job, PAULA))
    bench.hear(*(Voter(one, job.job).says(ms.Keep((blob,))) for one in (BOB, CAROL, DAVE)))
    has: dict[PeerId, tuple[Digest, ...]] = dict.fromkeys((BOB, CAROL, DAVE), (MODEL,))
    answer(bench, 2 * TRIAL_MS if honest else 10_000, has if honest else {})
    assert (blob in wanted(bench.effects)) != honest


def test_keys_that_only_sign_for_an_output_do_not_outrank_its_custodians() -> None:
    bench, job = keeping()
    holding(bench, job)
    bench.hear(*(Voter(one, job.job).says(ms.Keep((GOOD,))) for one in keys(200)), source=BOB)
    bench.wait(7_000)
    first = min((CAROL, DAVE, MALLORY), key=lambda one: rule.rank(job.job, GOOD, one))
    assert bench.node.may_fetch(first, cid_from_sha256(GOOD))


def test_an_output_is_reviewed_again_when_its_trial_ends() -> None:
    bench, job = keeping()
    with_pack(bench, job, PACK)
    vouch(bench, job.job, PACK, BOB, CAROL, DAVE)
    poll = Poll(job.job)
    poll[BOB].sequence = poll[CAROL].sequence = 1
    bench.hear(*poll.closed({who: {0: GOOD} for who in (BOB, CAROL)}))
    bench.hear(Voter(MALLORY, job.job).says(ms.Keep((GOOD,))))
    bench.tell(ev.PeerDisconnected(PAULA))
    assert wanted(bench.wait(TRIAL_MS)) == []
    assert wanted(bench.wait(TRIAL_MS)) == [GOOD]


# ---- floods of jobs --------------------------------------------------------------------------


def test_two_publishers_cannot_fill_the_custody_quota_and_named_ones_have_a_reserve() -> None:
    for named, count in ((False, 2), (True, 20)):
        bench = Bench(consent=msgspec.structs.replace(CONSENT, trusted=(PAULA,) * named))
        bench.node.custody_bytes = 1_000
        for one in keys(count):
            custody = bench.node.jobs[announce(bench, one)].custody
            while bench.node.has_room(one, 1):
                custody.copies.used += 1
        assert bench.node.kept_bytes == 750
        assert bench.node.has_room(PAULA, 250 if named else 125)


def test_a_connected_publisher_gets_into_a_table_full_of_single_jobs(monkeypatch) -> None:
    monkeypatch.setattr(job_registry, "JOBS_MAX", 20)
    bench = Bench()
    bench.meet(BOB, PAULA)
    flood = [announce(bench, one) for one in keys(21)]
    assert list(bench.node.jobs) == flood[:20]
    work(bench, flood[19])
    honest = announce(bench, PAULA)
    assert list(bench.node.jobs) == [*flood[:18], flood[19], honest]


def test_jobs_without_work_are_evicted_before_those_of_a_larger_publisher(monkeypatch) -> None:
    monkeypatch.setattr(job_registry, "JOBS_MAX", 5)
    bench = Bench()
    bench.meet(BOB)
    honest = [work(bench, announce(bench, PAULA, name)) for name in "abc"]
    flood = [announce(bench, MALLORY, name) for name in "ab"]
    late = announce(bench, DAVE)
    assert list(bench.node.jobs) == [*honest, flood[0], late]


def replay(bench: Bench, name: str) -> None:
    """Bring a job of Mallory's again, so that the node's first claim would be another one."""
    job = announce(bench, MALLORY, name)
    if job in bench.node.jobs:
        volunteer = bench.node.jobs[job].volunteer
        assert volunteer is not None
        volunteer.slots += 1
        work(bench, job)


def test_evicting_a_job_and_bringing_it_again_reuses_no_frame_number(monkeypatch) -> None:
    monkeypatch.setattr(job_registry, "JOBS_MAX", 4)
    bench = Bench()
    bench.meet(BOB)
    *_, last = (work(bench, announce(bench, MALLORY, name)) for name in "abcd")
    close(bench, announce(bench, DAVE))
    assert last not in bench.node.jobs
    replay(bench, "d")
    assert bench.node.jobs[last].outbox.sequences
    assert_numbers_unique(bench)


def test_flushing_a_tombstone_reuses_no_frame_number(monkeypatch) -> None:
    monkeypatch.setattr(job_registry, "TOMBSTONES_MAX", 2)
    bench = Bench()
    bench.meet(BOB)
    jobs = {name: work(bench, announce(bench, MALLORY, name)) for name in "abc"}
    for job in jobs.values():
        close(bench, job)
    (lost,) = (name for name, job in jobs.items() if not bench.node.registry.knows(job))
    replay(bench, lost)
    assert bench.node.jobs[jobs[lost]].outbox.sequences
    assert_numbers_unique(bench)


def test_closed_jobs_in_bulk_do_not_flush_one_that_was_worked_for(monkeypatch) -> None:
    monkeypatch.setattr(job_registry, "TOMBSTONES_MAX", 8)
    monkeypatch.setattr(job_registry, "ENDED_MAX", 4)
    bench = Bench()
    bench.meet(BOB)
    honest = work(bench, announce(bench, PAULA, expires_ms=WALL_MS + 60_000))
    close(bench, honest)
    for one in keys(20):
        close(bench, announce(bench, one))
    assert (len(bench.node.registry.tombstones), len(bench.node.ended)) == (8, 4)
    assert honest in bench.node.registry.tombstones
    assert honest in bench.node.ended


def test_sharded_jobs_without_work_do_not_take_all_wanted_connections() -> None:
    bench = Bench()
    bench.meet(BOB)
    for one in keys(40):
        bench.tell(ev.JobOpened(announce(bench, one, shards=2)))
    own = bench.publish(shards=2)
    bench.wait(5_100)
    assert meeting_key(own, 0) in {want.key for want in bench.node.peer_targets}


# ---- disks full of models --------------------------------------------------------------------


@pytest.mark.parametrize("count", [2, 20, 200])
def test_the_publisher_with_most_model_bytes_makes_room_and_loses_no_output(count: int) -> None:
    bench = disk()
    size = 1_000 // count
    flood = [offer(bench, one, size) for one in keys(count)]
    for job in flood:
        deliver(bench, job)
    assert not bench.node.jobs[offer(bench, MALLORY, size)].volunteer.opening  # type: ignore[union-attr]
    honest = offer(bench, PAULA, size - 1)
    assert joined(bench) == flood, "a manifest alone displaces nobody"
    told = deliver(bench, honest)
    (shut,) = only(ef.ShutJob, told)
    assert (shut.keep, shut.unpin) == (True, (bench.node.jobs[shut.job].manifest.model,))
    assert joined(bench) == [*(job for job in flood if job != shut.job), honest]
    close(bench, honest)
    assert shut.job in {one.job for one in only(ef.OpenJob, bench.wait(RETRY_MS))}


def test_weights_above_the_limit_leave_room_for_the_next_part_only() -> None:
    bench, parts = disk(), []
    for name, weights in ("a", b"1"), ("b", b"1"), ("c", b"2"):
        parts.append(job := offer(bench, PAULA, 30, name))
        bench.node.jobs[job].options = RunOptions(weights=(WeightBlob(weights * 32, 1_100),))
        deliver(bench, job)
    assert joined(bench) == parts[:2]


def test_idle_jobs_make_room_for_a_larger_model_and_do_not_take_it_back() -> None:
    bench = disk()
    flood = [offer(bench, one, 100) for one in keys(10)]
    for job in flood:
        for unit in range(10):
            bench.node.jobs[job].settlement.restore(unit, "failed", None, "input: none")
        deliver(bench, job)
    honest = offer(bench, PAULA, 600)
    assert deliver(bench, honest) == []
    bench.wait(IDLE_MS + RETRY_MS)
    deliver(bench, honest)
    assert joined(bench) == [*flood[6:], honest]
    assert only(ef.OpenJob, bench.wait(3 * RETRY_MS)) == []


def test_a_named_publisher_and_a_single_job_may_exceed_the_room_for_models() -> None:
    bench = disk(PAULA)
    alone = offer(bench, MALLORY, 2_000)
    deliver(bench, alone)
    assert joined(bench) == [alone]
    named = offer(bench, PAULA, 3_000)
    deliver(bench, named)
    assert joined(bench) == [named]


def test_a_model_that_never_arrives_whole_does_not_stay_pinned() -> None:
    bench = disk()
    job = offer(bench, MALLORY, 900)
    told = bench.tell(ev.JobUnavailable(job, "the transfer broke off", final=False))
    assert told == [ef.ShutJob(job, True, (bench.node.jobs[job].manifest.model,))]


# ---- frames ----------------------------------------------------------------------------------


def heard(bench: Bench, voter: Voter, entry: ms.Entry) -> bool:
    return bool(only(ef.SaveFrame, bench.hear(voter.says(entry), source=BOB)))


def test_a_log_full_of_relayed_keys_still_takes_connected_authors_and_the_publisher() -> None:
    bench, job = working()
    bench.tell(ev.PeerDisconnected(PAULA))
    for one in keys(128):
        for life in range(8):
            heard(bench, Voter(one, job.job, life), ms.Release((0,)))
    assert not heard(bench, Voter(DAVE, job.job), ms.Release((0,)))
    bench.meet(CAROL)
    assert heard(bench, Voter(CAROL, job.job), ms.Release((0,)))
    assert heard(bench, Voter(PAULA, job.job), ms.Audit(0, GOOD))
    assert only(ef.SaveFrame, bench.wait(100)), "its own claim"
    summary = bench.node.jobs[job.job].summary(0)
    assert len(summary.positions) == AUTHORS_MAX
    assert decode(encode(summary), ms.Message, MAX_MESSAGE_BYTES) == summary


def test_a_crowd_does_not_silence_a_connected_author_that_answers_every_unit(monkeypatch) -> None:
    monkeypatch.setattr(logs, "CROWD_ENTRIES", 0)
    bench, job = working(units=100)
    everything = ms.Release(tuple(range(100)))
    for one in keys(20):
        voter = Voter(one, job.job)
        while heard(bench, voter, everything):
            pass
    bob = Voter(BOB, job.job)
    assert [heard(bench, bob, everything) for _ in range(9)] == [True] * 8 + [False]


def test_frames_that_the_asker_refuses_do_not_fill_every_answer() -> None:
    log = FrameLog(SAMPLE.job)
    junk, honest = (Voter(one, SAMPLE.job) for one in sorted((BOB, CAROL)))
    for voter in (*[junk] * REPLY_FRAMES_MAX, honest):
        log.admit(voter.says(ms.Release((0,))), 10)
    answers = [*log.missing(DAVE, ()), *log.missing(DAVE, ())]
    assert honest.me in {one.author for one in answers}


@pytest.mark.parametrize("count", [2, 20, 200])
def test_junk_frames_are_rationed_before_the_job_is_left(monkeypatch, count: int) -> None:
    monkeypatch.setattr(handler, "STEP_BYTES", 100_000)
    monkeypatch.setattr(handler, "ROOM_BYTES", 8_000_000)
    bench, job = working(units=1_000)
    junk = ms.Release(tuple(range(200)))
    bench.meet(*keys(2))
    for one in keys(count):
        voter = Voter(one, job.job)
        while heard(bench, voter, junk):
            pass
    assert list(bench.node.jobs) == list(bench.node.rationed) == [job.job]
    assert heard(bench, Voter(BOB, job.job), junk)
    monkeypatch.setattr(handler, "ROOM_BYTES", 16_000_000)
    bench.wait(10_000)
    assert bench.node.rationed == {}


def test_many_small_jobs_count_together_and_their_publisher_loses_them(monkeypatch) -> None:
    monkeypatch.setattr(handler, "STEP_BYTES", 200_000)
    monkeypatch.setattr(handler, "ROOM_BYTES", 1_000_000)
    bench, honest = working()
    heard(bench, Voter(BOB, honest.job), ms.Release(tuple(range(10)) * 40))
    for number in range(30):
        job = announce(bench, MALLORY, str(number))
        bench.tell(ev.JobOpened(job))
        heard(bench, Voter(BOB, job), ms.Release(tuple(range(10)) * 30))
    assert honest.job in bench.node.jobs
    assert sum(map(handler.room_taken, bench.node.jobs.values())) <= 1_200_000


# ---- peers, shards, private jobs -------------------------------------------------------------


def test_only_connected_peers_are_participants() -> None:
    bench, job = working()
    for one in keys(300):
        heard(bench, Voter(one, job.job), ms.Release((0,)))
        bench.tell(ev.FramesSummaryReceived(one, job.job, ()))
    for one in keys(300, "passing"):
        bench.meet(one)
        bench.tell(ev.FramesSummaryReceived(one, job.job, ()))
        bench.tell(ev.PeerDisconnected(one))
    assert list(bench.node.jobs[job.job].participants.peers) == [PAULA]


def test_passing_peers_do_not_evict_the_records_of_connected_peers(monkeypatch) -> None:
    monkeypatch.setattr(membership, "RECORDS_MAX", 5)
    bench = Bench()
    bench.meet(BOB)
    for one in keys(20):
        bench.meet(one)
        bench.tell(ev.PeerDisconnected(one))
    assert bench.node.membership.volunteers() == (BOB,)


@pytest.mark.parametrize(("members", "left"), [(0, 0), (1_000, 5)])
def test_false_hearsay_on_every_shard_costs_no_wait_once_it_is_found_out(
    members: int, left: int
) -> None:
    desk = Desk(need=1)
    desk.look(0)
    now = 0
    while any(desk.open.values()):
        now += 5_000
        desk.hear(now, members=dict.fromkeys(range(8), members), open=dict.fromkeys(range(8), left))
        home = desk.look(now)[0]
        if home in desk.owing:
            desk.owing.clear()
            desk.open[home] = 0
        elif desk.open[home]:
            desk.owing.add(home)
    assert now <= 2 * DOUBT_MS + 8 * 15_000


def test_a_key_that_never_answers_reads_few_units_and_one_that_answers_goes_on() -> None:
    bench, job, poll = private(units=100)
    read: dict[PeerId, int] = {MALLORY: 0, ALICE: 0}
    for unit in range(100):
        for who in read:
            bench.hear(poll[who].says(ms.Claim((unit,))))
            read[who] += len(given(ask(bench, job, who, unit)).get(who, ()))
        bench.hear(poll[MALLORY].says(ms.Release((unit,))))
        bench.hear(poll[ALICE].commits({unit: GOOD}))
    assert read == {MALLORY: 16, ALICE: 100}
