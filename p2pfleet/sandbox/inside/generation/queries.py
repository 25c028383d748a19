"""The decoding loop's queries to a row of logits, so that a device need not send the whole row.

A row is a numpy array, on which a query runs itself, or a handle of logits that stay on a device.
A device answers all queries that were announced together, when the first of them is asked.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

from ..units import ModelError
from .masks import Mask
from .sampling import Array, Sampling, maxima, sketch

Row = Any
"""An array, or an object with ``announce`` and ``ask`` that ``whole`` can download."""


class Draw(NamedTuple):
    """Asks for the token at ``position`` of an answer whose ``mask`` is in ``state``.

    Only an encoder-decoder model has ``banned`` tokens, and no device runs one.
    """

    sampling: Sampling
    position: int
    mask: Mask | None
    state: int
    banned: tuple[int, ...] = ()

    def run(self, logits: Array) -> tuple[int, Array]:
        """Return the token and its sketch. That of masked logits could be guessed."""
        _require_finite(logits.max())
        token = self.sampling.choose(self.allowed(logits), self.position)
        return token, sketch(logits, token)

    def allowed(self, logits: Array) -> Array:
        """Return the logits among which the token is chosen."""
        if self.banned:
            logits = logits.copy()
            logits[[one for one in self.banned if one < len(logits)]] = -np.inf
        return logits if self.mask is None else self.mask.apply(self.state, logits)


class Weights(NamedTuple):
    """The answer to a :class:`Branch`.

    Attributes:
        maxima: The largest logit in each quarter of the vocabulary.
        spread: The log-sum-exp of all logits, minus the largest.
        children: The logits of the node's children.
        ending: The log-sum-exp of the other tokens that end a spelling, if there is one.
    """

    maxima: Array
    spread: float
    children: Array
    ending: float


class Branch(NamedTuple):
    """Asks for the weights at a node in the trie of a mask's spellings."""

    mask: Mask
    children: Sequence[int]
    is_spelling: bool

    def run(self, logits: Array) -> Weights:
        """Return the weights."""
        largest, ending = maxima(logits), -np.inf
        if max(self.children, default=0) >= len(logits):
            raise ModelError("model", "a choice has a token that it does not know")
        _require_finite(top := float(largest.max()))
        if self.is_spelling:
            ends = self.mask.terminators
            ends = ends[(ends < len(logits)) & ~np.isin(ends, self.children)]
            ending = np.logaddexp.reduce(logits[ends].astype(np.float64))
        # In float32, the last digits would depend on numpy's version, which exact jobs would show.
        spread = np.log(np.exp(logits.astype(float) - top).sum())
        return Weights(largest, spread, logits[list(self.children)], ending)


Query = Draw | Branch


def announce(row: Row, query: Callable[..., Query], *arguments: object) -> None:
    """Tell a device that ``query(*arguments)`` will be asked of ``row``."""
    if not isinstance(row, np.ndarray):
        row.announce(query(*arguments))


def ask(row: Row, query: Query) -> Any:
    """Return the answer to ``query``. Raises :class:`ModelError`."""
    return query.run(whole(row)) if isinstance(row, np.ndarray) else row.ask(query)


def whole(row: Row) -> Array:
    """Return all logits of a row, in float32 on the host."""
    return np.asarray(row, np.float32)


def _require_finite(top: float) -> None:
    if not np.isfinite(top):
        raise ModelError("model", "its logits are not finite")
