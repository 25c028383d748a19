"""The choice of a token, and the gap rule."""

from __future__ import annotations

import numpy as np
import pytest

from p2pfleet.sandbox.inside.generation.sampling import Sampling, _Nucleus, _splitmix, noise, sketch

GAP = 2e-3
SAMPLINGS = [(0, 1), (1, 1), (0.7, 0.9), (1, 0.5), (1.5, 0.05), (1e-6, 0.3)]


def test_the_noise_comes_from_splitmix64():
    """The first outputs of the reference implementation for the seed 1234567."""
    found = _splitmix(np.array([1234567], np.uint64), np.arange(3, dtype=np.uint64))
    assert found.tolist() == [6457827717110365317, 3203168211198807973, 9817491932198370423]


@pytest.mark.parametrize(
    ("temperature", "top_p", "expected"),
    [
        (1, 1, [0.1, 0.5, 0.15, 0.25]),
        (1, 0.7, [0, 2 / 3, 0, 1 / 3]),
        (1, 0.8, [0, 5 / 9, 1.5 / 9, 2.5 / 9]),
        (0.5, 1, np.array([0.01, 0.25, 0.0225, 0.0625]) / 0.345),
        (0, 0.9, [0, 1, 0, 0]),
    ],
)
def test_tokens_are_drawn_with_their_probabilities(temperature, top_p, expected):
    logits = np.log([0.1, 0.5, 0.15, 0.25]).astype(np.float32)
    drawn = [Sampling(temperature, top_p, 3, n // 50).choose(logits, n % 50) for n in range(3000)]
    np.testing.assert_allclose(np.bincount(drawn, minlength=4) / 3000, expected, atol=0.025)


@pytest.mark.parametrize(("temperature", "top_p"), SAMPLINGS)
def test_what_a_machine_with_slightly_other_logits_chooses_is_accepted(temperature, top_p):
    """The logits lie on a coarse grid, so that ties are common, also at the edge of the nucleus."""
    random, sampling, turned = np.random.default_rng(1), Sampling(temperature, top_p, 5, 0), 0
    for position in range(600):
        mine = random.integers(0, 4, 12).astype(np.float32)
        theirs = mine + random.uniform(-0.49, 0.49, 12).astype(np.float32) * GAP
        token = sampling.choose(theirs, position)
        turned += token != sampling.choose(mine, position)
        assert sampling.accepts(mine, position, token, GAP)
        assert sampling.accepts(theirs, position, sampling.choose(mine, position), GAP)
    assert turned >= 10 or (temperature, top_p) == (1, 1)


@pytest.mark.parametrize(("temperature", "top_p"), SAMPLINGS)
def test_away_from_ties_only_the_chosen_token_is_accepted(temperature, top_p):
    random, sampling, alone = np.random.default_rng(2), Sampling(temperature, top_p, 5, 0), 0
    for position in range(100):
        logits = random.normal(0, 3, 16).astype(np.float32)
        accepted = [t for t in range(-1, 17) if sampling.accepts(logits, position, t, GAP)]
        assert sampling.choose(logits, position) in accepted
        alone += len(accepted) == 1
    assert alone >= 98


@pytest.mark.parametrize(("temperature", "top_p"), [*SAMPLINGS[1:], (10, 0.999), (0.2, 0.95)])
def test_skipping_hopeless_tokens_draws_what_scoring_all_would(temperature, top_p):
    random, sampling = np.random.default_rng(3), Sampling(temperature, top_p, 2**63 - 1, -4)
    for position in range(240):
        logits = random.normal(0, (0, 0.3, 2, 6)[position % 4], 20_000).astype(np.float32)
        logits = logits.round(1) if position % 3 == 0 else logits
        logits[random.random(len(logits)) < (0, 0, 0, 0.5, 0.999)[position % 5]] = -np.inf
        tokens = _Nucleus(logits.astype(np.float64), sampling).tokens()
        scores = logits[tokens] + temperature * noise(sampling, position, tokens)
        assert sampling.choose(logits, position) == tokens[scores.argmax()]


def test_a_tie_for_the_lead_does_not_admit_other_tokens():
    logits = np.array([0, 5, 5, 4.9], np.float32)
    sampling = Sampling(1e-6, 0.01, 0, 0)
    assert [t for t in range(4) if sampling.accepts(logits, 0, t, GAP)] == [1, 2]


def test_the_sketch_is_bounded_where_tokens_are_masked():
    logits = np.array([1, 2, 7, 3, 0, 4, -np.inf, -1e30], np.float32)
    assert sketch(logits, 2).tolist() == [-5, 0, -3, -64]
