"""The pass that reads a prompt and keeps as much of its draft as is right."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np

from ..units import ModelError
from .answer import Answer
from .layout import Layout
from .sampling import SKETCH_COLUMNS

Array = np.ndarray[Any, Any]
Run = Callable[[list[str], dict[str, Array]], list[Array]]

CHUNK_TOKENS = 256
"""Positions in one call of the model, which may return a row of logits for each."""
FEW_LOGITS_ROWS = 32
"""The most rows of logits from one call of a prepared model that is large or has masks. A whole
chunk of them takes up to a gigabyte in every slot; other jobs allow for that, since older
volunteers compute them."""


class Reader:
    """Feeds the model one text at a time.

    Attributes:
        past: The KV cache of the last text.
        long: Whether it was computed with the rotary factors for long texts.
    """

    def __init__(self, run: Run, layout: Layout, few_logits: bool = False) -> None:
        self._few_logits = few_logits and layout.prepared
        self.past = [one.empty for one in layout.caches]
        self.long = False
        self._text: list[int] = []
        self._run = run
        self._layout = layout

    @property
    def length(self) -> int:
        """The number of tokens in ``past``."""
        return len(self._text)

    def adopt(self, text: list[int], past: list[Array]) -> bool:
        """Take over the cache of a short text's beginning, unless it already holds more of it.

        Returns:
            Whether it has taken over all of ``text``.
        """
        if not past or (length := past[0].shape[2]) < common_length(self._text, text):
            return False
        self.past, self._text, self.long = past, text[:length], False
        return len(self._text) == len(text)

    def is_long(self, answer: Answer) -> bool:
        """Whether the answer's next token needs a cache with the factors for long texts."""
        return len(answer.prompt) + len(answer.tokens) > self._layout.short_tokens

    def read(self, answer: Answer, *, reference: bool = False, reuse: bool = False) -> None:
        """Give an answer its next token, or its draft up to the first wrong token.

        Unless the answer is then complete, ``past`` holds its text without the last chosen
        token and the forced ones after it, or more if the draft had them.

        Args:
            reference: Make exactly the calls of ``protocol/generation.md``. Otherwise a prepared
                model keeps the prefix shared with the last text and skips unused logits.
            reuse: Keep that prefix in any model.
        """
        if answer.ended:
            return
        text, done, long = answer.prompt + answer.tokens, len(answer.tokens), self.is_long(answer)
        draft = answer.rest_of_draft()
        count = len(draft) if long else self._layout.short_tokens + 1 - len(text)
        draft, later = draft[:count], draft[count:]
        fast = self._layout.prepared and not reference
        keeps = (fast or reuse) and long == self.long
        self._truncate(common_length(self._text, text[:-1]) if keeps else 0)
        self.long = long
        # The last token needs no pass: nothing follows it unless the draft was cut short.
        rows = self._rows([*text[len(self._text) :], *draft[:-1]], max(1, len(draft)), fast)
        for position, logits in enumerate(rows):
            if done + position < len(answer.tokens):  # it was forced
                continue
            if not answer.extend(logits, draft[position] if draft else None) or answer.complete:
                break
        else:
            if later:  # the text has turned long, and is read again from its beginning
                self.read(answer, reference=reference)
        if not answer.complete:
            self._truncate(common_length(self._text, [*answer.prompt, *answer.tokens[:-1]]))

    def finish(self, answer: Answer) -> None:
        """Generate the rest of the answer that was just read, with a call for each decision."""
        while not answer.complete:
            if self.is_long(answer) == self.long:
                unread = answer.tokens[self.length - len(answer.prompt) :]
                answer.extend(next(self._rows(unread, 1, fast=False)))
            else:
                self.read(answer, reference=True)

    def _truncate(self, length: int) -> None:
        if length < len(self._text):
            self.past = self._layout.truncated(self.past, length)
            del self._text[length:]

    def _rows(self, tokens: Sequence[int], wanted: int, fast: bool) -> Iterator[Array]:
        """Append ``tokens`` to the cache, and yield the logits after the last ``wanted``."""
        end, first = 0, len(tokens) - wanted
        rows = FEW_LOGITS_ROWS if self._few_logits else CHUNK_TOKENS
        while (start := end) < len(tokens):
            end = min(len(tokens), start + CHUNK_TOKENS, max(start, first) + rows)
            chunk, count = tokens[start:end], end - max(start, first)
            mask = np.ones((1, len(self._text) + len(chunk)), np.int64)
            last = max(1, count) if fast or self._few_logits else 0
            feeds = self._layout.feeds([chunk], self.past, mask, last, self.long)
            logits, *self.past = self._run(self._layout.outputs, feeds)
            self._text += chunk
            # Some exports return only the last row, which is enough without a draft.
            if logits.ndim != 3 or logits.shape[1] < count or logits.shape[2] < SKETCH_COLUMNS:
                raise ModelError("model", f"its logits have the shape {list(logits.shape)}")
            for index in range(-count, 0):
                yield logits[0, index].copy()
            del feeds, logits


def common_length(one: Sequence[int], other: Sequence[int]) -> int:
    """Return the length of two texts' common prefix."""
    differing = (at for at, (a, b) in enumerate(zip(one, other, strict=False)) if a != b)
    return next(differing, min(len(one), len(other)))
