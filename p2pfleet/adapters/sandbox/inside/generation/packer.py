"""Decide which answers share a call with tree attention, and how large that call is.

A call costs as much as reading about 25 tokens, so it should be long. But attention is computed
over the whole cache and then masked, so the cache should be short. Prompts, forced runs and
choices gain from this. Free text does not, and moves to a group with one row for each text.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from ..units import ModelError
from .answer import Answer
from .loop import FEW_LOGITS_ROWS, common_length
from .tree_cache import Request, TreeCache

CALL_TOKENS, LARGE_CALL_TOKENS, LEAST_CALL_TOKENS = 192, 512, 32
LARGE_BYTES = 2**30
"""A model of this size has wider layers, beside which attention costs less."""
CALLS_CACHED = 4
"""Beside their common prefix, the texts in progress have at most so many calls' tokens."""
FREE_TEXT_TOKENS = 8
"""So many tokens in a row without a forced one count as free text."""
TIME_MARGIN = 3


class Packer:
    """Advances answers through ``cache``, of at most ``slots`` slots, in calls of ``cpu_ms``."""

    def __init__(self, cache: TreeCache, slots: int, model_bytes: int, cpu_ms: int) -> None:
        self.cache, self.slots, self._cpu_ms = cache, slots, cpu_ms
        self._most = LARGE_CALL_TOKENS if model_bytes > LARGE_BYTES else CALL_TOKENS
        self._in_time = 0
        self.reserved = max(0, min(slots, (CALLS_CACHED + 1) * self._most))  # the usual slots

    def takes(self, answer: Answer) -> bool:
        """Whether :meth:`advance` is the way to continue ``answer``."""
        if self._most < LEAST_CALL_TOKENS or len(answer.prompt) + answer.limit >= self.slots:
            return False
        if answer.complete:
            return bool(answer.wanted(1))
        return answer.unforced < FREE_TEXT_TOKENS or bool(answer.rest_of_draft())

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
                one.prompt + one.tokens, one.wanted(rows) if at < served and self.takes(one) else ()
            )
            for at, one in enumerate((*answers, *idle))
        ]
        try:
            replies = self.cache.call(requests, new, rows, self.slots)
        except Exception:
            self.cache.clear()
            self._most //= 2
            return [0] * len(answers)
        token_ms = max(1, clock_ns() - began_ns) / 1e6 / sum(one.tokens for one in replies)
        self._in_time = max(1, self._in_time, int(self._cpu_ms / token_ms / TIME_MARGIN))
        counts: list[int | None] = []
        for answer, request, reply in zip(answers, requests, replies, strict=False):
            try:
                answer.see(zip(request.wanted, reply.logits, strict=False))
                counts.append(reply.tokens)
            except (ModelError, IndexError):
                counts.append(None)
        return counts
