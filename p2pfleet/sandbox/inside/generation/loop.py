"""The pass that reads a prompt and keeps as much of its draft as is right."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np

from ..units import ModelError
from .answer import Answer
from .caches import Run, extend, resize, width_for
from .engine import Engine, Place
from .names import PIXELS, SEEN, SHARED
from .pictures import Seen, shift_after
from .sampling import SKETCH_COLUMNS
from .sources import Encoded, encode

Array = np.ndarray[Any, Any]

CHUNK_TOKENS = 256
"""Positions in one call of the model, which may return a row of logits for each."""
FEW_LOGITS_ROWS = 32
"""The most rows of logits from one call of a prepared model that is large or has masks. A whole
chunk of them takes up to a gigabyte in every slot; other jobs allow for that, since older
volunteers compute them."""
PREFIX_TOKENS = 8
"""A shared prefix gets saved states of its own if that spares reading at least so many tokens."""
SAVED_STATES = _PREFIX, _PROMPT, _CHUNK = range(3)
"""States are saved after the shared prefix, before the choices, and before the current chunk."""


class Reader:
    """Feeds the model one text at a time.

    A KV cache is cut to go back in a text. States of fixed size cannot be cut, so the reader
    restores saved ones and feeds the rest again.

    Attributes:
        past: The KV cache and the states of the last text.
        in_place: Whether the model writes into ``past``, which may then be longer than the text.
        long: Whether it was computed with the rotary factors for long texts.
        vocabulary: The width of the logits; 0 before the first call.
    """

    def __init__(self, engine: Engine, few_logits: bool = False) -> None:
        self._engine, self._layout = engine, engine.layout
        self._few_logits = few_logits and self._layout.prepared
        self.in_place = self._layout.grouping == SHARED
        self._run: Run = self._run_in_place if self.in_place else engine.run
        self.long, self.vocabulary = False, 0
        self.clear()

    def clear(self) -> None:
        """Forget the text, and free its cache."""
        self.past = [one.empty for one in self._layout.caches]
        self._text: list[int] = []
        self._saved: dict[int, tuple[int, list[Array]]] = {}

    def shares(self, text: Sequence[int]) -> int:
        """Return how many of the first tokens of ``text`` are in ``past``."""
        return common_length(self._text, text)

    @property
    def length(self) -> int:
        """The number of tokens in ``past``."""
        return len(self._text)

    @property
    def lends_prefix(self) -> bool:
        """Whether the first positions of ``past`` are the cache of the text's beginning alone."""
        return self.in_place and self.length > 0 and not (self.long or self._layout.state_bytes)

    def adopt(self, text: list[int], past: list[Array]) -> bool:
        """Take over the cache of a short text's beginning, unless it already holds more of it.

        Returns:
            Whether it has taken over all of ``text``.
        """
        if not past or (length := past[0].shape[2]) < self.shares(text):
            return False
        self.clear()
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
        common = self.shares(text[:-1]) if keeps else 0
        self._go_back(common)
        self.read_source(text)
        self.long = long
        if self._layout.state_bytes:
            saved, _ = self._saved.get(_PREFIX, (0, ()))
            if not reuse and saved + PREFIX_TOKENS <= common < len(answer.prompt):
                self._catch_up(text[:common])
                self._save(_PREFIX)
            if reuse or answer.complete:
                self._catch_up(text[:-1])
                self._save(_PROMPT)
        # The last token needs no pass: nothing follows it unless the draft was cut short.
        rows = self.feed([*text[len(self._text) :], *draft[:-1]], max(1, len(draft)), fast)
        for position, logits in enumerate(rows):
            if done + position < len(answer.tokens):  # it was forced
                continue
            if not answer.extend(logits, draft[position] if draft else None) or answer.complete:
                break
        else:
            if later:  # the text has turned long, and is read again from its beginning
                self.read(answer, reference=reference)
        if not answer.complete:
            right = self._text[: self.shares([*answer.prompt, *answer.tokens[:-1]])]
            self._go_back(len(right))
            self._catch_up(right)

    def read_source(self, text: list[int]) -> None:
        """Let the encoder fill the cache, if ``text`` begins with another source than it holds."""
        if not isinstance(first := text[0], Encoded) or self._text[:1] == [first]:
            return
        self.clear()
        if not first.cache:
            encode(self._engine, [first])
        found, first.cache = first.cache, ()
        past, count = [one.empty for one in self._layout.caches], len(first.source)
        resize(self._engine, past, 1, width_for(count + 1), ())
        for buffer, one in zip(past, found, strict=True):
            self._engine.copy(Place(buffer, 0), Place(one, 0), one.shape[2], 2)
        self.past, self._text = past, text[:count]

    def finish(self, answer: Answer) -> None:
        """Generate the rest of the answer that was just read, with a call for each decision."""
        while not answer.complete:
            if self.is_long(answer) == self.long:
                unread = answer.tokens[self.length - len(answer.prompt) :]
                answer.extend(next(self.feed(unread, 1, fast=False)))
            else:
                self.read(answer, reference=True)

    def _go_back(self, length: int) -> None:
        """Keep the first ``length`` tokens, or fewer if their states were not saved."""
        if length >= self.length:
            return
        if self._layout.state_bytes:
            self._saved = {key: one for key, one in self._saved.items() if one[0] <= length}
            length, states = max(self._saved.values(), key=lambda one: one[0], default=(0, []))
            with self._changing():
                for at, state in enumerate(states, -len(states)):
                    self.past[at] = state.copy()
        if not length:
            self.clear()
        elif not self.in_place:
            with self._changing():
                self._layout.truncate(self.past, length)
        del self._text[length:]

    def _catch_up(self, text: list[int]) -> None:
        next(self.feed(text[self.length :], 0), None)

    def _save(self, purpose: int) -> None:
        self._saved.pop(purpose, None)
        pairs = zip(self._layout.caches, self.past, strict=True)
        self._saved[purpose] = self.length, [array.copy() for one, array in pairs if not one.axis]

    def _encode(self, tokens: Sequence[int]) -> None:
        """Give the tiles of ``tokens`` their rows. The encoder runs beside a text of one token."""
        for tile in (one.tile for one in tokens if isinstance(one, Seen)):
            if tile.rows is None:
                feeds = self._layout.first_feeds(1) | {PIXELS: tile.pixels()}
                (rows,) = self._engine.run([SEEN], feeds)
                if rows.ndim != 2 or len(rows) != tile.count:
                    shape = list(rows.shape)
                    raise ModelError(
                        "input", f"a tile of {tile.count} tokens gives {shape} numbers"
                    )
                tile.rows, tile.packed = rows.copy(), b""

    def _run_in_place(self, names: list[str], feeds: dict[str, Array]) -> list[Array]:
        past = [feeds.pop(one.name) for one in self._layout.caches]
        return [self._engine.in_place(past, 1)(feeds), *past]

    @contextmanager
    def _changing(self) -> Iterator[None]:
        """Forget the text if a failure leaves only some layers changed."""
        try:
            yield
        except Exception:
            self.clear()
            raise

    def feed(self, tokens: Sequence[int], wanted: int, fast: bool = True) -> Iterator[Array]:
        """Append ``tokens`` to the cache, and yield the logits after the last ``wanted``."""
        end, first, width = 0, len(tokens) - wanted, width_for(self.length + len(tokens))
        most = self._engine.wide_tokens or CHUNK_TOKENS
        rows = FEW_LOGITS_ROWS if self._few_logits and not self._engine.wide_tokens else most
        while (start := end) < len(tokens):
            end = min(len(tokens), start + most, max(start, first) + rows)
            chunk, count = tokens[start:end], end - max(start, first)
            mask = np.ones((1, len(self._text) + len(chunk)), np.int64)
            last = max(1, count) if fast or self._few_logits else 0
            shifts = [shift_after(self._text)] if self._layout.sees or self._layout.encodes else []
            self._encode(chunk if self._layout.sees else ())
            with self._changing():
                if self.in_place and self.past[0].shape[2] != width:
                    resize(self._engine, self.past, 1, width, [self.length] if self._text else ())
                if self._layout.state_bytes and self._text and len(chunk) > 1:
                    self._save(_CHUNK)
                feeds = self._layout.feeds([chunk], self.past, mask, last, self.long, shifts)
                logits = extend(self._engine, self._run, self.past, feeds)
            self._text += chunk
            # Some exports return only the last row, which is enough without a draft.
            if logits.ndim != 3 or logits.shape[1] < count or logits.shape[2] < SKETCH_COLUMNS:
                raise ModelError("model", f"its logits have the shape {list(logits.shape)}")
            self.vocabulary = logits.shape[2]
            for index in range(-count, 0):
                yield logits[0, index].copy()
            del logits


def common_length(one: Sequence[int], other: Sequence[int]) -> int:
    """Return the length of two texts' common prefix."""
    differing = (at for at, (a, b) in enumerate(zip(one, other, strict=False)) if a != b)
    return next(differing, min(len(one), len(other)))
