"""Continuous batching: decode many answers together, and replace finished ones by waiting ones.

A call of the model reads all of its weights, which takes longer than multiplying a dozen rows with
them. So each prompt or draft is read, and then joins the group for one token a call. A prompt with
few tokens of its own joins unread, and the group's calls read it. If the model has tree attention,
the waiting prompts are read together, and most labels end without joining.
A call has one set of rotary factors, so the rows are either all short texts or all long ones.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection

from ..terms import GROUP_ROWS_MAX
from ..units import ModelError
from .answer import Answer
from .caches import GroupCache, fill_gap, new_cache
from .engine import Engine
from .loop import Reader
from .packer import Packer
from .queries import announce
from .sources import encode_ahead

STEPS_SHARE = 1 / 4
"""While prompts keep coming, the rows get this much time for each second of reading them."""
UNREAD_SHARE = 2 / 3
"""A prompt joins unread with at most so many new tokens for each row of the group. Each token then
takes a row's share of a call, so with more of them a call of its own is cheaper."""


class Group:
    """The units in progress in one child, by the numbers that the node gave them.

    It never judges a unit. One that fails here, or exceeds its processor time, is *set aside* for
    the node to execute alone.

    Args:
        cpu_ms: The processor time of one unit.

    Attributes:
        finished: Units that are no longer in progress, with their answer or ``None`` if set aside.
        used_us: Each unit's share of the processor time.
        halved_to: The most rows of a call since one has failed; 0 before that.
    """

    def __init__(self, engine: Engine, reader: Reader, packer: Packer, cpu_ms: int) -> None:
        self.finished: dict[int, Answer | None] = {}
        self.used_us: Counter[int] = Counter()
        self._engine, self._reader, self._cpu_ms, layout = engine, reader, cpu_ms, engine.layout
        self._packer = packer
        self._cache_tokens = self._owed_us = self.halved_to = 0
        self._fed: dict[int, int] = {}  # of each row's answer; negative while it is in its prompt
        self._waiting: dict[int, Answer] = {}
        self._rows: list[tuple[int, Answer]] = []
        self._cache: GroupCache | None = None
        self._long = False
        self._most = (engine.wide_tokens or GROUP_ROWS_MAX) if layout.grouping else 1

    @property
    def busy(self) -> bool:
        """Whether :meth:`advance` has work."""
        return bool(self._waiting or self._rows)

    def keep(self, numbers: Collection[int]) -> None:
        """Forget all other units."""
        for row in reversed(range(len(self._rows))):
            if self._rows[row][0] not in numbers:
                self._leave(row)
        for known in (self._waiting, self.finished, self.used_us, self._fed):
            for number in known.keys() - numbers:
                del known[number]

    def add(self, number: int, answer: Answer | None) -> None:
        """Queue a new unit, or with ``None`` set it aside."""
        if answer is None:
            self.finished[number] = None
        else:
            self._waiting[number] = answer

    def advance(self) -> None:
        """Read the first waiting units if they have room; otherwise add a token to every row."""
        began_ns, was_long = self._engine.clock_ns(), self._long
        number, first = next(iter(self._waiting.items()), (0, None))
        packs, owed = first is not None and self._packs(first), 0.0
        if packs and not (self._rows and self._owed_us > 0):
            shares, owed = self._pack(), STEPS_SHARE
        elif first is not None and not packs and self._has_room(first):
            shares = {number: 1}
            encode_ahead(self._engine, (one.prompt for one in self._waiting.values()))
            self._admit(number, self._waiting.pop(number))
        else:
            self._requeue_youngest()
            shares, owed = {number: 1 for number, _ in self._rows}, -1
            self._step()
        used_us, total = (self._engine.clock_ns() - began_ns) // 1000, max(1, sum(shares.values()))
        self._owed_us = max(0, self._owed_us + int(owed * used_us)) if self._rows else 0
        for number, share in shares.items():
            self.used_us[number] += used_us * share // total
            if self.used_us[number] > 1000 * self._cpu_ms and number in self._waiting:
                del self._waiting[number]
                self.finished[number] = None
        self._release(shares if self._long == was_long else dict(self._rows))

    def _release(self, affected: Collection[int]) -> None:
        """Take those ``affected`` rows out that have ended, or that must be read again."""
        for row in reversed([row for row, one in enumerate(self._rows) if one[0] in affected]):
            number, answer = self._rows[row]
            done = answer.complete and number not in self.finished and not answer.wanted(1)
            if done or self.used_us[number] > 1000 * self._cpu_ms:
                self.finished.setdefault(number, answer if done else None)
            if number in self.finished:
                self._leave(row)
            elif answer.complete or self._reader.is_long(answer) != self._long:
                self._leave(row)
                self._waiting = {number: answer} | self._waiting

    def pack_alone(self, answer: Answer) -> bool:
        """Advance an answer outside the group by tree attention; return whether that completed it.

        Otherwise the reader is left with its cache.
        """
        packed = False
        while self._packs(answer):
            packed = True
            if None in self._packer.advance([answer], self._packer.fitting(self._waiting.values())):
                raise ModelError("model", "its logits are not finite, or do not fit its mask")
        if not (packed and answer.complete):
            self._hand_over(answer)
        return packed and answer.complete

    def free_tree(self) -> None:
        """Leave the memory of the tree to the reader."""
        self._packer.cache.clear()

    def _packs(self, answer: Answer) -> bool:
        """Decide whether the tree continues ``answer``; if so, free a large text in the reader."""
        if not self._packer.takes(answer):
            return False
        if self._packer.room_beside(self._reader.length) < 0:
            if 2 * self._reader.shares(answer.prompt) > self._packer.slots:
                return False
            self._reader.clear()
        return True

    def _pack(self) -> dict[int, int]:
        """Advance the first waiting units in one call, and return the tokens read for each."""
        counts = self._packer.advance(self._packer.fitting(self._waiting.values()))
        shares = {}
        for (number, answer), count in zip(list(self._waiting.items()), counts, strict=False):
            shares[number] = count or 0
            if count is None:
                del self._waiting[number]
                self.finished[number] = None
            elif answer.complete and not answer.wanted(1):
                self._read(number, self._waiting.pop(number), needed=False)
        return shares

    def _hand_over(self, answer: Answer) -> bool:
        """Give the reader what the tree has of a text; return whether only steps remain."""
        if self._packer.is_large(answer):
            self.free_tree()
        text = (answer.prompt + answer.tokens)[:-1]
        whole = self._reader.adopt(text, self._packer.cache.past(text))
        return whole and bool(answer.tokens) and not answer.rest_of_draft()

    def _has_room(self, answer: Answer) -> bool:
        if self._cache is None:
            return True
        used = len(answer.prompt) + len(answer.tokens)
        return (
            len(self._rows) < self._most
            and self._reader.is_long(answer) == self._long
            and not self._packer.is_large(answer)
            and self._cache.fits(used, len(answer.prompt) + answer.limit)
            and self._cache_tokens <= self._packer.room_beside(used)
        )

    def _admit(self, number: int, answer: Answer) -> None:
        try:
            self._reader.read_source(answer.prompt)
        except Exception:
            self.finished[number] = None
            return
        known = self._reader.shares(answer.prompt[:-1])
        if self._joins_unread(answer, len(answer.prompt) - known):
            self._join(number, answer, known)
        else:
            self._read(number, answer)

    def _joins_unread(self, answer: Answer, new: int) -> bool:
        """Whether the group's calls should read the last ``new`` tokens of a prompt."""
        if answer.tokens or answer.mask is not None:
            return False
        # On a processor, a pass is far cheaper than steps. So drafts never begin a group there.
        if (answer.draft or self._cache is None) and not self._engine.wide_tokens:
            return False
        length = len(answer.prompt) + answer.limit
        room = self._cache_tokens if self._cache else self._packer.room_beside(length)
        fitting = room // length
        rows = min(self._most, fitting, len(self._rows) + 1 + len(self._waiting))
        # An unknown token would fail the call of all rows.
        return (
            new <= UNREAD_SHARE * rows
            and not answer.sees
            and self._reader.lends_prefix
            and not self._reader.is_long(answer)
            and max(answer.prompt) < self._reader.vocabulary
        )

    def _read(self, number: int, answer: Answer, needed: bool = True) -> None:
        try:
            if needed and not self._hand_over(answer):
                self._reader.read(answer)
            answer.conclude(self._reader.read)
        except Exception:
            self.finished[number] = None
            return
        if answer.complete:
            self.finished[number] = answer
            return
        if self._packer.is_large(answer):  # the reader adds one token at a time
            self._waiting = {number: answer} | self._waiting
            return
        self._join(number, answer, self._reader.length)

    def _join(self, number: int, answer: Answer, known: int) -> None:
        """Add a row whose first ``known`` tokens the reader has."""
        self._rows.append((number, answer))
        self._long, self._fed[number] = self._reader.long, known - len(answer.prompt)
        try:
            length = len(answer.prompt) + answer.limit
            self._cache = self._cache or self._new_cache(length)
            self._cache.add(self._reader.past, known, length)
        except Exception:
            self._restart()

    def _requeue_youngest(self) -> None:
        """Make rows wait until the others have room for a step. They keep their tokens.

        The longest answer always stays, so every row ends at last.
        """
        while self._cache is not None and self._cache.is_outgrown:
            row = min(range(len(self._rows)), key=lambda at: len(self._rows[at][1].tokens))
            self._waiting = dict([self._rows[row]]) | self._waiting
            self._leave(row)

    def _step(self) -> None:
        assert self._cache is not None
        try:
            tokens = [answer.token(self._fed[n]) for n, answer in self._rows]
            shifts = [answer.shift or 0 for _, answer in self._rows]
            logits = self._cache.step(tokens, shifts if any(shifts) else ())
            pairs = [(*each, row) for each, (row,) in zip(self._rows, logits, strict=True)]
        except Exception:
            self._restart()
            return
        for number, _ in self._rows:
            self._fed[number] += 1
        # In the other rows, a given token follows.
        due = {number for number, answer in self._rows if self._fed[number] == len(answer.tokens)}
        for number, answer, row in pairs:
            if number in due:
                announce(row, answer.query)
        for number, answer, row in pairs:
            try:
                if number in due:
                    answer.extend(row, *answer.rest_of_draft()[:1])
                if answer.complete and not self._packer.takes(answer):
                    answer.conclude(self._reader.read)
            except Exception:
                self.finished[number] = None

    def _restart(self) -> None:
        """Go on in a group of half the size, since memory or the batch size may be the cause."""
        rows, self._rows, self._cache = self._rows, [], None
        if len(rows) == 1:
            self.finished[rows[0][0]] = None
            return
        self._most = self.halved_to = len(rows) // 2
        self._waiting = dict(rows) | self._waiting

    def _leave(self, row: int) -> None:
        assert self._cache is not None
        fill_gap(self._rows, row)
        self._cache.remove(row)
        if not self._rows:
            self._cache = None

    def _new_cache(self, length: int) -> GroupCache:
        self._cache_tokens = self._packer.room_beside(length)
        return new_cache(self._engine, self._cache_tokens, min(self._most, 1 + len(self._waiting)))
