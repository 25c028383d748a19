"""Custody: who keeps what a job needs, for how long, and who may have an output for it."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
from msgspec.structs import replace

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.ids import Digest, JobId, Millis, PeerId, cid_from_sha256
from p2pfleet.core.model.job import PLAIN, RunOptions
from p2pfleet.core.rules import custody as rule
from p2pfleet.core.state.replication.challenges import CHALLENGE_MS
from p2pfleet.core.state.replication.repair import QUIET_MS
from p2pfleet.core.state.replication.replicas import GRACE_MS, PARTED_MS, ROUND_MS
from p2pfleet.core.wire import messages as ms
from p2pfleet.core.wire.verified import VerifiedManifest
from tests.core.bench import Bench, entries, only, restarted, working
from tests.core.samples import (
    ALICE,
    BOB,
    CAROL,
    DAVE,
    GOOD,
    MALLORY,
    NETWORK,
    PAULA,
    Poll,
    manifest,
    peer,
    received,
    seal,
    unseal,
)
from tests.support.core.custody import (
    MODEL,
    OTHERS,
    PACK,
    arrive,
    holding,
    keeping,
    kept,
    meant_for,
    vouch,
    wanted,
    with_pack,
)


def test_who_ranks_lowest_fetches_at_once_and_signs_when_it_has_it() -> None:
    bench, job = keeping()
    with_pack(bench, job, meant_for(0, job.job))
    told = bench.wait(1_100)
    (blob,) = wanted(told)
    assert not kept(told), "not before it is durable"
    told = arrive(bench, job.job, told) + bench.wait(1_100)
    assert blob in kept(told)
    assert blob in bench.node.jobs[job.job].custody.copies.mine


def test_who_stands_behind_waits_for_those_before_it() -> None:
    bench, job = keeping()
    blob = meant_for(4, job.job)
    with_pack(bench, job, blob)
    assert wanted(bench.wait(rule.wait_ms(4, 3, 500) - 500)) == []
    assert wanted(bench.wait(3_000)) == [blob]


def test_what_three_others_keep_is_left_to_them_until_one_is_gone_for_long() -> None:
    bench, job = keeping()
    blob = meant_for(0, job.job, (BOB, CAROL, DAVE))
    with_pack(bench, job, blob)
    vouch(bench, job.job, blob, BOB, CAROL, DAVE)
    assert wanted(bench.wait(5_000)) == []
    bench.tell(ev.PeerDisconnected(BOB))
    assert wanted(bench.wait(GRACE_MS - 2_000)) == [], "it may come back"
    assert wanted(bench.wait(4_000)) == [blob]


def test_whoever_left_a_shard_in_good_order_still_has_what_it_keeps() -> None:
    for parts, expected in ((True, PARTED_MS), (False, GRACE_MS)):
        bench, job = keeping(shards=2)
        bench.node.jobs[job.job].shards.home = 0
        blob = meant_for(0, job.job, (BOB, CAROL, DAVE))
        with_pack(bench, job, blob)
        vouch(bench, job.job, blob, BOB, CAROL, DAVE)
        bench.wait(2_000)
        if parts:  # it serves the shard no more, and says so
            bench.tell(ev.FramesSummaryReceived(BOB, job.job, (), serving=False))
        bench.tell(ev.PeerDisconnected(BOB))
        assert wanted(bench.wait(expected - 5_000)) == [], parts
        assert wanted(bench.wait(10_000)) == [blob], parts


def test_the_publisher_of_many_shards_believes_keepers_until_it_has_been_round() -> None:
    for shards, believed in ((1, 0), (20, 3)):
        bench = Bench(PAULA, slots=0)
        job = bench.publish(units=20, shards=shards)
        bench.tell(ev.InputsKnown(job, ((PACK, 500, (0,)),)))
        bench.hear(*(Poll(job)[one].says(ms.Keep((PACK,))) for one in (BOB, CAROL, DAVE)))
        bench.wait(GRACE_MS + 5_000)
        assert bench.node.kept(bench.node.jobs[job], bench.now)[PACK] == believed
        bench.wait(ROUND_MS)
        assert bench.node.kept(bench.node.jobs[job], bench.now)[PACK] == 0


def test_beyond_the_quota_nothing_is_taken_and_one_publisher_gets_half_of_it() -> None:
    for quota, taken in ((999, []), (1_000, [True])):
        bench, job = keeping(custody_bytes=quota)
        with_pack(bench, job, meant_for(0, job.job))
        assert [True for _ in wanted(bench.wait(1_100))] == taken
    bench, job = keeping(custody_bytes=1_000)
    with_pack(bench, job, meant_for(0, job.job))
    arrive(bench, job.job, bench.wait(1_100))
    bench.wait(1_000)
    assert bench.node.kept_bytes == 500
    assert not bench.node.has_room(PAULA, 1), "half of it for one publisher"
    assert bench.node.has_room(peer("pete"), 250)
    assert not bench.node.has_room(peer("pete"), 251), "the next one gets half of the rest"


def test_what_is_missing_after_a_restart_is_dropped_and_the_rest_still_kept() -> None:
    bench, job = keeping()
    bench.tell(ev.PublisherLeaving(job.job, PAULA))
    bench.wait(40_000)
    arrive(bench, job.job, bench.effects)
    bench.wait(1_100)
    mine = sorted(bench.node.jobs[job.job].custody.copies.mine)
    assert set(mine) == {PACK, MODEL}

    again = restarted(bench)
    again.meet(PAULA, *OTHERS)
    again.tell(ev.InputsKnown(job.job, ((PACK, 500, (0,)),)))
    told = again.tell(ev.JobOpened(job.job)) + again.wait(1_100)
    asked = {Digest(one.ref.sha256): one.ref for one in only(ef.Fetch, told)}
    assert set(asked) == {PACK, MODEL}
    again.tell(ev.BlobArrived(job.job, asked[MODEL]))
    again.tell(ev.BlobFailed(job.job, asked[PACK], "gone"))
    told = again.wait(100)
    assert [entry for entry in entries(told) if isinstance(entry, ms.Drop)] == [ms.Drop((PACK,))]
    assert list(again.node.jobs[job.job].custody.copies.mine) == [MODEL]
    assert again.node.kept_bytes == 1_000, "the length is known again"


def certified(bench: Bench, job: VerifiedManifest, voters: tuple[PeerId, ...]) -> None:
    bench.hear(*Poll(job.job).closed({who: {0: GOOD} for who in voters}))
    assert bench.state(0) == "certified"


def test_an_output_is_copied_only_while_the_publisher_is_away() -> None:
    bench, job = keeping()
    certified(bench, job, (BOB, CAROL))
    custody = bench.node.jobs[job.job].custody
    custody.table.inputs, custody.repair.concerning = {}, ((), ())
    assert wanted(bench.wait(60_000)) == []
    bench.tell(ev.PeerDisconnected(PAULA))
    told = bench.wait(40_000)
    assert wanted(told) == [GOOD]
    (fetch,) = only(ef.Fetch, told)
    assert set(fetch.sources) == {BOB, CAROL}


def test_three_voters_are_copies_enough() -> None:
    bench, job = keeping()
    certified(bench, job, (BOB, CAROL, DAVE))
    custody = bench.node.jobs[job.job].custody
    custody.table.inputs, custody.repair.concerning = {}, ((), ())
    bench.tell(ev.PeerDisconnected(PAULA))
    assert wanted(bench.wait(60_000)) == []


def test_who_keeps_an_output_does_not_claim_its_unit() -> None:
    bench, job = keeping()
    certified(bench, job, (BOB, CAROL))
    custody = bench.node.jobs[job.job].custody
    assert not custody.barred(0, bench.settlement())
    bench.tell(ev.PeerDisconnected(PAULA))
    bench.wait(40_000)
    assert custody.barred(0, bench.settlement())
    bench.settlement().ask([0])
    assert not [one for one in entries(bench.wait(20_000)) if isinstance(one, ms.Claim)]


def test_an_output_is_given_for_custody_to_the_lowest_ranks_alone() -> None:
    bench, job = keeping()
    holding(bench, job)
    cid = cid_from_sha256(GOOD)
    third = sorted((CAROL, DAVE, MALLORY), key=partial(rule.rank, job.job, GOOD))
    assert not any(bench.node.may_fetch(one, cid) for one in third), "the publisher just left"
    bench.wait(7_000)
    assert [bench.node.may_fetch(one, cid) for one in third] == [True, True, False]
    bench.wait(12_000)
    assert all(bench.node.may_fetch(one, cid) for one in third), "the others had their time"


def test_to_sign_for_an_output_entitles_nobody_to_it() -> None:
    bench, job = keeping()
    holding(bench, job)
    last = max((CAROL, DAVE, MALLORY), key=partial(rule.rank, job.job, GOOD))
    bench.hear(Poll(job.job)[last].says(ms.Keep((GOOD,))))
    bench.wait(7_000)
    assert not bench.node.may_fetch(last, cid_from_sha256(GOOD))


def test_a_custodian_gives_an_output_to_nobody_but_the_publisher_also_after_a_restart() -> None:
    bench, job = keeping()
    certified(bench, job, (BOB, CAROL))
    bench.tell(ev.PeerDisconnected(PAULA))
    told = bench.wait(40_000)
    told += arrive(bench, job.job, told) + bench.wait(1_100)
    assert GOOD in kept(told)
    cid = cid_from_sha256(GOOD)
    for node in (bench.node, restarted(bench).node):
        custody = node.jobs[job.job].custody
        assert not node.may_fetch(MALLORY, cid) or custody.repair.may_have(
            custody.table, node.jobs[job.job].settlement, MALLORY, GOOD
        )
        assert node.may_fetch(PAULA, cid)
        assert node.may_fetch(MALLORY, manifest().model, public=True)
    assert not restarted(bench).node.may_fetch(MALLORY, cid)


def test_a_keeper_that_does_not_answer_twice_counts_no_more_and_is_replaced() -> None:
    bench, job = keeping()
    blob = meant_for(0, job.job, (BOB, CAROL))
    with_pack(bench, job, blob)
    arrive(bench, job.job, bench.wait(1_100))
    bench.wait(1_000)
    poll = Poll(job.job)
    bench.hear(*(poll[one].says(ms.Keep((blob,))) for one in (BOB, CAROL)))
    job_here = bench.node.jobs[job.job]
    asked: dict[PeerId, int] = {}
    for _ in range(60):
        for effect in only(ef.Challenge, bench.wait(2_000)):
            assert (effect.digest, effect.length) == (blob, 500)
            asked[effect.peer] = asked.get(effect.peer, 0) + 1
            verdict = "absent" if effect.peer == BOB else "good"
            bench.tell(ev.ChallengeAnswered(job.job, blob, effect.peer, verdict))
    assert asked[BOB] == 2, "then it is not asked for it any more"
    assert 1 <= asked[CAROL] <= 2 + 120_000 // (CHALLENGE_MS // 2)
    assert bench.node.kept(job_here, bench.now)[blob] == 2, "itself and Carol"
    assert not bench.node.reputations.proved, "nobody else hears of it"


def test_wrong_bytes_are_enough_once() -> None:
    bench, job = keeping()
    blob = meant_for(0, job.job)
    with_pack(bench, job, blob)
    bench.hear(Poll(job.job)[BOB].says(ms.Keep((blob,))))
    job_here = bench.node.jobs[job.job]
    assert bench.node.kept(job_here, bench.now)[blob] == 1
    bench.tell(ev.ChallengeAnswered(job.job, blob, BOB, "wrong"))
    assert bench.node.kept(job_here, bench.now)[blob] == 0


def test_inputs_are_had_from_the_publisher_then_from_keepers() -> None:
    bench, job = working(units=4)
    bench.meet(CAROL, DAVE)
    bench.tell(ev.InputsKnown(job.job, ((PACK, 500, (0,)),)))
    bench.hear(Poll(job.job)[DAVE].says(ms.Keep((PACK,))))
    bench.wait(1_100)
    here = bench.node.jobs[job.job]
    assert bench.node.sources(here) == (PAULA, DAVE, *sorted((BOB, CAROL)))
    bench.tell(ev.PeerDisconnected(PAULA))
    bench.wait(1_100)
    assert bench.node.sources(here)[0] == DAVE


# ---- the publisher's record of its jobs ------------------------------------------------------


def records(effects: list[Any]) -> list[ms.JobsRecord]:
    return [one.body for one in only(ef.Sign, effects) if isinstance(one.body, ms.JobsRecord)]


def test_a_publisher_records_its_jobs_and_unrecords_them() -> None:
    bench = Bench(PAULA, slots=0)
    bench.meet(ALICE)
    job = bench.publish()
    (record,) = records(told := bench.wait(2_000))
    assert [row.job for row in record.jobs] == [job]
    assert only(ef.PublishRecord, told)
    assert only(ef.SaveJobsRecord, told)
    assert records(bench.wait(60_000)) == []
    bench.tell(ev.CancelRequested(job))
    (empty,) = records(bench.wait(2_000))
    assert empty.jobs == ()
    assert empty.sequence > record.sequence
    assert empty.expires_ms == record.expires_ms, "it lasts as long as what it replaces"


def own_job() -> tuple[ms.Sealed, JobId, ms.Sealed]:
    """A job of Paula's, its id, and her record of it."""
    sealed = seal(manifest())
    job = ms.job_id(sealed)
    body = manifest()
    rows = (ms.OwnJob(job, body.expires_ms),)
    record = ms.JobsRecord(NETWORK, PAULA, 5, body.issued_ms, body.expires_ms, rows)
    return sealed, job, seal(record)


