"""Compile schemas and lists of choices into the masks of a generation job.

``schema`` writes a regular expression, ``determinize`` compiles it for bytes, and ``table`` for the
tokens of the ``vocabulary``. Volunteers only look up the table (``protocol/generation.md``).
"""

from __future__ import annotations

import base64
import hashlib
import zlib
from collections import Counter
from collections.abc import Sequence
from functools import cached_property
from typing import Any

import numpy as np

from p2pfleet.adapters.sandbox.inside.generation.mask_format import (
    CHOICE_TOKENS_MAX,
    CHOICES_MAX,
    HEAD,
    MASKS_BYTES_MAX,
    MASKS_MAX,
)
from p2pfleet.core.errors import usage_error
from p2pfleet.jobs.tasks.masks.schema import schema_regex
from p2pfleet.jobs.tasks.masks.table import (
    END,
    NO_MOVE,
    NO_TEXT,
    SMALLER,
    Table,
    after_reasoning,
    byte_automaton,
    longest_answer,
    token_table,
)
from p2pfleet.jobs.tasks.masks.vocabulary import token_bytes

__all__ = ["ANY_OBJECT", "Masks", "check_choices", "check_schema"]

ANY_OBJECT = {"type": "object"}
"""The schema of OpenAI's ``json_object``: any object of up to three levels."""


def check_schema(schema: object) -> None:
    """Raise :class:`P2pfleetError` for a schema that no model could be held to."""
    schema_regex(schema)


def check_choices(choices: Sequence[str]) -> None:
    """Raise :class:`P2pfleetError` unless these are 2 to 256 different texts."""
    if isinstance(choices, str) or not 2 <= len(choices) <= CHOICES_MAX:
        raise usage_error(
            f"the choices must be a list of 2 to {CHOICES_MAX} texts.",
            "For more, use a schema with enum.",
        )
    for choice in choices:
        if not isinstance(choice, str) or not choice.strip():
            raise usage_error(f"the choice {choice!r} is empty or no text.", "Remove or quote it.")
    ((choice, count),) = Counter(one.strip() for one in choices).most_common(1)
    if count > 1:
        raise usage_error(f"the choice {choice!r} is given {count} times.", "Give it once.")


class Masks:
    """The masks of one job, numbered from 0. ``tokenizer`` is a ``tokenizers.Tokenizer``.

    With ``think_end``, an answer is free text up to and including these tokens, and then masked.
    Equal arguments give the same number. The methods raise :class:`P2pfleetError`.
    """

    def __init__(self, tokenizer: Any, end_tokens: Sequence[int]) -> None:
        self._tokenizer, self._ends = tokenizer, end_tokens
        self._numbers: dict[object, int] = {}
        self._parts: list[bytes] = []
        self.digests: list[bytes] = []  # by number, which depends on the order of the rows
        self._most_tokens: dict[int, int] = {}

    def schema(self, schema: object, think_end: Sequence[int] = ()) -> int:
        """Return the number of the mask whose answers are JSON that fits ``schema``."""
        key = repr(schema), tuple(think_end)
        if key not in self._numbers:
            regex = schema_regex(schema)
            # Requests often differ only in their descriptions.
            if (same := (regex, tuple(think_end))) not in self._numbers:
                table = token_table(byte_automaton(regex), self._spellings, self._ends)
                number = self._numbers[same] = self._add(table, think_end)
                if not think_end and (most := longest_answer(table)):
                    self._most_tokens[number] = most
            self._numbers[key] = self._numbers[same]
        return self._numbers[key]

    def choices(
        self, choices: Sequence[str], before: str = "", think_end: Sequence[int] = ()
    ) -> int:
        """Return the number of the mask whose answer is ``before`` and one of ``choices``."""
        key = tuple(choices), before, tuple(think_end)
        if key not in self._numbers:
            check_choices(choices)
            classes = np.array([NO_MOVE if one else NO_TEXT for one in self._spellings], np.uint16)
            classes[[one for one in self._ends if one < len(classes)]] = END
            table = Table(classes if think_end else classes[:1], np.full((1, 3), -1, np.int16))
            listed = [(*self._tokens(choice, before), self._ends[0]) for choice in choices]
            number = self._numbers[key] = self._add(table, think_end, listed)
            if not think_end:
                paths = {one[:n] for one in listed for n in range(2, len(one) + 1)}
                branches = sum(count > 1 for count in Counter(one[:-1] for one in paths).values())
                self._most_tokens[number] = max(map(len, listed)) + 2 * branches
        return self._numbers[key]

    def most_tokens(self, number: int) -> int | None:
        """Return a token limit that cuts no answer, if there is one.

        That of choices includes time for their passes.
        """
        return self._most_tokens.get(number)

    def encoded(self) -> bytes:
        """Return the value of the model's metadata entry; empty if there are no masks."""
        return base64.b64encode(zlib.compress(b"".join(self._parts))) if self._parts else b""

    @cached_property
    def _spellings(self) -> list[bytes]:
        if not self._ends:
            raise usage_error(
                "the model states no end token, which a schema or choices need.",
                "Set eos_token_id in its generation_config.json.",
            )
        return token_bytes(self._tokenizer)

    def _tokens(self, choice: str, before: str) -> list[int]:
        text = (before + choice).encode(errors="replace").decode()
        tokens: list[int] = self._tokenizer.encode(text, add_special_tokens=False).ids
        spelled = b"".join(self._spellings[token] for token in tokens).decode(errors="replace")
        if spelled.strip() != choice.strip() or not {*tokens}.isdisjoint(self._ends):
            raise usage_error(
                f"the model's tokenizer cannot spell the choice {choice!r}.", "Rename it."
            )
        if len(tokens) >= CHOICE_TOKENS_MAX:
            raise usage_error(
                f"the choice {choice!r:.60} has {len(tokens)} tokens; the limit is "
                f"{CHOICE_TOKENS_MAX - 1}.",
                "Explain it in the prompt, and give it a short name.",
            )
        return tokens

    def _add(
        self, table: Table, think_end: Sequence[int], choices: Sequence[Sequence[int]] = ()
    ) -> int:
        classes, moves = after_reasoning(table, think_end) if think_end else table
        listed = np.array([token for one in choices for token in (*one, -1)], "<i4")
        arrays = classes.astype("<u2"), moves.astype("<i2"), listed
        head = HEAD.pack(len(classes), *moves.shape, len(listed))
        part = head + b"".join(array.tobytes() for array in arrays)
        size = len(part) + sum(map(len, self._parts))
        if size > MASKS_BYTES_MAX or len(self._parts) == MASKS_MAX:
            raise usage_error(
                f"the job's schemas are too large to enforce: {len(self._parts) + 1:,} of them "
                f"take {size / 2**20:.0f} MiB; the limits are {MASKS_MAX:,} and "
                f"{MASKS_BYTES_MAX // 2**20} MiB.",
                "Put the requests into several files." if self._parts else SMALLER,
            )
        self._parts.append(part)
        self.digests.append(hashlib.sha256(part).digest())
        return len(self._parts) - 1
