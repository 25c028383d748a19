"""The source text of an encoder-decoder model (``protocol/generation.md``, *Encoder and decoder*).

The source stands before the decoder's tokens, like the prompt of a language model, and the cache
has the keys and values of cross-attention at its positions. Its tokens are replaced by one
negative number that follows from all of them, so two texts share a whole source or none of it.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

import numpy as np

from ..units import ModelError, Spec
from .engine import Engine
from .names import SOURCE
from .pictures import Array, Seen

SOURCE_INPUTS = (Spec("source", "int32", (None,)), Spec("rules", "int32", (None,)))
RULE_NUMBERS_MAX = 4_096
SHARED_TOKENS = 192
"""Attention is computed between all tokens of a call and then masked, so more would not pay."""


class Encoded(Seen):
    """Stands for each token of ``source``. The decoder's positions count from its end.

    ``cache`` is the encoder's result, between its call and the reading of the text.
    """

    source: Array
    cache: Sequence[Array] = ()


def encode(engine: Engine, sources: Sequence[Encoded]) -> None:
    """Give the sources their caches, in one call."""
    layout, start = engine.layout, 0
    rows = [np.stack([one.source, np.arange(len(one.source))], 1) for one in sources]
    _, *found = engine.run(layout.outputs, layout.first_feeds(1) | {SOURCE: np.concatenate(rows)})
    for one in sources:
        own = slice(start, start := start + len(one.source))
        one.cache = [tensor[:, :, own] for tensor in found]


def encode_ahead(engine: Engine, prompts: Iterable[Sequence[int]]) -> None:
    """Let short sources share the first one's call, which mostly waits for the weights."""
    sources, tokens = list[Encoded](), 0
    for first in (one[0] for one in prompts):
        if not isinstance(first, Encoded) or first.cache:
            break
        if (tokens := tokens + len(first.source)) > SHARED_TOKENS:
            break
        sources.append(first)
    if sources[1:]:
        with suppress(Exception):  # each is then encoded alone, and only a faulty one fails
            encode(engine, sources)


class Rules(NamedTuple):
    """What a decoder may not write. Lengths include the tokens with which it starts.

    Attributes:
        least: A shorter text cannot end.
        run: No run of so many tokens occurs twice; 0 allows any.
        never: Tokens that are never chosen.
    """

    least: int
    run: int
    never: tuple[int, ...]

    def banned(self, text: Sequence[int], ends: Sequence[int]) -> tuple[int, ...]:
        """Return the tokens that may not follow the decoder's ``text``."""
        found, before = [*self.never, *(ends if len(text) < self.least else ())], self.run - 1
        if 0 <= before <= len(text):
            last = text[len(text) - before :]
            found += (one for at, one in enumerate(text[before:]) if text[at : at + before] == last)
        return tuple(found)


def with_source(prompt: list[int], source: Array, rules: Array) -> tuple[list[int], Rules]:
    """Return ``prompt`` after its encoded source, and the rules. Raises :class:`ModelError`."""
    if not len(source) or not 2 <= len(rules) <= RULE_NUMBERS_MAX:
        raise ModelError(
            "input", f"it needs a source, and 2 to {RULE_NUMBERS_MAX} numbers of rules"
        )
    if min(source.min(), rules.min()) < 0:
        raise ModelError("input", "its source or its rules have a negative number")
    token = Encoded(-1 - int.from_bytes(hashlib.sha256(source.tobytes()).digest()[:16], "big"))
    token.source, token.shift = source.astype("int64"), -len(source)
    least, run, *never = rules.tolist()
    return [*[token] * len(source), *prompt], Rules(least, run, tuple(never))
