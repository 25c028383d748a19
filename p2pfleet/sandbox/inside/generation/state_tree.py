"""Tree attention for a model that also has states of fixed size.

The matrix products and the attention see each new token once, as in ``tree_cache.py``. Only the
layers with a state see paths through the new tokens, as rows that start from saved states. A text
can therefore continue only from a token whose states were saved.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import numpy as np

from .choices import Tokens
from .engine import Engine
from .loop import PREFIX_TOKENS, common_length
from .names import KEPT, LENGTHS, PATHS, PLACES, STARTS
from .sampling import Array
from .tree_cache import ROOT, Call, Reply, Request, TreeCache

LEAST_STATES = 3
"""After a text, after the shared prefix, and where a call cuts a draft short."""
PATHS_A_STATE = 3
"""So many paths take about the memory of a text's states, with copies of one layer's each."""
PADDING_TOKENS = 256
"""The most padded or repeated tokens in the paths. More would cost as much as a further call."""


class _Paths(Call):
    """A call that also limits the number and the padded size of its paths."""

    def __init__(self, first: int, new: int, total: int, most: int) -> None:
        super().__init__({}, first, new, total)
        self.leaves: set[int] = set()
        self._most, self._longest = most, 0

    def keep(self, slots: Sequence[int]) -> bool:
        """Keep the cached path ``slots``, which begins at the root, if it fits."""
        more = {slot: parent for parent, slot in pairwise(slots) if slot not in self.parents}
        if fits := len(self.parents) + len(more) <= self.total:
            self.parents |= more
        return fits

    def path(self, slot: int) -> list[int]:
        """Return the cached slot from which a new one descends, and the new ones down to it."""
        found = [slot]
        while found[-1] >= self.first:
            found.append(self.parents[found[-1]])
        return found[::-1]

    def read(self, slot: int, tokens: Tokens) -> list[int]:
        """Return the slots of as many ``tokens`` after ``slot`` as the limits allow."""
        found: list[int] = []
        while len(found) < len(tokens) and (slot, tokens[len(found)]) in self.slots:
            found.append(slot := self.slots[slot, tokens[len(found)]])
        rest = tokens[len(found) :][: self._new_max - len(self.tokens)]
        count = len(self.leaves) + (slot not in self.leaves)
        longest = max(self._longest, len(self.path(slot)) - 1 + len(rest))
        if count > self._most or count * longest - len(self.tokens) - len(rest) > PADDING_TOKENS:
            return found
        for token in rest:
            if (new := self._add(slot, token)) is None:
                break
            self.leaves.discard(slot)
            self.leaves.add(new)
            found.append(slot := new)
            self._longest = longest
        return found


class StateTree(TreeCache):
    """A :class:`TreeCache` that saves the states after at most ``most`` texts."""

    def __init__(self, engine: Engine, most: int) -> None:
        super().__init__(engine)
        self._most = most

    def clear(self) -> None:
        """Forget all texts."""
        super().clear()
        # A text's slots from the root. Its number in this table is its row in the states.
        self._saved: dict[Tokens, list[int]] = {}
        self._states = [one.empty[:0] for one in self.engine.layout.caches if not one.axis]
        self._prefix: Tokens = ()
        self._previous: Tokens = ()
        self._feeds: dict[str, Array] = {}

    def shrink(self) -> None:
        """Forget all texts, and save half as many from now on."""
        self.clear()
        self._most = max(LEAST_STATES, self._most // 2)

    def past(self, text: Sequence[int]) -> list[Array]:
        """Return the cache and the states of the longest saved beginning of ``text``."""
        if not (start := self._start(tuple(text))):
            return []
        slots, row = self._saved[start][1:], list(self._saved).index(start)
        return [one.take(slots, 2) for one in self._buffers] + [one[[row]] for one in self._states]

    def call(self, requests: Sequence[Request], new: int, rows: int, total: int) -> list[Reply]:
        """Serve the requests as :meth:`TreeCache.call` does, but keep no continuations.

        Each would need its own states, which take as much memory as hundreds of tokens.
        """
        call, served = _Paths(self.size, new, total, PATHS_A_STATE * self._most), []
        texts, known = [tuple(one.text) for one in requests], {(): [ROOT], **self._saved}
        # Logits are not cached, so the last token is read again if they are wanted.
        pairs = zip(texts, requests, strict=True)
        starts = [self._start(text[:-1] if () in one.wanted else text) for text, one in pairs]
        at: list[int] = []
        cut: Tokens = ()
        grow, advanced = True, False
        for number, (text, (_, wanted, _)) in enumerate(zip(texts, requests, strict=True)):
            before, first, start = len(call.tokens), len(at), starts[number]
            slots = self._saved.get(start, [ROOT])
            others = {*starts[:number], *starts[number + 1 :]} - {(), self._prefix}
            if not call.keep(slots):
                starts[number] = ()
            elif grow and wanted and (not before or len(others) + 1 < self._most):
                slots = slots + call.read(slots[-1], text[len(start) :])
                starts[number] = read = text[: len(slots) - 1]
                known[read], grow, advanced = slots, read == text, advanced or read != start
                if shared := self._shared(text, texts[number + 1 : number + 2], start, read):
                    self._prefix, known[shared] = shared, slots[: len(shared) + 1]
                for path in wanted if grow else ():
                    further = slots + call.read(slots[-1], path)
                    if grow := len(further) == len(slots) + len(path):
                        at.append(further[-1] - call.first)
                        cut, known[text + path] = () if wanted[0] else text + path, further
                    if not (grow := grow and len(at) < rows):
                        break
            served.append((slice(first, len(at)), len(call.tokens) - before))
        if not (at or advanced):
            raise MemoryError("the first text does not fit the cache")
        kept = dict.fromkeys((starts[0], self._prefix, *starts, () if grow else cut))
        usable = [one for one in kept if one and one in known and call.keep(known[one])]
        self._plan(call, {one: known[one] for one in usable[: self._most]})
        logits = self._run(call, at)
        return [Reply(list(logits[own]), count) for own, count in served]

    def _start(self, text: Tokens) -> Tokens:
        return max((one for one in self._saved if text[: len(one)] == one), key=len, default=())

    def _shared(self, text: Tokens, later: list[Tokens], start: Tokens, read: Tokens) -> Tokens:
        """Return what ``text`` shares with a neighbour, if saving the states there pays."""
        other = later[0] if later else self._previous
        length = common_length(text[:-1], other)
        if read == text:
            self._previous = text
        saved = len(self._prefix) if text[: len(self._prefix)] == self._prefix else 0
        is_new = len(start) <= length <= len(read) and length >= saved + PREFIX_TOKENS
        return text[:length] if is_new and (later or length < len(other) - 1) else ()

    def _plan(self, call: _Paths, kept: dict[Tokens, list[int]]) -> None:
        """Build the inputs for the paths of ``call``, after which the states are those ``kept``."""
        ends = [slots[-1] for slots in kept.values()]
        paths = [call.path(end) for end in sorted({*ends, *call.leaves}) if end >= call.first]
        rows = {slots[-1]: row for row, slots in enumerate(self._saved.values())}
        if any(path[0] == ROOT for path in paths):
            rows[ROOT] = len(rows)
        count = max(len(rows), len(kept))
        for at, old in enumerate(self._states):
            self._states[at] = old if count <= len(old) else self._grown(old, count)
            self._states[at][len(self._saved) : count] = 0
        table = np.full((len(paths), max(map(len, paths)) - 1), -1, np.int64)
        for number, (_, *slots) in enumerate(paths):
            table[number, : len(slots)] = np.array(slots) - call.first
            rows[slots[-1]] = count + number
        values = {
            PATHS: table,
            LENGTHS: (table >= 0).sum(1)[:, None, None],
            PLACES: np.unique(table, return_index=True)[1][None, -len(call.tokens) :],
            STARTS: [rows[path[0]] for path in paths],
            KEPT: [rows[end] for end in ends] + [0] * (count - len(ends)),
        }
        self._feeds = {name: np.array(one, np.int64) for name, one in values.items()}
        moved = {slot: number for number, slot in enumerate(sorted(call.parents))}
        self._saved = {text: [moved[slot] for slot in slots] for text, slots in kept.items()}

    def _logits(self, feeds: dict[str, Array]) -> Any:
        step = self.engine.in_place([*self._buffers, *self._states], len(self._feeds[KEPT]))
        return step(feeds | self._feeds)

    def _grown(self, states: Array, rows: int) -> Array:
        found: Array = self.engine.zeros((rows, *states.shape[1:]), states.dtype, mapped=True)
        if len(states):
            found[: len(states)] = states
        return found
