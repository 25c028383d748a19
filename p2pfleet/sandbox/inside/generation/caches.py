"""The KV cache of a group of texts of different lengths, and the call that extends them all.

Most answers end long before their limit, so a row takes memory only for the text that it has. All
rows are as wide as the longest, and the group must give up a row when they outgrow the memory.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Protocol

import numpy as np

from .engine import Engine, Place, Step
from .names import SHARED

Array = np.ndarray[Any, Any]
Run = Callable[[list[str], dict[str, Array]], list[Array]]

_ROUND_TOKENS = 32
HEADROOM_TOKENS, HEADROOM_SHARE = 16, 1 / 4
"""A row joins only if every text can still grow by the larger of these. A row that must leave is
read again, and the longer its text is, the more steps it takes to make up for that."""


class GroupCache(Protocol):
    """Rows, each with the cache of one text. After an exception it must be discarded."""

    @property
    def is_outgrown(self) -> bool:
        """Whether a row must leave before the next step. A single row never has to."""

    def fits(self, used: int, length: int) -> bool:
        """Whether the memory allows one more row of ``used`` tokens that may reach ``length``."""

    def add(self, past: Sequence[Array], used: int, length: int) -> None:
        """Append a row that starts as the cache ``past`` of a text of ``used`` tokens."""

    def remove(self, row: int) -> None:
        """Remove a row. The last one takes its place."""

    def step(self, tokens: Sequence[int], shifts: Sequence[int] = ()) -> Array:
        """Append one token to each row, and return the logits, ``[rows, 1, vocabulary]``."""


class _Rows:
    """The present and the greatest length of each row, for a memory of ``tokens`` positions."""

    def __init__(self, engine: Engine, tokens: int) -> None:
        self._engine = engine
        self._layout = engine.layout
        self._tokens = tokens
        self._lengths: list[int] = []
        self._limits: list[int] = []

    @property
    def is_outgrown(self) -> bool:
        return len(self._lengths) > max(1, self._most_rows(self._next_width()))

    def fits(self, used: int, length: int) -> bool:
        if len(self._lengths) < self._most_rows(width_for(max(length, *self._limits, 0))):
            return True
        texts = zip([used, *self._lengths], [length, *self._limits], strict=True)
        soon = max(
            min(limit, now + max(HEADROOM_TOKENS, int(now * HEADROOM_SHARE)))
            for now, limit in texts
        )
        return len(self._lengths) < self._most_rows(width_for(soon))

    def _most_rows(self, width: int) -> int:
        return self._tokens // (width + self._layout.state_tokens)

    def _next_width(self) -> int:
        return width_for(max(self._lengths) + 1)

    def add(self, past: Sequence[Array], used: int, length: int) -> None:
        self._lengths.append(used)
        self._limits.append(length)

    def remove(self, row: int) -> None:
        for values in (self._lengths, self._limits):
            fill_gap(values, row)

    def _grown(self) -> Array:
        """Count one more token in each row, and return the mask, padded on the right."""
        self._lengths = [length + 1 for length in self._lengths]
        return np.arange(max(self._lengths)) < np.array(self._lengths)[:, None]


class SharedCache(_Rows):
    """For GroupQueryAttention, which writes into one buffer for past and present.

    The operator takes each row's length from the mask, so padding costs no time. The buffers begin
    with room for the ``expected`` rows, since growing them keeps all other threads waiting.
    """

    def __init__(self, engine: Engine, tokens: int, expected: int) -> None:
        super().__init__(engine, tokens)
        self._expected = expected
        self._buffers = [one.empty for one in self._layout.caches]
        self._bound: dict[int, Step] = {}  # by the number of rows; only the last is kept

    def add(self, past: Sequence[Array], used: int, length: int) -> None:
        """Copy ``past`` into the next row, after resizing the buffers if they lack room."""
        filled, row = [*self._lengths], len(self._lengths)
        super().add(past, used, length)
        self._make_room(filled)
        for one, buffer, array in zip(self._layout.caches, self._buffers, past, strict=True):
            self._engine.copy(Place(buffer, row), Place(array, 0), used, one.axis)

    def remove(self, row: int) -> None:
        """Move the last row into the gap, so that the rows in use stay contiguous."""
        last, used = len(self._lengths) - 1, self._lengths[-1]
        if row != last:
            for one, buffer in zip(self._layout.caches, self._buffers, strict=True):
                self._engine.copy(Place(buffer, row), Place(buffer, last), used, one.axis)
        super().remove(row)

    def step(self, tokens: Sequence[int], shifts: Sequence[int] = ()) -> Array:
        """Run the model on the buffers in place."""
        self._make_room(self._lengths)
        if (rows := len(tokens)) not in self._bound:
            self._bound = {rows: self._engine.in_place(self._buffers, rows)}
        feeds = self._layout.feeds([[token] for token in tokens], (), self._grown(), shifts=shifts)
        logits: Array = self._bound[rows](feeds)
        return logits

    def _make_room(self, filled: Sequence[int]) -> None:
        """Let the buffers hold the next step of all rows. ``filled`` has the positions to keep.

        They become as wide as the memory allows, so that ample memory needs no further copy.
        """
        count, needed = len(self._lengths), self._next_width()
        rows, _, width, _ = self._buffers[0].shape
        if count <= rows and needed <= width:
            return
        rows = max(count, min(max(2 * count - 2, self._expected), self._most_rows(needed)))
        allowed = (self._tokens // rows - self._layout.state_tokens) // _ROUND_TOKENS
        width = max(needed, min(width_for(max(self._limits)), allowed * _ROUND_TOKENS))
        self._bound = {}
        resize(self._engine, self._buffers, rows, width, filled)


class PaddedCache(_Rows):
    """For attention in standard operators, which returns a longer copy of the cache at each call.

    Rows are padded on the left to the longest, and packed anew whenever one joins or leaves.
    """

    def __init__(self, engine: Engine, tokens: int) -> None:
        # Packing takes a second copy, and a whole cache as an output also the allocator's waste.
        super().__init__(engine, tokens // (2 if engine.layout.appends else 3))
        self._sources: list[tuple[Sequence[Array], int]] = []
        self._past: list[Array] = []

    def add(self, past: Sequence[Array], used: int, length: int) -> None:
        """Keep ``past`` for the next step to pack."""
        super().add(past, used, length)
        self._sources.append((tuple(past), 0))
        self._past = []

    def remove(self, row: int) -> None:
        """Leave the row out of the next step."""
        super().remove(row)
        fill_gap(self._sources, row)
        self._past = []

    def step(self, tokens: Sequence[int], shifts: Sequence[int] = ()) -> Array:
        """Run the model on the padded rows."""
        layout = self._layout
        past = self._past or [self._packed(at) for at in range(len(layout.caches))]
        self._sources = []
        feeds = layout.feeds(
            [[token] for token in tokens], past, self._grown()[:, ::-1], shifts=shifts
        )
        logits, self._past = extend(self._engine, self._engine.run, past, feeds), past
        self._sources = [(self._past, row) for row in range(len(tokens))]
        return logits

    def _packed(self, at: int) -> Array:
        cache = self._layout.caches[at]
        shape = [len(self._lengths), *cache.empty.shape[1:]]
        if cache.axis:
            shape[cache.axis] = max(self._lengths)
        packed: Array = self._engine.zeros(shape, cache.empty.dtype)
        for row, ((past, index), length) in enumerate(
            zip(self._sources, self._lengths, strict=True)
        ):
            target = Place(packed, row, shape[cache.axis] - length)
            source = Place(past[at], index, past[at].shape[cache.axis] - length)
            self._engine.copy(target, source, length, cache.axis)
        return packed


def new_cache(engine: Engine, tokens: int, rows: int) -> GroupCache:
    """Return a cache for about so many ``rows``, with memory for ``tokens`` positions."""
    shared = engine.layout.grouping == SHARED
    return SharedCache(engine, tokens, rows) if shared else PaddedCache(engine, tokens)


def extend(engine: Engine, run: Run, past: list[Any], feeds: dict[str, Array]) -> Array:
    """Run the model, make ``past`` the longer cache, and return the logits. Empties ``feeds``."""
    logits, *present = run(engine.layout.outputs, feeds)
    feeds.clear()
    for at, (one, new) in enumerate(zip(engine.layout.caches, present, strict=True)):
        old, past[at] = past[at], new
        if engine.layout.appends and (length := old.shape[one.axis]):
            shape = list(new.shape)
            shape[one.axis] += length
            past[at] = longer = engine.zeros(shape, new.dtype)
            for row in range(shape[0]):
                engine.copy(Place(longer, row), Place(old, row), length, one.axis)
                engine.copy(
                    Place(longer, row, length), Place(new, row), new.shape[one.axis], one.axis
                )
    return logits


def width_for(length: int) -> int:
    """Return the positions of a buffer for a text of ``length``."""
    return -(-length // _ROUND_TOKENS) * _ROUND_TOKENS


def resize(engine: Engine, buffers: list[Any], rows: int, width: int, used: Sequence[int]) -> None:
    """Replace ``buffers`` one by one, so that the cache never exists twice."""
    for at, one in enumerate(engine.layout.caches):
        shape = [rows, *(size or width for size in one.empty.shape[1:])]
        old, buffers[at] = buffers[at], engine.zeros(shape, one.empty.dtype)
        for row, count in enumerate(used):
            engine.copy(Place(buffers[at], row), Place(old, row), count, one.axis)


def fill_gap(values: list[Any], index: int) -> None:
    """Remove an element by moving the last one into its place."""
    values[index] = values[-1]
    values.pop()