def test_an_empty_folder_takes_a_job_up_that_its_own_record_names() -> None:
    sealed, job, record = own_job()
    bench = Bench(PAULA, slots=0)
    bench.meet(ALICE)
    bench.tell(received(ALICE, sealed))
    assert job not in bench.node.jobs, "what others bring is no job of its own"
    told = bench.tell(received(ALICE, record))
    assert any(isinstance(one.message, ms.JobsSummary) for one in only(ef.Send, told))
    told = bench.tell(received(ALICE, sealed))
    assert bench.node.jobs[job].own
    assert ef.SaveJob(job, sealed, True) in told


def test_an_empty_folder_takes_up_what_its_person_asks_for() -> None:
    sealed, job, _ = own_job()
    bench = Bench(PAULA, slots=0)
    bench.meet(ALICE)
    assert only(ef.Send, bench.tell(ev.JobsWanted()))
    bench.tell(received(ALICE, sealed))
    assert bench.node.jobs[job].publisher is not None


def test_a_new_record_keeps_the_jobs_that_only_the_old_one_names() -> None:
    _, old, record = own_job()
    bench = Bench(PAULA, slots=0)
    bench.meet(ALICE)
    new = bench.publish(name="another")
    bench.tell(received(ALICE, record))
    found = records(bench.wait(2_000))
    assert {row.job for row in found[-1].jobs} == {old, new}


