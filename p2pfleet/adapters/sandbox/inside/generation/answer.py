"""One answer in progress: its tokens, and the rule that extends it from a row of logits."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, field

import numpy as np

from ..model import ModelError
from .choices import ChoiceTree, Tokens
from .masks import Mask
from .sampling import Array, Sampling, sketch


@dataclass
class Answer:
    """The answer to one prompt, of at most ``limit`` tokens.

    Attributes:
        draft: Untrusted tokens to check, up to ``gap``. It may be empty.
        stops: Sequences of tokens that end the answer and are part of it.
        mask: Restricts the tokens.
        has_probabilities: The job has masks, so there is a third output: empty without choices.
        tokens: The tokens so far, with the end token if there was one.
        sketch: One row for each token.
    """

    prompt: list[int]
    limit: int
    sampling: Sampling
    ends: Collection[int]
    draft: list[int]
    gap: float
    stops: Collection[tuple[int, ...]] = ()
    mask: Mask | None = None
    has_probabilities: bool = False
    tokens: list[int] = field(default_factory=list, init=False)
    sketch: list[Array] = field(default_factory=list, init=False)
    _state: int = field(default=0, init=False)
    _tree: ChoiceTree | None = field(default=None, init=False)
    _probabilities: list[float] = field(default_factory=list, init=False)

    @property
    def complete(self) -> bool:
        """Whether it has reached its limit, an end token, a stop or its choices.

        The prompt must have been read. :meth:`conclude` has to follow.
        """
        if self.mask is not None and self.mask.chooses(self._state):
            return True
        tokens, last = self.tokens, self.tokens[-1]
        if len(tokens) >= self.limit or last in self.ends:
            return True
        return any(one[-1] == last and tuple(tokens[-len(one) :]) == one for one in self.stops)

    def extend(self, logits: Array, proposed: int | None = None) -> bool:
        """Append ``proposed`` if the gap rule accepts it, else the chosen token. Return which."""
        logits = logits.astype(np.float32, copy=False)
        if not np.isfinite(logits.max()):
            raise ModelError("model", "its logits are not finite")
        mask = self.mask
        if mask is not None and mask.chooses(self._state):
            self._tree = ChoiceTree(mask.choices, self.ends)
            self._tree.see((), logits)
            return False
        token = self._pick(logits if mask is None else mask.apply(self._state, logits), proposed)
        if mask is not None:
            self._state = mask.after(self._state, token)
        self.tokens.append(token)
        # Masked logits would leave a sketch that can be guessed without the model.
        self.sketch.append(sketch(logits, token))
        return token == proposed

    def conclude(self, read: Callable[..., None]) -> None:
        """Append a choice if the mask asks for one now. ``read`` is that of a ``Reader``."""
        if self.mask is None or not self.mask.chooses(self._state) or self._probabilities:
            return
        choices, text = self.mask.choices, self.prompt + self.tokens
        tree = self._tree or ChoiceTree(choices, self.ends)

        def follow(path: Tokens) -> None:
            probe = _Probe(text, len(path), self.sampling, (), list(path), 0)
            probe._tree = tree
            read(probe, reuse=True)

        for path in tree.unread():
            follow(path)
        scores, drafted = tree.log_probabilities(), tuple(self.draft[len(self.tokens) :])
        chosen = choices[self._pick(scores, choices.index(drafted) if drafted in choices else None)]
        if not tree.knows(chosen):
            follow(chosen)
        self.tokens = [*self.tokens, *chosen][: self.limit]
        self.sketch = [*self.sketch, *tree.sketches(chosen)][: self.limit]
        self._probabilities = np.exp(scores).tolist()

    def _pick(self, logits: Array, proposed: int | None) -> int:
        position = len(self.tokens)
        if proposed is not None and self.sampling.accepts(logits, position, proposed, self.gap):
            return proposed
        return self.sampling.choose(logits, position)

    def outputs(self) -> list[Array]:
        """Return the unit's output tensors."""
        found = [np.array(self.tokens, np.int32), np.array(self.sketch, np.float32)]
        if self.has_probabilities:
            return [*found, np.array(self._probabilities, np.float32)]
        return found


class _Probe(Answer):
    """Follows its draft, a path in the trie of choices, and records the logits on the way."""

    def extend(self, logits: Array, proposed: int | None = None) -> bool:
        assert self._tree is not None
        assert proposed is not None
        self._tree.see(tuple(self.tokens), logits.astype(np.float32, copy=False))
        self.tokens.append(proposed)
        return True
