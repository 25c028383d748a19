"""Score each choice as a whole answer (``protocol/generation.md``, *Choices*)."""

from __future__ import annotations

from collections import defaultdict
from functools import lru_cache

import numpy as np

from ..units import ModelError
from .choices import Tokens
from .masks import Mask
from .sampling import Array, sketch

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
        self.terminators = np.flatnonzero(mask.moves[-1][mask.classes] >= 0)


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

    def see(self, node: Tokens, logits: Array) -> None:
        """Record the logits after ``node``, if its parent's were recorded and its own were not."""
        if node not in self._frontier:
            return
        children, top = self._trie.children[node], float(logits.max())
        if max(children, default=0) >= len(logits):
            raise ModelError("model", "a choice has a token that it does not know")
        if not np.isfinite(top):
            raise ModelError("model", "its logits are not finite")
        # In float32, the last digits would depend on numpy's version, which exact jobs would show.
        base = self._frontier.pop(node) - top - np.log(np.exp(logits.astype(float) - top).sum())
        self._frontier.update({(*node, one): base + float(logits[one]) for one in children})
        if (number := self._mask.spellings.get(node)) is not None:
            ends = self._trie.terminators
            ends = ends[(ends < len(logits)) & ~np.isin(ends, children)]
            weight = base + np.logaddexp.reduce(logits[ends].astype(np.float64))
            self._found[number] = np.logaddexp(self._found[number], weight)
        if not node:
            self.first_sketch = {one[0]: sketch(logits, one[0]) for one in self._mask.choices}

    def unread(self) -> list[list[Tokens]]:
        """Return the chains of nodes to read next, the most probable first.

        A chain ends at a branch or a whole spelling.
        """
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
