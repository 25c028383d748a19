"""A project's host: what it keeps, and how publishers and volunteers treat it."""

from __future__ import annotations

import random

import pytest
from msgspec.structs import replace

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.capability import Capability
from p2pfleet.core.model.ids import cid_from_sha256
from p2pfleet.core.model.job import Tolerance
from p2pfleet.core.rules.custody import COPIES
from p2pfleet.core.rules.hosts import HOSTS_MAX, Host, hosts_in
from p2pfleet.core.state.replication.challenges import CHALLENGE_MS
from p2pfleet.core.state.replication.host_copies import HEAD_START_MS
from p2pfleet.core.wire import messages as ms
from p2pfleet.runtime.views.idle import idle_reason
from tests.core.bench import entries, execute, only, restarted
from tests.core.samples import (
    ALICE,
    BOB,
    CAROL,
    GOOD,
    OWNER,
    PAULA,
    Poll,
    description,
    digest,
    manifest,
    peer,
    seal,
    unseal,
)
from tests.support.core.custody import MODEL, arrive, kept, wanted
from tests.support.core.hosts import (
    HOST,
    OTHER,
    PACK,
    SECOND,
    ban_list,
    described,
    hosting,
    meet,
    member,
    opened,
)


def test_entries_name_a_few_hosts_and_malformed_ones_are_skipped():
    hosts = [Host(peer(str(number)), "https://a.example/b") for number in range(HOSTS_MAX + 1)]
    bad = ("/p2pfleet/host/x/https://a", hosts[0].entry.replace("https", "ftp"), "/p2pfleet/0.5.0")
    assert hosts_in((*bad, *(one.entry for one in hosts))) == tuple(hosts[:HOSTS_MAX])


def test_a_host_keeps_every_input_at_once_whatever_its_sandbox_and_claims_nothing():
    bench = member(HOST, capability=Capability("none", b"", ""))
    meet(bench, PAULA, ALICE, BOB, CAROL)
    job = opened(bench)
    assert len(only(ef.OpenJob, bench.effects)) == 1
    assert set(wanted(bench.effects)) == {PACK, MODEL}
    arrive(bench, job.job, bench.effects)
    bench.wait(60_000)
    assert PACK in kept(bench.effects)
    assert {type(entry) for entry in entries(bench.effects)} == {ms.Keep}


@pytest.mark.parametrize(("slots", "roles"), [(1, ("volunteer",)), (0, ("publisher",))])
def test_a_description_alone_makes_nobody_a_host(slots, roles):
    bench = member(HOST, slots=slots)
    bench.node.roles = roles
    meet(bench, PAULA)
    job = opened(bench)
    assert not bench.node.is_host
    assert not bench.node.jobs[job.job].hosting


def test_a_host_keeps_no_job_of_an_unlisted_publisher_and_stops_when_it_is_removed():
    bench, job, _ = hosting()
    stranger = unseal(seal(manifest(publisher=ALICE)))
    assert bench.tell(ev.ManifestReceived(ALICE, stranger)) == []
    told = bench.tell(ev.DescriptionReceived(PAULA, described(SECOND, sequence=2)))
    assert only(ef.ShutJob, told)
    assert not bench.node.jobs[job].joined


def test_members_take_no_job_and_no_description_from_a_hosts_key():
    bench = member(ALICE, slots=1)
    meet(bench, HOST)
    bench.tell(ev.ManifestReceived(HOST, unseal(seal(manifest(publisher=HOST)))))
    bench.tell(ev.DescriptionReceived(HOST, description(HOST, sequence=9, owner=HOST)))
    assert (bench.node.jobs, bench.node.consent.description) == ({}, described(HOST))


def test_a_host_takes_a_single_vote_at_once_if_the_publisher_is_away():
    bench, _, poll = hosting()
    bench.hear(*poll.closed({ALICE: {0: GOOD}}))
    assert wanted(bench.wait(HEAD_START_MS - 2_000)) == []
    bench.tell(ev.PeerDisconnected(PAULA))
    (fetch,) = only(ef.Fetch, bench.wait(1_100))
    assert (fetch.ref.sha256, fetch.sources) == (GOOD, (ALICE,))