def test_volunteers_keep_the_newest_record_for_the_publisher_and_nobody_elses() -> None:
    bench, _ = working()
    _, _, record = own_job()
    strangers = ms.JobsRecord(NETWORK, MALLORY, 1, 5, 6, ())
    assert not only(ef.SaveJobsRecord, bench.tell(received(BOB, seal(strangers))))
    assert only(ef.SaveJobsRecord, bench.tell(received(PAULA, record)))
    assert not only(ef.SaveJobsRecord, bench.tell(received(PAULA, record))), "it is here already"
    bench.tell(ev.PeerDisconnected(PAULA))
    told = bench.meet(PAULA)
    assert [one for one in only(ef.Send, told) if one.message == ms.Deliver(record)]
    again = restarted(bench)
    assert again.node.directory.records[PAULA].sealed == record


LARGE = 8 * 2**20
OPTIONS = RunOptions(full_optimization=True)


def deferring(
    position: int = 0, length: int = LARGE, options: RunOptions = OPTIONS
) -> tuple[Bench, JobId, Digest]:
    """Alice has this position for the pack of a job."""
    bench = Bench()
    bench.meet(PAULA, *OTHERS)
    job = unseal(seal(replace(manifest(units=1), total_bytes=length)))
    bench.tell(ev.ManifestReceived(PAULA, job))
    for other in OTHERS:
        bench.node.jobs[job.job].participants.join(other)
    blob = meant_for(position, job.job)
    packs = tuple((one, length, (0,)) for one in (blob, meant_for(4, job.job)))
    bench.tell(ev.InputsKnown(job.job, packs, options=options))
    del bench.node.jobs[job.job].custody.table.inputs[MODEL]
    bench.tell(ev.JobOpened(job.job))
    return bench, job.job, blob


