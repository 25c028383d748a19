"""Read a job's masks, which restrict the tokens of an answer (``protocol/generation.md``).

The publisher is not trusted, so every size and every index is checked before it is used.
"""

from __future__ import annotations

import base64
import struct
import zlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property, lru_cache
from itertools import groupby, pairwise

import numpy as np

from ..units import ModelError
from .mask_format import (
    CHOICE_TOKENS_MAX,
    CHOICES_MAX,
    HEAD,
    MASKS_BYTES_MAX,
    MASKS_MAX,
    NEXT_CHOICE,
    SPELLINGS_MAX,
    VERSION_2,
)
from .sampling import Array

CACHED_STATES = 32


@dataclass(frozen=True, eq=False)
class Mask:
    """A finite automaton over tokens, which starts in state 0.

    Attributes:
        classes: The class of each token. Tokens beyond it are never allowed.
        moves: The next state by state and class; negative if the class is not allowed.
        choices: Token sequences. If there are any, one of them follows in the last state.
        forced: By state, the token that follows without the model, or a negative number. A mask
            of version 1 has ``None``.
        spellings: In version 2, the number of the choice that each sequence counts as.
    """

    classes: Array
    moves: Array
    choices: Sequence[tuple[int, ...]] = ()
    forced: Array | None = None
    spellings: Mapping[tuple[int, ...], int] = field(default_factory=dict)

    @cached_property
    def terminators(self) -> Array:
        """The tokens that may follow the spelling of a choice."""
        return np.flatnonzero(self.moves[-1][self.classes] >= 0)

    def forces(self, state: int) -> int:
        """Return the token that ``state`` forces, or a negative number."""
        return -1 if self.forced is None or self.chooses(state) else int(self.forced[state])

    def apply(self, state: int, logits: Array) -> Array:
        """Return ``logits`` with minus infinity for the tokens that ``state`` does not allow."""
        masked: Array = logits + _penalties(self, state, len(logits))
        if not np.isfinite(masked.max()):
            raise ModelError("model", "its mask allows none of its tokens")
        return masked

    def after(self, state: int, token: int) -> int:
        """Return the state after a token; negative if it is not allowed."""
        return int(self.moves[state, self.classes[token]]) if 0 <= token < len(self.classes) else -1

    def chooses(self, state: int) -> bool:
        """Whether one of the choices follows."""
        return bool(self.choices) and state == len(self.moves) - 1


@lru_cache(CACHED_STATES)
def _penalties(mask: Mask, state: int, size: int) -> Array:
    by_class = np.where(mask.moves[state] < 0, np.float32(-np.inf), np.float32(0))
    found = np.full(size, -np.inf, np.float32)
    found[: len(mask.classes)] = by_class.take(mask.classes[:size])
    return found


def read_masks(text: str) -> list[Mask]:
    """Return the masks in a model's metadata entry. Raises :class:`ModelError`."""
    if not text:
        return []
    try:
        stream = zlib.decompressobj()
        packed = base64.b64decode(text.removeprefix(VERSION_2), validate=True)
        data = stream.decompress(packed, MASKS_BYTES_MAX + 1)
        if len(data) > MASKS_BYTES_MAX or not stream.eof or stream.unused_data:
            raise ValueError(f"they are not one stream of at most {MASKS_BYTES_MAX} bytes")
        return list(_masks(data, text.startswith(VERSION_2)))
    except (ValueError, struct.error, zlib.error) as error:
        raise ModelError("model", f"its masks are malformed: {error}") from None
    except MemoryError:
        raise ModelError("memory", "its masks need more memory than its limit") from None


def _masks(data: bytes, second: bool) -> Iterator[Mask]:
    at, most = 0, CHOICES_MAX * (CHOICE_TOKENS_MAX + 1) * (SPELLINGS_MAX if second else 1)
    for _ in range(MASKS_MAX):
        tokens, states, width, numbers = HEAD.unpack_from(data, at)
        at += HEAD.size
        if not (tokens and states and width) or numbers > most:
            raise ValueError("a size is out of bounds")
        arrays = []
        counts = tokens, states * width, states * second, numbers
        for dtype, count in zip(("<u2", "<i2", "<i4", "<i4"), counts, strict=True):
            if count > len(data):
                raise ValueError("a table is cut off")
            arrays.append(np.frombuffer(data, dtype, count, at))
            at += arrays[-1].nbytes
        classes, moves, forced, listed = arrays
        if classes.max() >= width or moves.max() >= states:
            raise ValueError("a class or a state does not exist")
        table = moves.reshape(states, width)
        if second:
            yield _second_version(classes, table, forced, listed.tolist())
        else:
            yield Mask(classes, table, _choices(listed.tolist()))
        if at == len(data):
            return
    raise ValueError(f"there are more than {MASKS_MAX}")


def _second_version(classes: Array, moves: Array, forced: Array, numbers: list[int]) -> Mask:
    states = np.flatnonzero(forced >= 0)
    if forced.max() >= len(classes) or (moves[states, classes[forced[states]]] < 0).any():
        raise ValueError("a forced token is not allowed")
    runs = (sequences(list(run)) for _, run in groupby(numbers, lambda one: one == NEXT_CHOICE))
    choices = list(filter(None, runs))
    spellings = {one: number for number, own in enumerate(choices) for one in own}
    if len(choices) > CHOICES_MAX or any(len(own) > SPELLINGS_MAX for own in choices):
        raise ValueError("there are too many choices or spellings")
    if len(spellings) < sum(map(len, choices)) or any(
        len(x) > CHOICE_TOKENS_MAX for x in spellings
    ):
        raise ValueError("a spelling is repeated or too long")
    return Mask(classes, moves, [own[0] for own in choices], forced, spellings)


def _choices(numbers: list[int]) -> list[tuple[int, ...]]:
    choices = sequences(numbers)
    if len(choices) > CHOICES_MAX or any(len(one) > CHOICE_TOKENS_MAX for one in choices):
        raise ValueError("there are too many choices, or one is too long")
    if any(longer[: len(one)] == one for one, longer in pairwise(sorted(choices))):
        raise ValueError("a choice begins with another")
    return choices


def sequences(numbers: list[int]) -> list[tuple[int, ...]]:
    """Return the sequences of tokens that negative numbers separate."""
    return [tuple(run) for is_token, run in groupby(numbers, lambda one: one >= 0) if is_token]
