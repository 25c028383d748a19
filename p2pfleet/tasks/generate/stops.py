"""Spell stop strings as token sequences, at which volunteers end an answer.

A sequence only saves work: the publisher cuts the text, however the model spelled the string. So a
spelling may be missing, but each one must contain its string wherever it occurs.
"""

import re
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cached_property, lru_cache
from itertools import accumulate, islice, product
from typing import Any

from p2pfleet.tasks.generate.answers import Detokenizer

SPELLINGS_MAX, NUMBERS_MAX = 64, 256
"""The most sequences for one stop string, and the room that they take in a unit."""
VARIANTS_MAX = 8


class StopSpeller:
    """Finds the usual spellings of stop strings in the vocabulary of ``tokenizer``."""

    def __init__(self, tokenizer: Any) -> None:
        self._tokenizer = tokenizer
        self._text = Detokenizer(tokenizer)
        self._spelled = lru_cache(1024)(self._spell)

    def sequences(self, stops: Sequence[str], continues: bool) -> list[tuple[int, ...]]:
        """Return token sequences whose text contains one of ``stops``.

        With ``continues``, the answer continues a text, and so keeps its first space.
        """
        return [one for stop in stops for one in self._spelled(stop, continues)]

    def _spell(self, stop: str, continues: bool) -> list[tuple[int, ...]]:
        def holds(tokens: Sequence[int]) -> bool:
            return all(self._text.has(stop, tokens, one) for one in (True, continues))

        usual: list[tuple[int, ...]] = []
        for lead, trail in product(("", " ", "\n"), ("", "a")):
            with suppress(Exception):  # the library's error for a word that it does not know
                tokens = self._tokenizer.encode(lead + stop + trail, add_special_tokens=False).ids
                while tokens[1:] and holds(tokens[:-1]):
                    del tokens[-1]
                while tokens[1:] and holds(tokens[1:]):
                    del tokens[0]
                usual += [tuple(tokens)] if tokens else []
        found = list(dict.fromkeys(usual))
        # The string may begin or end inside a longer token, such as ".\n" or ":\n".
        for one in [one for one in found if len(one) > 1]:
            first, last = (self._text.decode([token], True) for token in (one[0], one[-1]))
            found += [(token, *one[1:]) for token in self._with(f"{first}\0", VARIANTS_MAX)]
            found += [(*one[:-1], token) for token in self._with(f"\0{last}", VARIANTS_MAX)]
        found += [(token,) for token in self._with(stop, SPELLINGS_MAX)]
        found = list(filter(holds, dict.fromkeys(found)))[:SPELLINGS_MAX]
        return found[: bisect_right(list(accumulate(len(one) + 1 for one in found)), NUMBERS_MAX)]

    def _with(self, text: str, most: int) -> Iterator[int]:
        """Yield the first tokens that contain ``text``, in which NUL is the edge of a token."""
        pieces, starts = self._vocabulary
        for match in islice(re.finditer(re.escape(text), pieces), most):
            yield bisect_right(starts, match.start()) - 1

    @cached_property
    def _vocabulary(self) -> tuple[str, list[int]]:
        size = self._tokenizer.get_vocab_size()
        pieces = [f"\0{self._text.decode([token], True)}\0" for token in range(size)]
        return "".join(pieces), [0, *accumulate(map(len, pieces[:-1]))]
