"""One answer in progress: its tokens, and the rule that extends it from a row of logits."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from functools import reduce

import numpy as np

from .choices import ChoiceTree, Tokens
from .masks import Mask
from .pictures import loop_period
from .queries import Draw, Query, Row, ask, whole
from .sampling import SKETCH_COLUMNS, Array, Sampling, sketch
from .sources import Rules
from .whole_choices import ChoiceScores

_NO_SKETCH = np.zeros(SKETCH_COLUMNS, np.float32)


@dataclass
class Answer:
    """The answer to one prompt, of at most ``limit`` tokens.

    Attributes:
        draft: Untrusted tokens to check, up to ``gap``. It may be empty.
        stops: Sequences of tokens that end the answer and are part of it.
        mask: Restricts the tokens.
        has_probabilities: The job has masks, so there is a third output: empty without choices.
        skippable: As in :class:`ChoiceScores`.
        shift: For a prompt with pictures or a source, ``shift_after`` it; otherwise ``None``.
        rules: Those of a prompt with a source.
        tokens: The tokens so far, with the end token if there was one.
        sketch: One row for each token.
        unforced: How many tokens have followed the last forced one.
    """

    prompt: list[int]
    limit: int
    sampling: Sampling
    ends: Sequence[int]
    draft: list[int]
    gap: float
    stops: Collection[tuple[int, ...]] = ()
    mask: Mask | None = None
    has_probabilities: bool = False
    skippable: float = 0
    shift: int | None = None
    rules: Rules | None = None
    tokens: list[int] = field(default_factory=list, init=False)
    sketch: list[Array] = field(default_factory=list, init=False)
    unforced: int = field(default=0, init=False)
    _state: int = field(default=0, init=False)
    _tree: ChoiceTree | ChoiceScores | None = field(default=None, init=False)
    _probabilities: list[float] = field(default_factory=list, init=False)

    def __post_init__(self) -> None:
        self._follow_mask()

    @property
    def complete(self) -> bool:
        """Whether it has ended or reached its choices. :meth:`conclude` has to follow."""
        return self._tree is not None or self.ended

    @property
    def sees(self) -> bool:
        """Whether its prompt has pictures."""
        return self.shift is not None and self.rules is None

    @property
    def ended(self) -> bool:
        """Whether it has reached its limit, an end token or a stop, or with pictures a loop."""
        if not (tokens := self.tokens):
            return False
        if len(tokens) >= self.limit or (last := tokens[-1]) in self.ends:
            return True
        if self.sees and loop_period(tokens):
            return True
        return any(one[-1] == last and tuple(tokens[-len(one) :]) == one for one in self.stops)

    def token(self, position: int) -> int:
        """Return a token of the answer. Negative positions count back into the prompt."""
        return self.tokens[position] if position >= 0 else self.prompt[position]

    def rest_of_draft(self) -> list[int]:
        """Return what the draft has after the tokens so far, if it begins with them."""
        done = len(self.tokens)
        return self.draft[done : self.limit] if self.draft[:done] == self.tokens else []

    def query(self, path: Tokens = ()) -> Query:
        """Return what will be asked of the logits after the continuation ``path``."""
        if isinstance(self._tree, ChoiceScores):
            return self._tree.query(path)
        return self._draw(path)

    def _draw(self, path: Tokens = ()) -> Draw:
        state = self._state if self.mask is None else reduce(self.mask.after, path, self._state)
        banned: Tokens = ()
        if self.rules and self.shift:
            banned = self.rules.banned(self.prompt[-self.shift :] + self.tokens, self.ends)
        return Draw(self.sampling, len(self.tokens) + len(path), self.mask, state, banned)

    def extend(self, logits: Row, proposed: int | None = None) -> bool:
        """Append ``proposed`` if the gap rule accepts it, else the chosen token; then forced ones.

        Returns:
            Whether all these tokens are those of the draft.
        """
        if self._tree is not None:
            self._tree.see((), logits)
            return False
        draw, done = self._draw(), len(self.tokens) + 1
        token, row = ask(logits, draw)
        if proposed is not None and proposed != token:
            values = whole(logits)
            if self.sampling.accepts(draw.allowed(values), draw.position, proposed, self.gap):
                token, row = proposed, sketch(values, proposed)
        self._append(token, row)
        self.unforced += 1
        self._follow_mask()
        return token == proposed and self.tokens[done:] == self.draft[done : len(self.tokens)]

    def _append(self, token: int, row: Array) -> None:
        if self.mask is not None:
            self._state = self.mask.after(self._state, token)
        self.tokens.append(token)
        self.sketch.append(row)

    def _follow_mask(self) -> None:
        if (mask := self.mask) is None:
            return
        while (token := mask.forces(self._state)) >= 0 and not self.ended:
            self._append(token, _NO_SKETCH)
            self.unforced = 0
        if mask.chooses(self._state) and mask.spellings:
            self._tree = ChoiceScores(mask, not self.sampling.temperature, self.skippable)
        elif mask.chooses(self._state):
            self._tree = ChoiceTree(mask.choices, self.ends)

    def wanted(self, most: int) -> list[Tokens]:
        """Return the continuations of ``tokens`` whose logits :meth:`see` should get next.

        Of a draft, these are the first ``most``.
        """
        if isinstance(self._tree, ChoiceScores):
            return [node for chain in self._tree.unread() for node in chain]
        if self.complete:
            return []
        found: list[Tokens] = [()]
        mask, state, draft = self.mask, self._state, tuple(self.rest_of_draft())
        for count, token in enumerate(draft[:-1], 1):
            state = 0 if mask is None else mask.after(state, token)
            if state < 0 or len(found) == most or (mask is not None and mask.chooses(state)):
                break
            if mask is None or mask.forces(state) < 0:
                found.append(draft[:count])
        return found

    def stems(self) -> list[Tokens]:
        """Return the continuations of ``tokens`` that were read, and that later ones may extend."""
        return self._tree.stems() if isinstance(self._tree, ChoiceScores) else []

    def see(self, rows: Iterable[tuple[Tokens, Row]]) -> None:
        """Take the logits of the first :meth:`wanted` continuations."""
        if isinstance(self._tree, ChoiceScores):
            for node, logits in rows:
                self._tree.see(node, logits)
            self._tree.weights()  # raises now what would otherwise fail a later call
            return
        draft = self.rest_of_draft()
        for path, logits in rows:
            if not self.extend(logits, draft[len(path)] if draft else None) or self.complete:
                break

    def conclude(self, read: Callable[..., None]) -> None:
        """Append a choice if the mask asks for one now. ``read`` is that of a ``Reader``."""
        if self.mask is None or (tree := self._tree) is None or self._probabilities:
            return
        choices, text = self.mask.choices, self.prompt + self.tokens

        def follow(path: Tokens) -> None:
            probe = _Probe(text, len(path), self.sampling, (), list(path), 0)
            probe.record = tree.see
            read(probe, reuse=True)

        if isinstance(tree, ChoiceScores):
            while chains := tree.unread():
                follow((*chains[0][-1], 0))  # a probe does not feed its last token
            share = np.logaddexp.reduce(weights := tree.weights())
            chosen = self._choose([(*one, *self.ends[:1]) for one in choices], weights - share)
            rows = [tree.first_sketch[chosen[0]], *[_NO_SKETCH] * (len(chosen) - 1)]
            self._probabilities.append(min(1.0, np.exp(share)))
        else:
            for path in tree.unread():
                follow(path)
            chosen = self._choose(choices, tree.log_probabilities())
            if not tree.knows(chosen):
                follow(chosen)
            rows = tree.sketches(chosen)
        self.tokens = [*self.tokens, *chosen][: self.limit]
        self.sketch = [*self.sketch, *rows][: self.limit]

    def _choose(self, choices: Sequence[Tokens], scores: Array) -> Tokens:
        drafted = tuple(self.draft[len(self.tokens) :])
        self._probabilities = np.exp(scores).tolist()
        return choices[self._pick(scores, choices.index(drafted) if drafted in choices else None)]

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

    record: Callable[[Tokens, Row], None]

    def extend(self, logits: Row, proposed: int | None = None) -> bool:
        assert proposed is not None
        self.record(tuple(self.tokens), logits)
        self.tokens.append(proposed)
        return True
