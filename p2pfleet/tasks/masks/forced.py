"""Choose the token that a mask forces in each state from which only one text can follow."""

from collections.abc import Callable, Sequence
from functools import cache

import numpy as np

from p2pfleet.tables.inputs import Array
from p2pfleet.tasks.masks.table import END, Table

LOOKAHEAD_BYTES = 128


def forced_tokens(
    by_byte: Array,
    table: Table,
    spellings: Sequence[bytes],
    encode: Callable[[str], list[int]],
    end: int,
) -> Array:
    """Return for each state of ``table`` the tokenizer's own first token of that text, or -1.

    Nothing is forced where an allowed token reaches beyond the text, as ``" true"`` does after a
    colon. The model would otherwise get a spelling that it has never seen (token healing).
    """
    classes, moves = table
    longest = np.zeros(moves.shape[1], int)
    np.maximum.at(longest, classes[: len(spellings)], list(map(len, spellings)))
    allowed = by_byte >= 0  # the byte 0 stands for the end
    only = np.where(allowed.sum(1) == 1, allowed.argmax(1), -1)

    @cache
    def first_token(data: bytes) -> int:
        # Many tokenizers put a space before a text, but not after a control character.
        tokens = encode("\x02" + data.decode(errors="ignore"))
        at = next((n for n, one in enumerate(tokens) if spellings[one].endswith(b"\x02")), None)
        first = [] if at is None else tokens[at + 1 : at + 2]
        return next(
            (one for one in first if spellings[one] and data.startswith(spellings[one])), -1
        )

    forced = np.full(len(moves), -1, np.int32)
    for state in np.flatnonzero(only >= 0):
        text, at = bytearray(), state
        while only[at] > 0 and len(text) < LOOKAHEAD_BYTES:
            text.append(only[at])
            at = by_byte[at, only[at]]
        if not text and moves[state, END] >= 0:
            forced[state] = end
        elif text and longest[moves[state] >= 0].max(initial=0) <= len(text):
            token = first_token(bytes(text))
            forced[state] = token if token >= 0 and moves[state, classes[token]] >= 0 else -1
    return forced
