"""The decoding loop: keep as much of a draft as passes the gap rule, then generate the rest."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any

import numpy as np

from ..model import ModelError
from .layout import Layout
from .sampling import SKETCH_COLUMNS, Sampling, sketch

Array = np.ndarray[Any, Any]
Run = Callable[[list[str], dict[str, Array]], list[Array]]

CHUNK_TOKENS = 256
"""Positions in one call of the model, which returns a row of logits for each."""


class Answer:
    """The answer to one prompt, of at most ``limit`` tokens.

    Attributes:
        tokens: The tokens so far, with the end token if there was one.
        sketch: One row for each token.
    """

    def __init__(
        self, run: Run, layout: Layout, sampling: Sampling, ends: Collection[int], limit: int
    ) -> None:
        self.tokens: list[int] = []
        self.sketch: list[Array] = []
        self._run = run
        self._layout = layout
        self._sampling = sampling
        self._ends = ends
        self._limit = limit
        self._past = [one.empty for one in layout.caches]
        self._length = 0

    def write(self, prompt: Sequence[int], draft: Sequence[int], gap: float) -> None:
        """Complete the answer. ``draft`` is untrusted, and may be empty."""
        draft = draft[: self._limit]
        # The last token needs no pass: nothing follows it unless the draft was cut short.
        for logits in self._rows([*prompt, *draft[:-1]], max(1, len(draft))):
            position = len(self.tokens)
            kept = bool(draft) and self._sampling.accepts(logits, position, draft[position], gap)
            self._append(logits, draft[position] if kept else None)
            if not kept or self._complete:
                break
        valid = len(prompt) + len(self.tokens) - 1
        if self._length > valid and not self._complete:
            self._past, self._length = self._layout.truncated(self._past, valid), valid
        while not self._complete:
            self._append(next(self._rows(self.tokens[-1:], 1)), None)

    @property
    def _complete(self) -> bool:
        return len(self.tokens) >= self._limit or self.tokens[-1] in self._ends

    def _append(self, logits: Array, token: int | None) -> None:
        if token is None:
            token = self._sampling.choose(logits, len(self.tokens))
        self.tokens.append(token)
        self.sketch.append(sketch(logits, token))

    def _rows(self, tokens: Sequence[int], wanted: int) -> Iterator[Array]:
        """Append ``tokens`` to the cache, and yield the logits after the last ``wanted``."""
        for start in range(0, len(tokens), CHUNK_TOKENS):
            chunk = tokens[start : start + CHUNK_TOKENS]
            feeds = self._layout.feeds(chunk, self._past, self._length)
            logits, *self._past = self._run(self._layout.outputs, feeds)
            self._length += len(chunk)
            count = min(len(chunk), start + len(chunk) - (len(tokens) - wanted))
            # Some exports return only the last row, which is enough without a draft.
            if logits.ndim != 3 or logits.shape[1] < count or logits.shape[2] < SKETCH_COLUMNS:
                raise ModelError("model", f"its logits have the shape {list(logits.shape)}")
            for index in range(-count, 0):
                row = logits[0, index].astype(np.float32)
                if not np.isfinite(row.max()):
                    raise ModelError("model", "its logits are not finite")
                yield row
            del feeds, logits
