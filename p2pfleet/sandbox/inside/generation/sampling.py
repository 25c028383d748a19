"""Choose the next token from a row of logits, or check a token that another machine chose.

Sampling is the Gumbel-max rule with counter-based noise, so it is an argmax like greedy decoding.
One gap rule therefore covers both, and any position can be checked on its own.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np

Array = np.ndarray[Any, Any]

SKETCH_COLUMNS = 4
SKETCH_MAX = 64.0
"""Masked logits would otherwise widen the tolerance, which is relative to the largest element."""

_GOLDEN = 0x9E3779B97F4A7C15
MIXERS = (30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB), (31, 1)
"""SplitMix64: its increment, and the shift and the multiplier of each round."""
_RARE_BITS, _USUAL_NOISE = np.uint64(2**64 - 2**54), 7
"""One token in 1,024 has random bits of at least the first. The noise of all others is below 7."""
_EDGE_SHARE = 1e-4
"""Sums in float32 decide whether a token is in the nucleus, unless it is so close to the edge."""


class Sampling(NamedTuple):
    """How tokens are drawn for one prompt. A ``temperature`` of 0 is greedy decoding."""

    temperature: float
    top_p: float
    seed: int
    stream: int

    def choose(self, logits: Array, position: int) -> int:
        """Return the token at ``position`` of the answer; of equal scores, the lowest."""
        if not self.temperature:
            return int(logits.argmax())
        # The last round leaves the high bits as they are, and only a few tokens need the others.
        bits = _mixed(noise_keys([self], [position]) + increments(len(logits)), MIXERS[:-1])
        token = self._winner(logits, bits)
        return token if self.top_p >= 1 else self._winner_in_nucleus(logits, bits, token)

    def _winner(self, logits: Array, bits: Array) -> int:
        """Return the token with the highest score, from the logarithms of about a thousand."""

        def scores(tokens: Array) -> Array:
            found: Array = logits[tokens] + self.temperature * _gumbel(
                _mixed(bits[tokens], MIXERS[-1:])
            )
            return found

        is_rare = bits >= _RARE_BITS
        reached = scores(np.append(np.flatnonzero(is_rare), logits.argmax())).max()
        is_near = logits >= float(reached - _USUAL_NOISE * self.temperature)
        tokens = np.flatnonzero(is_rare | is_near)
        return int(tokens[scores(tokens).argmax()])

    def _winner_in_nucleus(self, logits: Array, bits: Array, token: int) -> int:
        """Reject winners from ``token`` on until one is in the nucleus. That needs no sorting."""
        if logits[token] == (top := logits.max()):
            return token
        with np.errstate(over="ignore"):
            weights = np.exp((logits - top) / self.temperature)
        total = weights.sum()
        while True:
            is_above = logits > logits[token]
            excess = (weights * is_above).sum() / total - self.top_p
            if excess < -_EDGE_SHARE:
                return token
            if excess < _EDGE_SHARE:
                tokens = _Nucleus(logits.astype(np.float64), self).tokens()
                return int(tokens[self._winner(logits[tokens], bits[tokens])])
            token = self._winner(np.where(is_above, logits, -np.inf), bits)

    def accepts(self, logits: Array, position: int, token: int, gap: float) -> bool:
        """Return whether logits whose differences are off by up to ``gap`` could give ``token``."""
        if not 0 <= token < len(logits):
            return False
        best = float(logits.max())
        if not self.temperature:
            return float(logits[token]) >= best - gap
        values = logits.astype(np.float64)
        nucleus = _Nucleus(values, self)
        if not nucleus.may_hold(token, gap):
            return False
        allowed = self._scores(values, np.array([token]), position)[0] + gap
        # Every nucleus holds the most likely token, whichever of these that was.
        if self._scores(values, np.flatnonzero(values >= best - gap), position).min() > allowed:
            return False
        tokens = nucleus.tokens()
        return not nucleus.must_hold(tokens[self._scores(values, tokens, position) > allowed], gap)

    def _scores(self, values: Array, tokens: Array, position: int) -> Array:
        scores: Array = values[tokens] + self.temperature * noise(self, position, tokens)
        return scores


class _Nucleus:
    """The top-p set: the tokens for which all more likely ones have less than ``top_p``."""

    def __init__(self, values: Array, sampling: Sampling) -> None:
        self._values = values
        self._temperature, self._top_p = sampling.temperature, sampling.top_p
        if self._top_p < 1:
            self._ascending = np.sort(values)
            self._sums = np.append(0, np.cumsum(self._weights(self._ascending[::-1])))

    def tokens(self) -> Array:
        """Return its tokens in ascending order."""
        if self._top_p >= 1:
            return np.arange(len(self._values))
        count = np.searchsorted(self._sums, self._top_p * self._sums[-1])
        return np.flatnonzero(self._values >= self._ascending[-count])

    def may_hold(self, token: int, gap: float) -> bool:
        """Return whether an error of up to ``gap`` can put ``token`` into it."""
        if self._top_p >= 1:
            return True
        above = self._above(self._values[token] + gap)
        return bool(above < self._top_p * self._sums[-1] * self._factor(gap))

    def must_hold(self, tokens: Array, gap: float) -> bool:
        """Return whether one of ``tokens`` stays in it whatever the error, up to ``gap`` > 0."""
        if self._top_p >= 1:
            return bool(len(tokens))
        values = self._values[tokens]
        above = self._above(values - gap) - self._weights(values)
        return bool(np.any(above < self._top_p * self._sums[-1] / self._factor(gap)))

    def _weights(self, values: Array) -> Array:
        weights: Array = np.exp((values - self._ascending[-1]) / self._temperature)
        return weights

    def _above(self, values: Array) -> Array:
        """Return the weight of the tokens with a larger logit than each of ``values``."""
        ranks = len(self._ascending) - np.searchsorted(self._ascending, values, "right")
        sums: Array = self._sums[ranks]
        return sums

    def _factor(self, gap: float) -> float:
        """Return the most by which an error of ``gap`` multiplies a probability."""
        return math.exp(min(gap / self._temperature, 64))


def noise(sampling: Sampling, position: int, tokens: Array) -> Array:
    """Return the standard Gumbel noise of ``tokens`` at ``position``."""
    return _gumbel(_splitmix(noise_keys([sampling], [position]), tokens.astype(np.uint64)))


def noise_keys(samplings: Sequence[Sampling], positions: Sequence[int]) -> Array:
    """Return the seed of the noise of each answer at its position."""
    keys = np.array([one.seed for one in samplings], np.uint64)
    for counters in ([one.stream % 2**64 for one in samplings], positions):
        keys = _splitmix(keys, np.array(counters, np.uint64))
    return keys


def _gumbel(bits: Array) -> Array:
    gumbel: Array = -np.log(-np.log(((bits >> 12) + 0.5) * 2.0**-52))
    return gumbel


def _splitmix(key: Array, counters: Array) -> Array:
    """Return the outputs number ``counters`` (from 0) of SplitMix64 with the seed ``key``."""
    return _mixed(key + (counters + 1) * np.uint64(_GOLDEN))


@lru_cache(2)
def increments(count: int) -> Array:
    """Return what SplitMix64 adds to its seed for each of the first ``count`` outputs."""
    return np.arange(1, count + 1, dtype=np.uint64) * np.uint64(_GOLDEN)


def _mixed(states: Array, rounds: Sequence[tuple[int, int]] = MIXERS) -> Array:
    for shift, multiplier in rounds:
        states ^= states >> shift
        if multiplier > 1:
            states *= np.uint64(multiplier)
    return states


def sketch(logits: Array, token: int) -> Array:
    """Return the largest logit in each quarter of the vocabulary, minus that of ``token``.

    Maxima need every logit, so a checker cannot save the output layer either.
    """
    return sketch_of(maxima(logits), logits[token])


def sketch_of(largest: Array, own: Array) -> Array:
    """Return the sketch from a row's ``largest`` logits and the token's ``own``."""
    found: Array = (largest - own).clip(-SKETCH_MAX, SKETCH_MAX)
    return found


def maxima(logits: Array) -> Array:
    """Return the largest logit in each quarter of the vocabulary."""
    found: Array = np.maximum.reduceat(logits, quarters(len(logits))[:-1])
    return found


def quarters(vocabulary: int) -> list[int]:
    """Return where each quarter begins, and where the last one ends."""
    return [at * vocabulary // SKETCH_COLUMNS for at in range(SKETCH_COLUMNS + 1)]
