"""Answers without an accepted claim have no effect, and claims hold a unit only so long."""

from __future__ import annotations

import random

import pytest

from p2pfleet.core.model.job import Effort
from p2pfleet.core.state.job import intake
from p2pfleet.core.state.voting.settlement import Settlement
from p2pfleet.core.wire.messages import Claim, Failure, Release
from tests.core.samples import (
    ALICE,
    BAD,
    BOB,
    GOOD,
    MALLORY,
    SAMPLE,
    Poll,
    everybody,
    manifest,
    peer,
)

NOW = 1_000_000


def desk(*frames, **how):
    settlement = Settlement.create(SAMPLE.job, manifest(units=1_000, **how), NOW, judge=False)
    for frame in frames:
        intake.apply(settlement, frame, NOW, everybody)
    return settlement


def test_votes_commitments_and_failures_without_a_claim_change_nothing():
    poll = Poll(SAMPLE.job)
    frames = poll.closed({who: {0: BAD} for who in (ALICE, BOB)}, claimed=False)
    frames += [poll[who].commits({1: BAD}, claimed=False) for who in (ALICE, BOB)]
    frames += [poll[who].says(Failure(2, 0, "no")) for who in (ALICE, BOB)]
    found = desk(*frames, effort=Effort(budget=10))
    assert (found.units, found.votes, found.spent) == ({}, 0, {})
    assert found.flying(1, NOW, everybody) == []


@pytest.mark.parametrize("frames_of_claims", [1, 25])
def test_claims_beyond_the_allowance_grant_nothing(frames_of_claims):
    poll, size = Poll(SAMPLE.job), 200 // frames_of_claims
    claims = [
        poll[who].says(Claim(tuple(range(first, first + size))))
        for who in (ALICE, BOB)
        for first in range(0, 200, size)
    ]
    junk = dict.fromkeys(range(200), BAD)
    found = desk(*claims, *poll.closed({ALICE: junk, BOB: junk}, claimed=False))
    assert found.count("certified") == 8


def test_an_answer_that_was_running_when_its_claim_was_released_counts():
    poll = Poll(SAMPLE.job)
    frames = [poll[ALICE].says(Claim((0,))), poll[ALICE].says(Release((0,)))]
    assert desk(*frames, *poll.closed({ALICE: {0: GOOD}}, claimed=False)).votes == 1


@pytest.mark.parametrize("seed", range(20))
def test_an_honest_authors_answers_all_count_in_whatever_order_its_frames_arrive(seed):
    poll, frames, done = Poll(SAMPLE.job), [], 0
    for size in (4, 12, 36, 108, 250):
        units = tuple(range(done, done + size))
        frames.append(poll[ALICE].says(Claim(units)))
        frames += poll.closed({ALICE: dict.fromkeys(units, GOOD)}, claimed=False)
        done += size
    frames += [poll[ALICE].says(Claim((done,))), poll[ALICE].says(Failure(done, 0, "no"))]
    random.Random(seed).shuffle(frames)
    found = desk(*frames)
    assert (found.votes, list(found.unit(done).failures), found.parked) == (done, [ALICE], {})


def test_the_commitments_of_a_debtor_keep_nobody_out():
    poll = Poll(SAMPLE.job)
    found = desk(poll[MALLORY].commits({0: BAD}))
    assert found.flying(0, NOW, everybody) == [MALLORY]
    later = NOW + found.debt_ms
    intake.apply(found, poll[MALLORY].commits({1: BAD}), later, everybody)
    assert found.flying(1, later, everybody) == []


@pytest.mark.parametrize("released", [False, True])
def test_fresh_keys_cannot_take_turns_at_holding_a_unit(released):
    poll, found = Poll(SAMPLE.job), desk()
    step, held_ms = found.manifest.lease_ms, 0
    for turn in range(100):
        key, now = poll[peer(str(turn))], NOW + turn * step
        intake.apply(found, key.says(Claim((0,))), now, everybody)
        held_ms += step * bool(found.flying(0, now, everybody))
        if released:
            intake.apply(found, key.says(Release((0,))), now + step - 1, everybody)
    assert 2 * found.leases.hold_ms <= held_ms <= 2 * found.leases.hold_ms + step
