"""The bundles of a generation job's units, and drafts (``protocol/generation.md``)."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import NamedTuple

from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.decoding import TOKENS_MAX
from p2pfleet.core.wire.tensors import Tensor, decode_bundle, encode_bundle

TOKEN_BYTES = 4
"""A sequence of tokens, and so a draft, is little-endian int32 without a header."""


class UnitDecoding(NamedTuple):
    """A unit's own sampling, in place of the job's, and the token sequences that end its answer."""

    temperature_ppm: int
    top_p_ppm: int
    stops: Sequence[Sequence[int]] = ()


def prompt_bundle(
    tokens: Sequence[int],
    max_tokens: int = TOKENS_MAX,
    stream: int = 0,
    own: UnitDecoding | None = None,
) -> bytes:
    """Return the input of a unit.

    Args:
        tokens: The prompt.
        max_tokens: A limit for this answer; the job's own limit holds too.
        stream: Selects the sampling noise. Equal prompts with equal streams get equal answers.
        own: A job with such a unit has the need ``unit_decoding``.
    """
    tensors = [
        _integers("prompt", tokens),
        Tensor("max_tokens", "int32", (), struct.pack("<i", max_tokens)),
        Tensor("stream", "int64", (), struct.pack("<q", stream)),
    ]
    if own is not None:
        stops = [token for sequence in own.stops for token in (*sequence, -1)]
        tensors += _integers("sampling", own[:2]), _integers("stops", stops)
    return encode_bundle(tuple(tensors))


def _integers(name: str, values: Sequence[int]) -> Tensor:
    return Tensor(name, "int32", (len(values),), struct.pack(f"<{len(values)}i", *values))


def with_draft(inputs: bytes, draft: bytes, gap_ppm: int) -> bytes:
    """Return what a child runs to check ``draft``; ``inputs`` itself if either is malformed."""
    try:
        tensors = decode_bundle(inputs, len(inputs))
    except Malformed:
        return inputs
    is_unit = len(tensors) == 3 or [one.name for one in tensors[3:]] == ["sampling", "stops"]
    if not draft or len(draft) % TOKEN_BYTES or not is_unit:
        return inputs
    return encode_bundle((
        *tensors,
        Tensor("draft", "int32", (len(draft) // TOKEN_BYTES,), draft),
        Tensor("gap", "float64", (), struct.pack("<d", gap_ppm / 10**6)),
    ))  # fmt: skip


def draft_of(output: bytes) -> bytes:
    """Return the tokens of an output as a draft; empty if it is not an answer."""
    try:
        tensors = decode_bundle(output, len(output))
    except Malformed:
        return b""
    found = [one.data for one in tensors if (one.name, one.dtype) == ("tokens", "int32")]
    return found[0] if found else b""