def served_to(keeper: PeerId, job: JobId, blob: Digest) -> tuple[Any, Any]:
    """Return a keeper's Keep, and the publisher's Gave that accounts for it."""
    poll = Poll(job)
    return poll[keeper].says(ms.Keep((blob,))), poll[PAULA].says(ms.Gave(keeper, (blob,), ()))


def test_a_keeper_that_has_passed_on_the_model_is_challenged_on_a_shared_pack() -> None:
    bench, job, blob = deferring()
    poll, custody = Poll(job), bench.node.jobs[job].custody
    custody.table.passed[BOB] = {MODEL: True}
    arrive(bench, job, bench.tell(ev.PublisherLeaving(job, PAULA)) + bench.wait(1_100))
    bench.hear(poll[PAULA].says(ms.Gave(ALICE, (blob,), ())))
    custody.challenges.at = Millis(bench.now + 60_000)
    told = bench.hear(poll[BOB].says(ms.Keep((blob,)))) + bench.wait(1_100)
    assert [(one.peer, one.digest) for one in only(ef.Challenge, told)] == [(BOB, blob)]


def test_no_large_pack_is_copied_until_the_publisher_says_that_it_leaves() -> None:
    for how in ({}, {"options": PLAIN}):
        bench, job, blob = deferring(**how)
        bench.tell(ev.PublisherLeaving(job, BOB))
        assert wanted(bench.wait(300_000)) == []
        bench.tell(ev.PeerDisconnected(PAULA))
        assert wanted(bench.wait(10_000) + bench.meet(PAULA) + bench.wait(10_000)) == []
        (fetch,) = only(ef.Fetch, bench.tell(ev.PublisherLeaving(job, PAULA)) + bench.wait(1_100))
        assert (fetch.ref.sha256, fetch.sources[0]) == (blob, PAULA)


