"""Simulated text generation: the tokens of an answer, and what checking a draft costs."""

from __future__ import annotations

import hashlib

from p2pfleet.core.wire.generation import TOKEN_BYTES

ANSWER_TOKENS = 64
CHECK_SHARE = 0.15
"""The time of a teacher-forced pass, as a share of generating the answer."""


def right_tokens(salt: bytes, unit: int) -> bytes:
    """Return the draft that an honest machine writes for a unit."""
    return hashlib.shake_128(salt + unit.to_bytes(8, "big")).digest(ANSWER_TOKENS * TOKEN_BYTES)


def effort(draft: bytes, right: bytes) -> float:
    """Return the time of an execution with ``draft``, as a share of one without."""
    if not draft:
        return 1.0
    pairs = enumerate(zip(draft, right, strict=False))
    kept = next((place for place, (one, two) in pairs if one != two), len(draft))
    return CHECK_SHARE + max(0.0, 1 - kept / len(right))