def test_a_host_skips_outvoted_outputs_and_those_of_banned_voters():
    bench, job, poll = hosting()
    meet(bench, CAROL)
    bench.tell(ev.BannedReceived(PAULA, job, (CAROL,)))
    third = peer("third")
    meet(bench, third)
    bench.hear(*poll.closed({ALICE: {0: GOOD}, BOB: {0: GOOD}, third: {0: OTHER}}))
    bench.hear(*poll.closed({CAROL: {1: digest("banned")}}))
    assert wanted(bench.wait(HEAD_START_MS + 2_000)) == [GOOD]


def test_a_host_fetches_an_output_when_its_voter_returns_also_after_a_restart():
    bench, job, poll = hosting()
    bench.hear(*poll.closed({ALICE: {0: GOOD}}))
    bench.tell(ev.PeerDisconnected(ALICE))
    (on_disk,) = only(ef.Fetch, bench.wait(60_000))  # an earlier key may have stored it
    assert on_disk.sources == ()
    bench.tell(ev.BlobFailed(job, on_disk.ref, "not here"))
    assert wanted(bench.wait(60_000)) == []
    again = restarted(bench, roles=("bootstrap",))
    meet(again, ALICE)
    opened(again)
    again.wait(2_000)
    assert GOOD in wanted(again.effects)


def test_a_host_takes_an_output_whose_commitment_arrives_long_after_its_reveal():
    bench, _, poll = hosting()
    commit, reveal = poll.closed({ALICE: {0: GOOD}})
    bench.hear(reveal, poll[BOB].says(ms.Keep((GOOD,))))
    assert wanted(bench.wait(2 * CHALLENGE_MS)) == []
    bench.hear(commit)
    assert wanted(bench.wait(2_000)) == [GOOD]


@pytest.mark.parametrize("seed", range(40))
def test_a_host_survives_any_part_of_the_frames_and_keeps_the_results_once_it_has_all(seed):
    draw = random.Random(seed)
    bench, job, poll = hosting(units=4)
    outputs, frames = [digest(str(unit)) for unit in range(4)], []
    for unit, output in enumerate(outputs):
        frames += poll.closed({ALICE: {unit: output}, BOB: {unit: output}})
        keeper = poll[draw.choice([ALICE, BOB])]
        frames += [keeper.says(kind((output,))) for kind in (ms.Keep, ms.Drop)]
    if seed % 2:
        bench.tell(ev.PeerDisconnected(PAULA))
    for frame in draw.sample(frames, len(frames)):
        arrive(bench, job, bench.hear(frame) + bench.wait(draw.choice([0, 0, CHALLENGE_MS])))
    for _ in range(2):
        arrive(bench, job, bench.wait(HEAD_START_MS + 2_000))
    assert set(outputs) <= set(kept(bench.effects))


def test_a_full_host_refuses_inputs_and_single_votes_but_takes_results():
    bench = member(HOST)
    bench.node.model_bytes = 0
    meet(bench, PAULA, ALICE, BOB)
    poll = Poll(opened(bench).job)
    bench.hear(*poll.closed({ALICE: {0: GOOD, 1: OTHER}, BOB: {0: GOOD}}))
    bench.wait(HEAD_START_MS + 2_000)
    assert wanted(bench.effects) == [GOOD]


