"""The bundles of a generation job's units, and drafts (``protocol/generation.md``)."""

from __future__ import annotations

import struct
from collections.abc import Sequence

from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.decoding import TOKENS_MAX
from p2pfleet.core.wire.tensors import Tensor, decode_bundle, encode_bundle

TOKEN_BYTES = 4
"""A sequence of tokens, and so a draft, is little-endian int32 without a header."""


def prompt_bundle(tokens: Sequence[int], max_tokens: int = TOKENS_MAX, stream: int = 0) -> bytes:
    """Return the input of a unit.

    Args:
        tokens: The prompt.
        max_tokens: A limit for this answer; the job's own limit holds too.
        stream: Selects the sampling noise. Equal prompts with equal streams get equal answers.
    """
    return encode_bundle((
        Tensor("prompt", "int32", (len(tokens),), struct.pack(f"<{len(tokens)}i", *tokens)),
        Tensor("max_tokens", "int32", (), struct.pack("<i", max_tokens)),
        Tensor("stream", "int64", (), struct.pack("<q", stream)),
    ))  # fmt: skip


def with_draft(inputs: bytes, draft: bytes, gap_ppm: int) -> bytes:
    """Return what a child runs to check ``draft``; ``inputs`` itself if either is malformed."""
    try:
        tensors = decode_bundle(inputs, len(inputs))
    except Malformed:
        return inputs
    if not draft or len(draft) % TOKEN_BYTES or len(tensors) != 3:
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


def tokens_of(output: bytes) -> list[int]:
    """Return the tokens of an output, with the end token if it has one."""
    return [token for (token,) in struct.iter_unpack("<i", draft_of(output))]
