"""Score each choice as a whole answer (``protocol/generation.md``, *Choices*)."""

from __future__ import annotations

from collections import defaultdict
from functools import lru_cache

import numpy as np

from ..units import ModelError
from .choices import Tokens
from .masks import Mask
from .queries import Branch, Row, Weights, ask
from .sampling import Array, sketch_of

NEGLIGIBLE = 1e-4
"""Greedy decoding skips nodes that together have this share of the best choice's probability."""
LEAD = 0.01
"""It skips more only if the best choice is sure to lead by this share of its probability."""


class _Trie:
    """A mask's spellings. A node is a prefix of a spelling, or a whole one."""

    def __init__(self, mask: Mask) -> None:
        children: dict[Tokens, set[int]] = defaultdict(set)
        below: dict[Tokens, set[int]] = defaultdict(set)
        for spelling, number in mask.spellings.items():
            for length in range(len(spelling) + 1):
                children[spelling[:length]].update(spelling[length : length + 1])
                below[spelling[:length]].add(number)
        self.children = {node: sorted(some) for node, some in children.items()}
        self.below = {node: sorted(some) for node, some in below.items()}


_trie = lru_cache(4)(_Trie)


class ChoiceScores:
    """The search through one answer's spellings. All weights are logarithms of probabilities.

    Args:
        prunes: Whether decoding is greedy, so that nodes may be skipped.
        skippable: The share that replaces ``NEGLIGIBLE`` where the answer cannot depend on it.

    Attributes:
        first_sketch: For each first token of a choice, its row of the sketch.
    """

    def __init__(self, mask: Mask, prunes: bool, skippable: float = 0) -> None:
        self._skippable = skippable
        self._mask, self._trie, self._prunes = mask, _trie(mask), prunes
        self._frontier: dict[Tokens, float] = {(): 0.0}
        self._found = np.full(len(mask.choices), -np.inf)
        self.first_sketch: dict[int, Array] = {}
        self._unread: list[list[Tokens]] | None = None

    def query(self, node: Tokens) -> Branch:
        """Return what :meth:`see` asks of the logits after ``node``."""
        return Branch(self._mask, self._trie.children[node], node in self._mask.spellings)

    def see(self, node: Tokens, logits: Row) -> None:
        """Record the logits after ``node``, if its parent's were recorded and its own were not."""
        if node not in self._frontier:
            return
        query, self._unread = self.query(node), None
        found: Weights = ask(logits, query)
        own = dict(zip(query.children, found.children, strict=True))
        base = self._frontier.pop(node) - float(found.maxima.max()) - found.spread
        self._frontier.update({(*node, one): base + float(value) for one, value in own.items()})
        if (number := self._mask.spellings.get(node)) is not None:
            self._found[number] = np.logaddexp(self._found[number], base + found.ending)
        if not node:
            firsts = (one[0] for one in self._mask.choices)
            self.first_sketch = {one: sketch_of(found.maxima, own[one]) for one in firsts}

    def unread(self) -> list[list[Tokens]]:
        """Return the chains of nodes to read next, the most probable first.

        A chain ends at a branch or a whole spelling.
        """
        if self._unread is None:
            self._unread = self._chains()
        return self._unread

    def _chains(self) -> list[list[Tokens]]:
        nodes = sorted(self._frontier, key=lambda node: (self._frontier[node], node))
        if self._prunes and nodes:
            sums = np.logaddexp.accumulate([self._frontier[node] for node in nodes])
            *_, second, best = -np.inf, *np.sort(self.weights())
            share = max(NEGLIGIBLE, self._skippable)
            if sums[-1] <= best + np.log(share):  # until then, the lead is only a rough estimate
                lead = 1 - np.exp(second - best) - LEAD
                share = max(NEGLIGIBLE, min(share, lead / 2))
            nodes = nodes[np.sum(sums <= best + np.log(share)) :]
        chains, children = [[node] for node in reversed(nodes)], self._trie.children
        for chain in chains:
            while len(children[last := chain[-1]]) == 1 and last not in self._mask.spellings:
                chain.append((*last, *children[last]))
        return chains

    def stems(self) -> list[Tokens]:
        """Return the nodes that have an unread child. A skipped one may be needed later."""
        return sorted({node[:-1] for node in self._frontier})

    def weights(self) -> Array:
        """Return each choice's weight. The choices below a skipped node share its weight."""
        found = self._found.copy()
        for node, weight in sorted(self._frontier.items()):
            below = self._trie.below[node]
            found[below] = np.logaddexp(found[below], weight - np.log(len(below)))
        if not np.isfinite(found.max()):
            raise ModelError("model", "it gives none of the choices a probability")
        return found