def test_a_host_takes_the_frames_of_every_shard_and_declares_an_output_in_its_own():
    bench, job, poll = hosting(units=64, shards=4)
    bench.tell(ev.PeerDisconnected(PAULA))
    settlement, answers = bench.settlement(), {}
    for shard in range(4):
        unit = next(n for n in range(64) if settlement.shard(n) == shard)
        voter, answers[shard] = peer(f"voter {shard}"), digest(f"answer {shard}")
        meet(bench, voter)
        commit = poll[voter].commits({unit: answers[shard]})
        in_shard = unseal(seal(replace(commit.frame, shard=shard)))
        poll[voter].made[in_shard.hash] = poll[voter].made[commit.hash]
        bench.hear(
            in_shard, unseal(seal(replace(poll[voter].reveals(in_shard).frame, shard=shard)))
        )
    told = arrive(bench, job, bench.wait(1_100)) + bench.wait(2_000)
    frames = [one.body for one in only(ef.Sign, told) if isinstance(one.body, ms.Frame)]
    assert {one.shard: one.entries[0].digests[0] for one in frames} == answers
    assert bench.node.jobs[job].shards.served == ()


def test_a_volunteer_gives_a_host_an_output_only_once_it_is_revealed():
    bench = member(ALICE, slots=1)
    meet(bench, PAULA, HOST, BOB)
    job = opened(bench)
    bench.wait(6_000)
    execute(bench, job, min(bench.volunteer().held))
    output = cid_from_sha256(GOOD)
    assert not bench.node.may_fetch(HOST, output)
    bench.wait(20_000)
    assert any(isinstance(entry, ms.Reveal) for entry in entries(bench.effects))
    assert [one for one in (HOST, BOB) if bench.node.may_fetch(one, output)] == [HOST]


def test_a_host_gives_an_output_only_to_the_publisher_and_to_the_units_voters():
    bench, job, poll = hosting()
    meet(bench, CAROL)
    bench.hear(*poll.closed({ALICE: {0: GOOD}, BOB: {0: OTHER}}))
    arrive(bench, job, bench.wait(HEAD_START_MS + 2_000))
    output = cid_from_sha256(GOOD)
    assert [one for one in (PAULA, BOB, CAROL) if bench.node.may_fetch(one, output)] == [PAULA, BOB]


@pytest.mark.parametrize("hosted", [True, False])
def test_a_volunteer_compares_with_the_output_of_a_voter_that_is_gone(hosted):
    bench = member(ALICE, slots=1)
    meet(bench, *([HOST] if hosted else [PAULA]))
    job = opened(bench, units=1, comparison=Tolerance(()))
    bench.hear(*Poll(job.job).closed({BOB: {0: OTHER}}), source=HOST if hosted else PAULA)
    bench.wait(60_000)
    execute(bench, job, 0, answer=max(digest(str(number)) for number in range(99)))
    compared = only(ef.Compare, bench.wait(20_000))
    assert [one.candidate.sha256 for one in compared] == [OTHER] * hosted


def test_volunteers_ask_the_hosts_first_and_a_host_only_those_before_it():
    asked = {}
    for me in (ALICE, HOST, SECOND):
        bench = member(me, HOST, SECOND, slots=int(me == ALICE))
        meet(bench, *({PAULA, HOST, SECOND} - {me}))
        opened(bench)
        sources = only(ef.OpenJob, bench.effects)[0].sources
        asked[me] = sources[: sources.index(PAULA)]
    assert asked == {ALICE: (HOST, SECOND), HOST: (), SECOND: (HOST,)}


def publishing(**how):
    bench = member(PAULA)
    meet(bench, HOST)
    job = bench.publish(**how)
    bench.tell(ev.InputsKnown(job, ((PACK, 500, (0,)),), **({"chosen": ()} if how else {})))
    blobs = tuple(sorted(bench.node.jobs[job].custody.table.inputs))
    return bench, job, blobs


