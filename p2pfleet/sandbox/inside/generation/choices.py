"""The probabilities of choices under a mask of version 1, which stored jobs may have."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence

import numpy as np

from ..units import ModelError
from .queries import Row, whole
from .sampling import Array, sketch

Tokens = tuple[int, ...]


class ChoiceTree:
    """The trie of the choices' tokens, and what the model said at the nodes that it has seen.

    A node is a proper prefix of a choice. Only a node with several children affects probabilities.
    """

    def __init__(self, choices: Sequence[Tokens], ends: Collection[int]) -> None:
        self._choices, self._ends = choices, sorted(set(ends))
        self._children: dict[Tokens, set[int]] = defaultdict(set)
        for choice in choices:
            for length, token in enumerate(choice):
                self._children[choice[:length]].add(token)
        # Both by the path to a child.
        self._log_shares: dict[Tokens, float] = {}
        self._sketches: dict[Tokens, Array] = {}

    def see(self, node: Tokens, row: Row) -> None:
        """Record the logits that follow ``node``, unless earlier ones were recorded."""
        children = sorted(self._children[node])
        if self.knows((*node, children[0])):
            return
        if not np.isfinite((logits := whole(row)).max()):
            raise ModelError("model", "its logits are not finite")
        if children[-1] >= len(logits):
            raise ModelError("model", "a choice has a token that it does not know")
        # The model may end its answer with any end token.
        ends = [token for token in self._ends if token < len(logits)]
        values = (logits[ends if token in ends else [token]] for token in children)
        weights = np.array([np.logaddexp.reduce(one.astype(np.float64)) for one in values])
        if not np.isfinite(weights).all():
            raise ModelError("model", "its logits are not finite")
        for token, share in zip(children, weights - np.logaddexp.reduce(weights), strict=True):
            self._log_shares[(*node, token)] = share
            self._sketches[(*node, token)] = sketch(logits, token)

    def knows(self, path: Tokens) -> bool:
        """Whether the logits before the last token of ``path`` were recorded."""
        return path in self._sketches

    def unread(self) -> Iterator[Tokens]:
        """Yield a path through each branching node that is not yet seen, the deepest first."""
        for node in sorted(self._children, key=lambda node: (-len(node), node)):
            path = (*node, min(self._children[node]))
            if len(self._children[node]) > 1 and not self.knows(path):
                yield path

    def log_probabilities(self) -> Array:
        """Return the logarithm of each choice's probability. Nothing must be unread."""
        return np.array([
            sum(self._log_shares.get(path, 0.0) for path in _paths(one)) for one in self._choices
        ])  # fmt: skip

    def sketches(self, choice: Tokens) -> list[Array]:
        """Return the sketch of a known choice."""
        return [self._sketches[path] for path in _paths(choice)]


def _paths(choice: Tokens) -> list[Tokens]:
    return [choice[: length + 1] for length in range(len(choice))]
