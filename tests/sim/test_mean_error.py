"""The sampling rule alone: the best cheat's mean error, and the bounds that jobs request."""

from __future__ import annotations

from statistics import fmean

import pytest

from p2pfleet.core.model.audit import AuditTally
from p2pfleet.core.rules import audit, error_bound
from tests.sim.mean_error import best_cheat, optimum, play, series_optimum


def test_the_best_cheat_gets_at_most_one_per_cent_through_at_any_size():
    sizes = [*range(600, 16_000, 21), 2_609, 3_953, 100_000, 250_000, 1_000_000]
    assert max(map(optimum, sizes)) <= 0.01
    assert optimum(599) == 0


def test_the_shorter_lots_of_a_long_map_let_little_more_through():
    sizes = [4_200, 6_200, 33_000, 90_000, 250_000]
    assert max(series_optimum(items, 4_096) for items in sizes) <= 0.0135
    assert max(series_optimum(items, 32_768) for items in sizes[2:]) <= 0.01


@pytest.mark.parametrize(("items", "batch", "jobs"), [(100_000, 79, 40), (10**6, 1_000, 20)])
def test_the_best_cheat_gets_about_its_optimum_against_the_real_sampling(items, batch, jobs):
    best = best_cheat(items)
    share = fmean(play(items, batch, seed, best)[0] for seed in range(jobs)) / items
    assert 0.004 < share < 0.009


@pytest.mark.parametrize("asked", [0.05, 0.0125, 0.001])
@pytest.mark.parametrize("items", [2_000, 77_777, 10**6])
def test_a_job_that_asks_for_a_bound_prints_it_whatever_is_found(asked, items):
    block = audit.block_units(audit.ppm_for_block(error_bound.block_for(asked, items)))
    for findings in (0, 1, 5):
        executed = min(items, -(-items // block) << findings)
        tally = AuditTally(executed, findings, 0, findings, items - executed, ratchet=1)
        assert error_bound.wrong_share_max(tally, block, items) <= asked


@pytest.mark.parametrize(("ratchet", "holds"), [(True, True), (False, False)])
def test_a_requested_bound_holds_only_if_the_audit_rate_never_falls(ratchet, holds):
    items, block, jobs = 12_000, 16, 100

    def one_block(lots, level):
        return 0, max(1, block >> level)

    runs = [play(items, 16, n, one_block, 10**6 // block, ratchet) for n in range(jobs)]
    missed = sum(wrong > error_bound.RATCHET_BLOCKS * block for wrong, _, _ in runs)
    assert (missed <= 0.05 * jobs) == holds