def test_a_hosts_copy_suffices_once_it_has_passed_a_challenge():
    bench, job, blobs = publishing()
    known = bench.node.jobs[job]
    bench.hear(Poll(job)[HOST].says(ms.Keep(blobs)))
    assert set(bench.node.kept(known, bench.now).values()) == {0}
    for blob in blobs:
        bench.tell(ev.ChallengeAnswered(job, blob, HOST, "good"))
    assert set(bench.node.kept(known, bench.now).values()) == {COPIES}
    assert known.volunteers == 0
    meet(bench, ALICE)
    assert not only(ef.Send, bench.tell(ev.PublisherLeaving(job, PAULA)))
    bench.tell(ev.ChallengeAnswered(job, PACK, HOST, "wrong"))
    assert bench.node.kept(known, bench.now)[PACK] == 0
    assert only(ef.Send, bench.tell(ev.PublisherLeaving(job, PAULA)))


def test_a_host_gets_no_key_of_a_private_job_although_it_claims_a_unit():
    bench, job, _ = publishing(units=4)
    meet(bench, ALICE)
    given = []
    for unit, who in enumerate((HOST, ALICE)):
        bench.hear(Poll(job)[who].says(ms.Claim((unit,))))
        given += only(ef.GiveKeys, bench.tell(ev.KeysRequested(who, job, bytes(32), (unit,))))
    assert [one.peer for one in given] == [ALICE]


def receivers(effects, kind):
    sends = [one for one in only(ef.Send, effects) if kind(one.message)]
    return {peer for one in sends for peer in one.peers}


def test_the_owners_bans_go_only_to_hosts_and_publishers_also_later():
    bench, listed = member(HOST), ban_list(BOB)
    meet(bench, OWNER, ALICE)

    def is_list(message):
        return message == ms.Deliver(listed.sealed)

    assert receivers(bench.tell(ev.BanListReceived(OWNER, listed)), is_list) == {OWNER}
    assert receivers(meet(bench, PAULA, BOB), is_list) == {PAULA}
    assert receivers(bench.wait(120_000), is_list) == {OWNER, PAULA}


def test_only_a_newer_list_of_the_owners_key_is_taken():
    bench, listed = member(PAULA), ban_list(BOB, sequence=2)
    bench.tell(ev.BanListReceived(HOST, listed))
    for other in (ban_list(sequence=1), ban_list(ALICE, sequence=3, owner=HOST)):
        assert bench.tell(ev.BanListReceived(HOST, other)) == []
    assert bench.node.ban_lists.of_owner == listed


def test_a_host_serves_no_blob_to_a_banned_volunteer():
    bench, _, _ = hosting()
    bench.tell(ev.BansChanged((BOB,)))
    model = bench.settlement().manifest.model
    assert [one for one in (ALICE, BOB) if bench.node.may_fetch(one, model, True)] == [ALICE]


def test_visitors_blocks_go_from_a_host_to_the_owner_alone():
    blocks = ms.Blocks((ms.BlockTabs("11.0.0.0/24", 1, (CAROL,)),))
    bench = member(HOST)
    meet(bench, OWNER, PAULA, ALICE)
    told = bench.tell(ev.BlocksReceived(HOST, blocks))
    assert receivers(told, lambda message: message == blocks) == {OWNER}
    owner = member(OWNER)
    owner.tell(ev.BlocksReceived(ALICE, blocks))
    owner.tell(ev.BlocksReceived(HOST, blocks))
    assert owner.node.ban_lists.host_blocks == {HOST: blocks}


def test_a_banned_peer_is_not_counted_as_a_volunteer_of_the_job():
    bench, job_id, _ = hosting()
    job = bench.node.jobs[job_id]
    job.participants.peers.update({ALICE: True, BOB: True})
    before = job.volunteers
    job.participants.banned = frozenset({BOB})
    assert job.volunteers == before - 1


def test_a_host_names_the_limits_on_peers_and_jobs_when_it_reaches_them():
    bench = member(HOST)

    def named():
        return [words in idle_reason(bench.node) for words in ("256 places", "128 open jobs")]

    for number in range(256):
        assert named() == [False, False]
        bench.tell(ev.PeerConnected(peer(str(number))))
    for number in range(128):
        assert named() == [True, False]
        bench.tell(ev.ManifestReceived(PAULA, unseal(seal(manifest(name=str(number))))))
    assert named() == [True, True]
