"""The right to read a row: the inputs of single units, and packs."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.ids import cid_from_sha256
from p2pfleet.core.rules import claims, shards
from p2pfleet.core.state.job.readers import FORGIVE_MS
from p2pfleet.core.state.node.access import RECORD_MS, Right
from p2pfleet.core.wire import messages as ms
from tests.core.bench import Bench, entries, only, restarted
from tests.core.samples import (
    ALICE,
    BOB,
    CAROL,
    GOOD,
    MALLORY,
    PAULA,
    Poll,
    manifest,
    peer,
    seal,
    unseal,
)
from tests.support.core.hosts import HOST, PACK, hosting, meet, member

CROWD = [peer(f"volunteer {number}") for number in range(8)]


def publishing(*present, total_bytes=2**24, host=False):
    """A publisher with a job of 200 units in one pack, in which ``present`` take part."""
    bench = member(PAULA) if host else Bench(PAULA, slots=0)
    meet(bench, *present)
    job = unseal(seal(replace(manifest(units=200), total_bytes=total_bytes)))
    bench.tell(ev.ManifestReceived(PAULA, job))
    bench.tell(ev.InputsKnown(job.job, ((PACK, 500, (0,)),)))
    for one in present:
        bench.node.jobs[job.job].participants.join(one)
    return bench, job.job, Poll(job.job)


@pytest.fixture(params=["publisher", "host"])
def server(request):
    return publishing(ALICE, BOB) if request.param == "publisher" else hosting(units=200)


def served(bench, job, who, units, fetch=False):
    """Ask for inputs, and return the units that are served."""
    bench.tell(ev.InputsAsked(job, who, tuple(units), fetch))
    return [unit for unit in units if bench.node.input_right(job, who, unit) == "given"]


def keepers(bench, peers):
    return [one for one in peers if bench.node.may_fetch(one, cid_from_sha256(PACK))]


def gave(effects):
    return [entry for entry in entries(effects) if isinstance(entry, ms.Gave)]


@pytest.mark.parametrize("claim", [ms.Claim, ms.Read])
def test_an_input_goes_only_to_its_claimant_while_the_claim_stands(server, claim):
    bench, job, poll = server
    assert served(bench, job, ALICE, range(5)) == []
    bench.hear(poll[ALICE].says(claim((1, 2, 3, 4))))
    assert served(bench, job, ALICE, range(5)) == [1, 2, 3, 4]
    assert served(bench, job, BOB, range(5)) == []
    bench.hear(poll[ALICE].says(ms.Release((1,)), ms.Failure(2, 0, "model: bad")))
    bench.hear(poll[ALICE].commits({3: GOOD}, claimed=False))
    assert served(bench, job, ALICE, range(5)) == [4]
    assert keepers(bench, [ALICE, BOB, MALLORY]) == []


def test_a_claim_behind_a_gap_or_of_an_excluded_key_gets_nothing(server):
    bench, job, poll = server
    first, second = poll[ALICE].says(ms.Claim((0,))), poll[ALICE].says(ms.Claim((1,)))
    bench.hear(second)
    assert served(bench, job, ALICE, [1]) == []
    bench.hear(first)
    assert served(bench, job, ALICE, [1]) == [1]
    bench.settlement().excluded[ALICE] = True
    assert served(bench, job, ALICE, [0]) == []


def test_a_host_serves_no_input_of_a_decided_unit():
    bench, job, poll = hosting(units=2)
    meet(bench, CAROL)
    bench.hear(*poll.closed({ALICE: {0: GOOD}, BOB: {0: GOOD}}))
    bench.hear(poll[CAROL].says(ms.Read((0, 1))))
    assert served(bench, job, CAROL, [0, 1]) == [1]


def test_the_limit_grows_with_answers_and_not_with_releases(server):
    bench, job, poll = server
    bench.hear(poll[ALICE].says(ms.Read(tuple(range(100)))))
    assert served(bench, job, ALICE, range(100)) == [*range(16)]
    bench.hear(poll[ALICE].says(ms.Release(tuple(range(2, 16)))))
    assert served(bench, job, ALICE, range(16, 100)) == []
    bench.hear(poll[ALICE].commits({0: GOOD, 1: GOOD}, claimed=False))
    assert len(served(bench, job, ALICE, range(16, 100))) == 2 + 2 * 3


def test_commitments_that_stay_unrevealed_do_not_raise_the_limit(server):
    bench, job, poll = server
    bench.hear(poll[ALICE].commits(dict.fromkeys(range(4), GOOD)))
    bench.hear(poll[ALICE].says(ms.Read(tuple(range(4, 100)))))
    bench.wait(60_000)
    assert len(served(bench, job, ALICE, range(4, 100))) == 16 - 4


def test_a_volunteer_at_its_limit_gets_one_more_unit_after_a_while():
    bench, job, poll = hosting(units=200)
    bench.hear(poll[ALICE].says(ms.Read(tuple(range(100)))))
    served(bench, job, ALICE, range(100))
    bench.wait(FORGIVE_MS)
    assert len(served(bench, job, ALICE, range(100))) == 17


@pytest.mark.parametrize("batch", [0, 4, 16])
def test_a_gpu_may_read_all_that_it_claims_after_its_first_group(batch):
    prompts = batch or 1
    first = claims.unanswered_max(0, True, batch)
    assert claims.GROUP_UNITS <= first * prompts <= max(claims.GROUP_UNITS, 16 * prompts)
    assert claims.unanswered_max(first, True, batch) * prompts >= 2_048


def test_a_claim_outlasts_a_restart_of_the_server():
    bench, job, poll = publishing(ALICE)
    bench.hear(poll[ALICE].says(ms.Claim((3,))))
    again = restarted(bench)
    meet(again, ALICE)
    assert served(again, job, ALICE, range(5)) == [3]


def test_nothing_is_served_of_a_job_that_has_ended():
    bench, job, poll = hosting(units=2)
    bench.hear(poll[ALICE].says(ms.Claim((0,))))
    assert (served(bench, job, ALICE, [0]), keepers(bench, [PAULA])) == ([0], [PAULA])
    del bench.node.jobs[job]
    assert (served(bench, job, ALICE, [0]), keepers(bench, [PAULA])) == ([], [])


# ---- keepers and proxies ----


def test_a_pack_goes_to_the_host_and_to_no_volunteer_whatever_it_signs():
    bench, _, poll = publishing(HOST, ALICE, MALLORY, host=True)
    bench.hear(poll[MALLORY].says(ms.Keep((PACK,)), ms.Gave(MALLORY, (PACK,), ())))
    bench.hear(poll[ALICE].says(ms.Gave(MALLORY, (PACK,), ())))
    bench.hear(*poll.closed({MALLORY: {0: PACK}, ALICE: {0: PACK}}))
    bench.wait(120_000)
    assert keepers(bench, [HOST, ALICE, MALLORY]) == [HOST]


def test_a_leaving_publisher_gives_a_pack_by_rank_and_records_each_keeper():
    bench, job, _ = publishing(*CROWD)
    bench.wait(120_000)
    assert keepers(bench, CROWD) == []
    bench.tell(ev.PublisherLeaving(job, PAULA))
    chosen = keepers(bench, [*CROWD, MALLORY])
    assert len(chosen) == 4
    assert bench.node.may_fetch(chosen[0], cid_from_sha256(PACK)) is Right.NEW
    told = bench.tell(ev.BlobGiven(chosen[0], PACK)) + bench.wait(1_000)
    assert gave(told) == [ms.Gave(chosen[0], (PACK,), ())]
    assert bench.node.may_fetch(chosen[0], cid_from_sha256(PACK)) is Right.HELD


def test_only_voters_keep_the_packs_of_a_small_job_unasked():
    bench, _, poll = publishing(ALICE, BOB, MALLORY, total_bytes=2**20)
    bench.hear(*poll.closed({ALICE: {0: GOOD}, BOB: {0: GOOD}}))
    bench.wait(60_000)
    assert keepers(bench, [ALICE, BOB, MALLORY]) == [ALICE, BOB]


def test_a_proxy_reads_only_for_an_unconnected_claimant_and_is_recorded():
    bench, job, poll = publishing(*CROWD)
    proxies = shards.reporters(manifest().salt, 0, CROWD)
    other = next(one for one in CROWD if one not in proxies)
    bench.hear(poll[ALICE].says(ms.Claim((1,))), poll[other].says(ms.Claim((2,))), source=other)
    assert served(bench, job, other, [0, 1]) == []
    assert served(bench, job, proxies[0], range(3)) == [1]
    assert gave(bench.wait(RECORD_MS)) == [ms.Gave(proxies[0], (), (1,))]
    assert not only(ef.SendFrames, bench.effects)
