"""Compile schemas and lists of choices into the masks of a generation job.

``schema`` writes a regular expression, ``determinize`` compiles it for bytes, and ``table`` for the
tokens of the ``vocabulary``. Volunteers only look up the table (``protocol/generation.md``).
"""

import base64
import hashlib
import zlib
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property
from itertools import product
from typing import Any

import numpy as np

from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.models.cache import cached
from p2pfleet.sandbox.inside.generation.mask_format import (
    CHOICE_TOKENS_MAX,
    CHOICES_MAX,
    HEAD,
    MASKS_BYTES_MAX,
    MASKS_MAX,
    NEXT_CHOICE,
    NEXT_SPELLING,
    VERSION_2,
)
from p2pfleet.tables.inputs import Array
from p2pfleet.tasks.masks.forced import forced_tokens
from p2pfleet.tasks.masks.schema import schema_regex
from p2pfleet.tasks.masks.spellings import ends_a_choice, usual_spellings
from p2pfleet.tasks.masks.table import (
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
from p2pfleet.tasks.masks.vocabulary import token_bytes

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
            "For more, use a schema with enum."
            if len(choices) > CHOICES_MAX
            else "Give two or more.",
        )
    for choice in choices:
        if not isinstance(choice, str) or not choice.strip():
            raise usage_error(f"the choice {choice!r} is empty or no text.", "Remove it.")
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

    def schema(self, schema: object, think_end: Sequence[int] = (), before: str = "") -> int:
        """Return the number of the mask for the white space ``before`` and JSON of ``schema``."""
        key = repr(schema), before, tuple(think_end)
        if key not in self._numbers:
            regex = f"{before}(?:{schema_regex(schema)})" if before else schema_regex(schema)
            # Requests often differ only in their descriptions.
            if (same := (regex, tuple(think_end))) not in self._numbers:
                by_byte, spellings = byte_automaton(regex), self._spellings
                table = token_table(by_byte, spellings, self._ends)
                forced = forced_tokens(by_byte, table, spellings, self._encode, self._ends[0])
                number = self._numbers[same] = self._add(table, think_end, forced)
                if not think_end and (most := longest_answer(table, forced)):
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
            classes[list(map(ends_a_choice, self._spellings))] = END + 1
            classes = np.pad(classes, (0, max(0, max(self._ends) + 1 - len(classes))))
            classes[list(self._ends)] = END
            table = Table(classes, np.array([[-1, -1, 0, 0]], np.int16))
            spelled, listed = self._spelled(choices, before), []
            for own in spelled:
                listed += [token for one in own for token in (*one, NEXT_SPELLING)]
                listed[-1] = NEXT_CHOICE
            number = self._numbers[key] = self._add(table, think_end, np.array([-1]), listed)
            if not think_end:
                longest = max(len(one) for own in spelled for one in own)
                self._most_tokens[number] = longest + 2 * (len(choices) - 1)
        return self._numbers[key]

    def most_tokens(self, number: int) -> int | None:
        """Return a token limit that cuts no answer, if there is one.

        That of choices includes time for their passes.
        """
        return self._most_tokens.get(number)

    def encoded(self) -> bytes:
        """Return the value of the model's metadata entry; empty if there are no masks."""
        packed = base64.b64encode(zlib.compress(b"".join(self._parts)))
        return VERSION_2.encode() + packed if self._parts else b""

    @cached_property
    def _spellings(self) -> list[bytes]:
        if not self._ends:
            raise usage_error(
                "the model states no end token, which a schema or choices need.",
                "Set eos_token_id in its generation_config.json.",
            )
        return cached("token bytes", self._tokenizer, lambda: token_bytes(self._tokenizer))

    def _encode(self, text: str) -> list[int]:
        return list(self._tokenizer.encode(text, add_special_tokens=False).ids)

    def _spelled(self, choices: Sequence[str], before: str) -> list[list[list[int]]]:
        """Return the tokens of each choice's spellings, first the one that answers have."""
        found = [[self._tokens(choice, before)] for choice in choices]
        other = "" if before == " " else f"{before} "
        for own, forms in zip(found, usual_spellings(choices), strict=True):
            for form, start in product(forms, (before, other)):
                with suppress(P2pfleetError):
                    if (tokens := self._tokens(form, start)) not in own:
                        own.append(tokens)
        return found

    def _tokens(self, choice: str, before: str) -> list[int]:
        text = (before + choice).encode(errors="replace").decode()
        tokens = self._encode(text)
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
        self, table: Table, think_end: Sequence[int], forced: Array, listed: Sequence[int] = ()
    ) -> int:
        classes, moves = after_reasoning(table, think_end) if think_end else table
        forced = np.append([-1] * len(think_end), forced).astype("<i4")
        arrays = classes.astype("<u2"), moves.astype("<i2"), forced, np.array(listed, "<i4")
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
