"""Choose the next token from a row of logits, or check a token that another machine chose.

Sampling is the Gumbel-max rule with counter-based noise, so it is an argmax like greedy decoding.
One gap rule therefore covers both, and any position can be checked on its own.
"""

from __future__ import annotations

import math
from typing import Any, NamedTuple

import numpy as np

Array = np.ndarray[Any, Any]

SKETCH_COLUMNS = 4
SKETCH_MAX = 64.0
"""Masked logits would otherwise widen the tolerance, which is relative to the largest element."""

_GOLDEN = 0x9E3779B97F4A7C15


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
        values = logits.astype(np.float64)
        tokens = _Nucleus(values, self).tokens()
        return int(tokens[self._scores(values, tokens, position).argmax()])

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
    key = np.array([sampling.seed], np.uint64)
    for counter in (sampling.stream % 2**64, position):
        key = _splitmix(key, np.array([counter], np.uint64))
    uniform = ((_splitmix(key, tokens.astype(np.uint64)) >> 12) + 0.5) * 2.0**-52
    gumbel: Array = -np.log(-np.log(uniform))
    return gumbel


def _splitmix(key: Array, counters: Array) -> Array:
    """Return the outputs number ``counters`` (from 0) of SplitMix64 with the seed ``key``."""
    mixed: Array = key + (counters + 1) * np.uint64(_GOLDEN)
    for shift, multiplier in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB)):
        mixed ^= mixed >> shift
        mixed *= np.uint64(multiplier)
    mixed ^= mixed >> 31
    return mixed


def sketch(logits: Array, token: int) -> Array:
    """Return the largest logit in each quarter of the vocabulary, minus that of ``token``.

    Maxima need every logit, so a checker cannot save the output layer either.
    """
    starts = np.arange(SKETCH_COLUMNS) * len(logits) // SKETCH_COLUMNS
    found: Array = np.maximum.reduceat(logits, starts) - logits[token]
    return found.clip(-SKETCH_MAX, SKETCH_MAX)
