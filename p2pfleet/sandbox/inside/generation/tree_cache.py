"""Tree attention: one call of the model extends many texts, each by any number of tokens.

The KV cache is one sequence that holds the trie of the texts, so a common prefix is computed and
stored once. Each token gets its depth as its position, and attends only to its ancestors.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from .caches import width_for
from .choices import Tokens
from .engine import Engine
from .sampling import Array

ROOT = 0
"""An empty slot that nothing attends to. Without a past, onnxruntime ignores the positions."""
EXCESS_SLOTS = 512
"""Buffers are reused until they are wider than needed by more than this."""
_HIDDEN = np.float32(-1e30)


class Request(NamedTuple):
    """A ``text`` to keep in the cache, and the continuations after which logits are ``wanted``.

    The continuations ``kept`` stay in the cache if there are slots to spare.
    """

    text: Sequence[int]
    wanted: Sequence[Tokens] = ()
    kept: Sequence[Tokens] = ()


class Reply(NamedTuple):
    """The logits for the first wanted continuations, and the number of tokens that were read."""

    logits: list[Array]
    tokens: int


class Call:
    """Chooses the cached slots that stay, and the new ones, which are numbered from ``first``."""

    def __init__(self, slots: dict[tuple[int, int], int], first: int, new: int, total: int) -> None:
        self.slots, self.first, self._new_max, self.total = slots, first, new, total
        self.parents = {ROOT: ROOT}
        self.tokens: list[int] = []

    def follow(self, slot: int | None, tokens: Sequence[int], grow: bool) -> int | None:
        """Keep the path from ``slot``, and return its end; ``None`` if that is out of reach."""
        for token in tokens:
            if slot is None:
                break
            parent, slot = slot, self.slots.get((slot, token))
            if slot is None:
                slot = self._add(parent, token) if grow else None
            elif slot not in self.parents:
                if len(self.parents) >= self.total:
                    return None
                self.parents[slot] = parent
        return slot

    def compute(self, parent: int, token: int) -> int | None:
        """Return a new slot for ``token``, even if it is cached: its logits are not."""
        slot = self.slots.get((parent, token), ROOT)
        return slot if slot >= self.first else self._add(parent, token)

    def _add(self, parent: int, token: int) -> int | None:
        if len(self.tokens) >= self._new_max or len(self.parents) >= self.total:
            return None
        slot = self.first + len(self.tokens)
        self.slots.setdefault((parent, token), slot)
        self.parents[slot] = parent
        self.tokens.append(token)
        return slot


class TreeCache:
    """The cache of the last call's texts, in the engine's tensors. Clear it after an exception."""

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self.clear()

    def clear(self) -> None:
        """Forget all texts."""
        self.size = 1
        self._slots: dict[tuple[int, int], int] = {}  # by parent and token
        self._buffers: list[Array] = []

    def shrink(self) -> None:
        """Free the memory after a failed call."""
        self.clear()

    def past(self, text: Sequence[int]) -> list[Array]:
        """Return the cache of as much of ``text`` as is here, in the form of a single text."""
        path = [ROOT]
        for token in text:
            if (path[-1], token) not in self._slots:
                break
            path.append(self._slots[path[-1], token])
        return [one.take(np.array(path[1:]), 2) for one in self._buffers] if path[1:] else []

    def call(self, requests: Sequence[Request], new: int, rows: int, total: int) -> list[Reply]:
        """Serve the requests in order as far as the limits allow, and forget all other texts.

        Args:
            new: The most tokens to read. A text may be read in part.
            rows: The most rows of logits.
            total: The most slots.
        """
        new, rows = self.engine.call_limits(new, rows)
        call, served = Call(self._slots, self.size, new, total), []
        at: list[int] = []
        kept: list[tuple[int | None, Tokens]] = []
        for text, wanted, later in requests:
            before, start, grow = len(call.tokens), len(at), bool(wanted) and len(at) < rows
            stem = call.follow(ROOT, text[:-1], grow)
            for path in wanted:
                *through, last = text[-1], *path
                parent = call.follow(stem, through, grow)
                slot = call.compute(parent, last) if grow and parent is not None else None
                at += [] if slot is None else [slot - call.first]
                grow = slot is not None and len(at) < rows
            end = call.follow(stem, text[-1:], False)
            kept += ((end, path) for path in later)
            served.append((slice(start, len(at)), len(call.tokens) - before))
        for end, path in kept:
            call.follow(end, path, False)
        if not call.tokens:
            raise MemoryError("the first text does not fit the cache")
        logits = self._run(call, at)
        return [Reply(list(logits[own]), count) for own, count in served]

    def _run(self, call: Call, at: list[int]) -> Array:
        order = self._make_room(call)
        moved = {slot: n for n, slot in enumerate(order)}
        self.size = len(order)
        self._slots = {
            (moved[parent], token): moved[slot]
            for (parent, token), slot in self._slots.items()
            if slot in call.parents
        }
        parents = [moved[call.parents.get(slot, ROOT)] for slot in order]
        visible = _ancestors(parents, self.size - len(call.tokens))
        bias = np.where(visible, np.float32(0), _HIDDEN)
        feeds = self.engine.layout.tree_feeds(call.tokens, visible.sum(1) - 1, bias, at or [0])
        logits: Array = self._logits(feeds)[0]
        if logits.ndim != 2 or len(logits) != max(1, len(at)):
            raise ValueError("the model does not return the wanted logits")
        return logits

    def _make_room(self, call: Call) -> Sequence[int]:
        """Prepare the buffers for ``call``, and return its slots in the order that they hold."""
        engine, buffers, end = self.engine, self._buffers, call.first + len(call.tokens)
        order = sorted(call.parents)  # a parent comes before its children, and new slots last
        width = min(call.total, width_for(len(order) + engine.spare_slots))
        if not buffers:
            empties = (one.empty for one in engine.layout.caches if one.axis)
            buffers += (engine.zeros([n or width for n in one.shape], one.dtype) for one in empties)
            return order
        present = buffers[0].shape[2]
        if present <= min(call.total, width + EXCESS_SLOTS):
            if engine.spare_slots and end <= present:
                return range(end)
            width = max(width, present)
        kept = np.array(order[: -len(call.tokens)])
        for at in range(len(buffers)):  # one by one, so that the cache never exists twice
            buffers[at] = engine.compact(buffers[at], kept, width)
        return order

    def _logits(self, feeds: dict[str, Array]) -> Any:
        return self.engine.in_place(self._buffers, 1)(feeds)


def _ancestors(parents: list[int], first: int) -> Array:
    """Return, for each slot from ``first`` on, which slots are on its path."""
    found = np.zeros((len(parents) - first, len(parents)), bool)
    cached: dict[int, list[int]] = {}
    for slot, row in enumerate(found, first):
        if (parent := parents[slot]) >= first:
            row[:] = found[parent - first]
        else:
            if not (path := cached.setdefault(parent, [])):
                while parent != ROOT:
                    path.append(parent)
                    parent = parents[parent]
            row[path] = True
        row[slot] = True
    return found
