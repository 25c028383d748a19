"""Claims in a job whose units are decoded in groups."""

from __future__ import annotations

import pytest

from p2pfleet.core import effects as ef
from p2pfleet.core import events as ev
from p2pfleet.core.model.job import PLAIN, Effort, RunOptions
from p2pfleet.core.rules.claims import group_claims, group_units
from p2pfleet.core.wire import messages as ms
from tests.core.bench import Bench, commits, entries, execute, executed_units, only
from tests.core.samples import BOB, PAULA, Voter, manifest, seal, unseal


def opened(units=100, chosen=None, options=PLAIN, threads=1, **terms):
    bench = Bench()
    bench.meet(PAULA)
    job = unseal(seal(manifest(units=units, **terms)))
    bench.tell(ev.ManifestReceived(PAULA, job))
    bench.tell(ev.InputsKnown(job.job, (), chosen, needs=("drafts", "generation"), options=options))
    bench.tell(ev.JobOpened(job.job, threads=threads))
    bench.wait(1_000)
    return bench, job


def said(bench, kind):
    return [n for entry in entries(bench.effects) if type(entry) is kind for n in entry.units]


def test_a_group_is_a_fair_share_and_its_claims_fit_a_lease():
    assert [group_units(2, left, 4) for left in (3, 100, 10_000)] == [2, 25, 128]
    assert [group_claims(ms, 2, 60_000) for ms in (5_000, 90_000)] == [24, 2]


def test_a_gpu_holds_two_large_groups_within_its_share_and_returns_them_when_it_leaves():
    assert [group_units(2, left, 4, 0, gpus=1) for left in (100, 100_000)] == [25, 64 + 2_048]
    bench, job = opened(400, options=RunOptions(32, 12_800))
    bench.tell(ev.SlotsChanged(job.job, 2, gpus=1))
    for unit in executed_units(bench.effects)[:2]:  # one group of 64 prompts
        execute(bench, job, unit, 100)
    bench.wait(1_000)
    held = bench.node.jobs[job.job].volunteer.held
    assert len(held) == 3 + 64
    withdrawn = only(ef.Withdraw, bench.tell(ev.SlotsChanged(job.job, 1)))
    assert (len(held), len(withdrawn[0].units)) == (3, 64)


def test_a_new_volunteer_starts_a_small_group_and_claims_only_its_allowance():
    bench, _ = opened()
    assert len(set(executed_units(bench.effects))) == 8
    assert said(bench, ms.Claim) == sorted(executed_units(bench.effects)[:4])
    bench.wait(bench.settlement().manifest.lease_ms)
    assert len(set(said(bench, ms.Claim))) == 4, "renewals name only the claimed units"


def test_a_child_with_threads_gets_the_prompts_of_as_many_children():
    assert len(set(executed_units(opened(threads=7)[0].effects))) == 56
    private, _ = opened(chosen=(), threads=3, lease_ms=600_000)
    assert len(said(private, ms.Claim)) == 3
    assert [group_claims(ms, 1, 600_000, 6) for ms in (None, 5_000, 90_000)] == [7, 24, 7]


def running_after_one(wall_ms, **how):
    bench, job = opened(**how)
    first = executed_units(bench.effects)[0]
    execute(bench, job, first, wall_ms)
    bench.wait(1_000)
    return len(set(executed_units(bench.effects))) - 1


@pytest.mark.parametrize(("wall_ms", "units"), [(500, 64), (6_000, 20), (60_000, 8)])
def test_early_starts_end_within_two_minutes_or_just_make_a_group(wall_ms, units):
    assert running_after_one(wall_ms) == units


def test_a_slot_holds_a_group_of_batches_and_one_more():
    assert running_after_one(5_000, options=RunOptions(15, 1_500)) == 6


@pytest.mark.parametrize("terms", [{"chosen": ()}, {"effort": Effort(budget=500)}])
def test_nothing_starts_early_where_keys_or_a_budget_follow_claims(terms):
    bench, _ = opened(**terms)
    assert len(executed_units(bench.effects)) == 4


def test_an_early_answer_waits_for_its_claim_and_then_counts():
    bench, job = opened(8)
    first, *_ = started = executed_units(bench.effects)
    for unit in started[4:]:
        execute(bench, job, unit)
    bench.wait(2_000)
    assert commits(bench.effects) == []
    execute(bench, job, first)
    bench.wait(5_000)
    assert {unit for unit, _ in commits(bench.effects)} == {first, *started[4:]}
    assert all(bench.node.me in bench.unit(unit).commits for unit in started[4:])
    assert executed_units(bench.effects) == started


def test_an_early_start_gives_way_to_any_claim_in_silence():
    bench, job = opened(8)
    early = executed_units(bench.effects)[4:]
    bench.meet(BOB)
    told = bench.hear(Voter(BOB, job.job).says(ms.Claim(tuple(sorted(early)))))
    bench.wait(1_000)
    assert {unit for each in only(ef.Withdraw, told) for unit in each.units} == set(early)
    assert said(bench, ms.Release) == []


def test_a_unit_that_fails_early_is_claimed_and_run_again_before_it_is_reported():
    bench, job = opened(5)
    first, *_, early = executed_units(bench.effects)
    fault = ev.UnitFaulted(job.job, early, "model", "no")
    told = bench.tell(fault) + bench.wait(2_000)
    assert (entries(told), executed_units(told)) == ([], [])
    assert executed_units(execute(bench, job, first) + bench.wait(2_000)) == [early]
    told = bench.tell(fault) + bench.wait(2_000)
    assert [entry.unit for entry in only(ms.Failure, entries(told))] == [early]


def test_slow_units_are_claimed_only_as_far_as_a_lease_reaches():
    bench, job = opened()
    slow_ms = bench.settlement().manifest.lease_ms // 5
    for unit in executed_units(bench.effects)[:10]:
        execute(bench, job, unit, slow_ms)
        bench.wait(1_000)
    assert len(bench.settlement().leases.holding[bench.node.me]) == 5