@pytest.mark.parametrize("voted", [True, False])
def test_the_packs_of_a_small_job_are_copied_by_its_voters(voted: bool) -> None:
    bench, job, blob = deferring(2, rule.SMALL_BYTES)
    bench.node.jobs[job].settlement.answered.update({ALICE: {}} if voted else {})
    assert wanted(bench.wait(QUIET_MS - 100)) == []
    assert (blob in wanted(bench.wait(1_200))) == voted


def test_further_custodians_copy_from_the_first_and_from_the_publisher_if_that_fails() -> None:
    bench, job, blob = deferring(1)
    assert wanted(bench.tell(ev.PublisherLeaving(job, PAULA)) + bench.wait(10_000)) == []
    (fetch,) = only(ef.Fetch, bench.hear(*served_to(BOB, job, blob)) + bench.wait(1_100))
    assert fetch.sources == (BOB,)
    bench.tell(ev.BlobFailed(job, fetch.ref, "he does not have it"))
    assert only(ef.Fetch, bench.wait(5_000))[0].sources[:2] == (PAULA, BOB)


def test_a_false_keep_does_not_make_custodians_ask_a_publisher_that_stays() -> None:
    bench, job, blob = deferring()
    bench.node.jobs[job].settlement.answered.update({one: {} for one in (ALICE, *OTHERS)})
    keep, gave = served_to(MALLORY, job, blob)
    assert wanted(bench.hear(keep) + bench.wait(1_100)) == [], "nobody has given it the pack"
    told = bench.hear(gave) + bench.wait(1_100)
    for _ in range(2):
        (fetch,) = only(ef.Fetch, told)
        assert fetch.sources == (MALLORY,)
        told = bench.tell(ev.BlobFailed(job, fetch.ref, "not there")) + bench.wait(7_000)


