"""Decide which answers share a call with tree attention, and how large that call is.

A call costs as much as reading about 25 tokens, so it should be long. But attention is computed
over the whole cache and then masked, so the cache should be short. Prompts, forced runs and
choices gain from this. Free text does not, and moves to a group with one row for each text.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from ..units import ModelError
from .answer import Answer
from .engine import Engine
from .loop import FEW_LOGITS_ROWS, SAVED_STATES, common_length
from .queries import announce
from .state_tree import LEAST_STATES, StateTree
from .tree_cache import Request, TreeCache

CALL_TOKENS, LARGE_CALL_TOKENS, LEAST_CALL_TOKENS = 192, 512, 32
LARGE_BYTES = 2**30
"""A model of this size has wider layers, beside which attention costs less."""
CALLS_CACHED = 4
"""Beside their common prefix, the texts in progress have at most so many calls' tokens."""
FREE_TEXT_TOKENS = 8
"""So many tokens in a row without a forced one count as free text."""
TIME_MARGIN = 3
STATES_SHARE, STATES_MAX = 0.3, 32
"""The share of the free memory for the saved states of a tree, and their most useful number."""
CACHE_SHARE = 2 / 3
"""The share of the rest for the group's cache. What remains is for reading and for logits."""
READING_COPIES = 3
"""Reading takes up to so many times a text's cache: past, present, and the allocator's waste."""


class Packer:
    """Advances answers in calls of ``cpu_ms``, and divides ``free_bytes`` with the group.

    Attributes:
        slots: The most slots of ``cache``.
    """

    def __init__(self, engine: Engine, free_bytes: int, model_bytes: int, cpu_ms: int) -> None:
        self._layout, self._cpu_ms, self.cache = engine.layout, cpu_ms, TreeCache(engine)
        tokens, state = free_bytes // max(1, self._layout.token_bytes), self._layout.state_tokens
        self.slots = min(self._layout.tree_tokens, tokens // 2)
        usual = LARGE_CALL_TOKENS if model_bytes > LARGE_BYTES else CALL_TOKENS
        self._most = engine.wide_tokens or usual
        self._in_time = 0
        self._spare = tokens - max(0, min(self.slots, (CALLS_CACHED + 1) * self._most))
        if state and self.slots > 0:
            states = max(LEAST_STATES, min(STATES_MAX, int(tokens * STATES_SHARE / state)))
            self.cache = StateTree(engine, states)
            self._spare -= states * state

    def room_beside(self, length: int) -> int:
        """Return the positions that the group may hold while a text of ``length`` is read."""
        reading = READING_COPIES * length + (1 + len(SAVED_STATES)) * self._layout.state_tokens
        return min(int(self._spare * CACHE_SHARE), self._spare - reading)

    def is_large(self, answer: Answer) -> bool:
        """Whether the group has no room for a copy, so that it continues where it was read."""
        size = len(answer.prompt) + answer.limit + self._layout.state_tokens
        return self._layout.has_one_cache and size > self.room_beside(len(answer.prompt))

    def takes(self, answer: Answer) -> bool:
        """Whether :meth:`advance` is the way to continue ``answer``."""
        if self._most < LEAST_CALL_TOKENS or len(answer.prompt) + answer.limit >= self.slots:
            return False
        if answer.shift is not None:  # its pictures take far longer than a tree could save
            return False
        if answer.complete:
            return bool(answer.wanted(1))
        is_free = answer.unforced >= FREE_TEXT_TOKENS and not answer.rest_of_draft()
        return not is_free or self.is_large(answer)

    def fitting(self, answers: Iterable[Answer]) -> list[Answer]:
        """Return the first answers, as many as should be in progress together."""
        found: list[Answer] = []
        own = first = 0
        for answer in answers:
            size = len(answer.prompt) + min(answer.limit, len(answer.tokens) + FREE_TEXT_TOKENS)
            own += size - common_length(found[-1].prompt, answer.prompt) if found else 0
            first = first or size
            if found and (first + own >= self.slots or own > CALLS_CACHED * self._most):
                break
            found.append(answer)
        return found

    def advance(self, answers: Sequence[Answer], idle: Sequence[Answer] = ()) -> list[int | None]:
        """Make one call. After a failure, later ones are half as long, and finally there are none.

        Args:
            answers: :meth:`takes` must hold for the first.
            idle: Answers whose texts only stay in the cache.

        Returns:
            The tokens that were read for each of ``answers``; ``None`` if it has failed.
        """
        clock_ns = self.cache.engine.clock_ns
        new, began_ns = min(self._most, self._in_time or self._most), clock_ns()
        rows = max(FEW_LOGITS_ROWS, new // 4)
        # The time limit is for one text, so the first call measures how many more it allows.
        served = len(answers) if self._in_time else 1
        requests = [
            Request(
                one.prompt + one.tokens,
                one.wanted(rows) if at < served and self.takes(one) else (),
                one.stems(),
            )
            for at, one in enumerate((*answers, *idle))
        ]
        try:
            replies = self.cache.call(requests, new, rows, self.slots)
        except Exception:
            self.cache.shrink()
            self._most //= 2
            return [0] * len(answers)
        token_ms = max(1, clock_ns() - began_ns) / 1e6 / sum(one.tokens for one in replies)
        self._in_time = max(1, self._in_time, int(self._cpu_ms / token_ms / TIME_MARGIN))
        counts: list[int | None] = []
        served_rows = [
            list(zip(request.wanted, reply.logits, strict=False))
            for request, reply in zip(requests, replies, strict=True)
        ]
        for answer, pairs in zip(answers, served_rows, strict=False):
            for path, row in pairs:
                announce(row, answer.query, path)
        for answer, pairs, reply in zip(answers, served_rows, replies, strict=False):
            try:
                answer.see(pairs)
                counts.append(reply.tokens)
            except (ModelError, IndexError):
                counts.append(None)
        return counts