def test_the_next_rank_takes_over_only_when_no_other_pack_leaves_the_publisher() -> None:
    bench, job, blob = deferring(1)
    step_ms = rule.step_ms(LARGE)
    told = bench.tell(ev.PublisherLeaving(job, PAULA)) + bench.wait(step_ms - 3_000)
    told += bench.hear(Poll(job)[BOB].says(ms.Keep((meant_for(4, job),))))
    assert blob not in wanted(told + bench.wait(step_ms - 3_000))
    assert blob in wanted(bench.wait(6_000))


def leaving_for(bench: Bench, job: JobId, seconds: int) -> list[Any]:
    told: list[Any] = []
    for _ in range(seconds // 2):
        told += bench.tell(ev.PublisherLeaving(job, PAULA)) + bench.wait(2_000)
    return told


@pytest.mark.parametrize("ends", ["kept", "stalled", "silent", "no room"])
def test_no_unit_is_claimed_while_a_leaving_publisher_uploads_the_packs(ends: str) -> None:
    bench, job, _ = deferring(4)
    state = bench.node.jobs[job]
    bench.tell(ev.UnitUnavailable(job, 0, "it is claimed again two seconds later"))
    assert not only(ef.Execute, leaving_for(bench, job, 20))
    if ends == "kept":
        bench.hear(Poll(job)[BOB].says(ms.Keep(tuple(sorted(state.custody.table.packs)))))
    bench.node.custody_bytes *= ends != "no room"
    seconds = rule.step_ms(LARGE) // 1_000 - 14 if ends == "stalled" else 2
    told = bench.wait(7_000) if ends == "silent" else leaving_for(bench, job, seconds)
    (execute,) = only(ef.Execute, told)
    route = bench.node.input_route(job, execute.unit, min(state.custody.table.packs))
    assert route.direct == (ends != "kept")


def test_only_members_of_its_shard_rank_for_a_pack() -> None:
    for shard_of_others, copies in ((0, False), (1, True)):
        bench, job = keeping(shards=2, options=OPTIONS)
        state = bench.node.jobs[job.job]
        state.shards.home, state.shards.since = 0, {0: bench.now}
        for other in OTHERS:
            state.participants.join(other, shard_of_others)
        assert (PACK in wanted(leaving_for(bench, job.job, 2))) == copies


def test_a_job_without_options_sends_leaving_too() -> None:
    bench = Bench(PAULA, slots=0)
    bench.meet(ALICE, BOB)
    job = bench.publish()
    assert bench.tell(ev.PublisherLeaving(job, PAULA)) == [
        ef.Send(tuple(sorted((ALICE, BOB))), ms.Leaving(job))
    ]


def test_keepers_are_not_challenged_in_a_jobs_first_seconds_unless_its_publisher_leaves() -> None:
    for leaves, quiet_ms in ((False, QUIET_MS - 100), (True, 0)):
        bench, job = keeping(options=RunOptions(full_optimization=True))
        bench.hear(Poll(job.job)[BOB].says(ms.Keep((MODEL,))))
        if leaves:
            bench.tell(ev.PublisherLeaving(job.job, PAULA))
        assert only(ef.Challenge, bench.wait(quiet_ms)) == []
        assert only(ef.Challenge, bench.wait(1_200))
