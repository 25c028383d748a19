"""The bundles of a generation job's units, and drafts (``protocol/generation.md``)."""

import struct
from collections.abc import Sequence
from typing import NamedTuple

from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.decoding import BATCH_DRAFT_BYTES, TOKENS_MAX
from p2pfleet.core.wire.batches import HEAD_BYTES, Item, decode_inputs, encode_batch
from p2pfleet.core.wire.tensors import Tensor, decode_bundle, encode_bundle

TOKEN_BYTES = 4
"""A sequence of tokens, and so a draft, is little-endian int32 without a header."""
_OPTIONAL_INPUTS = [
    (*encoded, *own, *mask)
    for encoded in ((), ("tiles", "pixels"), ("source", "rules"))
    for own in ((), ("sampling", "stops"))
    for mask in ((), ("mask",))
]


class UnitDecoding(NamedTuple):
    """A unit's own sampling, in place of the job's, and the token sequences that end its answer."""

    temperature_ppm: int
    top_p_ppm: int
    stops: Sequence[Sequence[int]] = ()


class PackedTile(NamedTuple):
    """A part of a picture, which stands for ``tokens`` of a prompt from the index ``first``.

    Attributes:
        grid: The tokens in a line, if their positions form a grid; otherwise 0.
        shape: The height, the width and the channels.
        data: The compressed pixels.
    """

    first: int
    tokens: int
    grid: int
    shape: tuple[int, ...]
    data: bytes


class SourceText(NamedTuple):
    """The input of an encoder-decoder model's encoder, and the rules for its answer."""

    tokens: Sequence[int]
    rules: Sequence[int] = (0, 0)


def prompt_bundle(
    tokens: Sequence[int],
    max_tokens: int = TOKENS_MAX,
    stream: int = 0,
    own: UnitDecoding | None = None,
    mask: int | None = None,
    tiles: Sequence[PackedTile] = (),
    source: SourceText | None = None,
) -> bytes:
    """Return the input of a unit.

    Args:
        tokens: The prompt.
        max_tokens: A limit for this answer; the job's own limit holds too.
        stream: Selects the sampling noise. Equal prompts with equal streams get equal answers.
        own: A job with such a unit has the need ``unit_decoding``.
        mask: The number of one of the job's masks. Such a job has the need ``masks``.
        tiles: Its pictures. Such a job has the need ``pictures``.
        source: With it, ``tokens`` only start the decoder. Such a job has the need ``sources``.
    """
    tensors = [
        _integers("prompt", tokens),
        Tensor("max_tokens", "int32", (), struct.pack("<i", max_tokens)),
        Tensor("stream", "int64", (), struct.pack("<q", stream)),
    ]
    if tiles:
        table = b"".join(struct.pack("<7i", *one[:3], *one.shape, len(one.data)) for one in tiles)
        pixels = b"".join(one.data for one in tiles)
        tensors.append(Tensor("tiles", "int32", (len(tiles), 7), table))
        tensors.append(Tensor("pixels", "uint8", (len(pixels),), pixels))
    if source is not None:
        tensors += _integers("source", source.tokens), _integers("rules", source.rules)
    if own is not None:
        stops = [token for sequence in own.stops for token in (*sequence, -1)]
        tensors += _integers("sampling", own[:2]), _integers("stops", stops)
    if mask is not None:
        tensors.append(Tensor("mask", "int32", (), struct.pack("<i", mask)))
    return encode_bundle(tuple(tensors))


def _integers(name: str, values: Sequence[int]) -> Tensor:
    return Tensor(name, "int32", (len(values),), struct.pack(f"<{len(values)}i", *values))


def with_draft(inputs: bytes, draft: bytes, gap_ppm: int, skippable: float = 0) -> bytes:
    """Return what a child runs to check ``draft``; ``inputs`` itself if that is malformed.

    A malformed draft is left out. A prompt with a mask may leave spellings unread that weigh
    ``skippable`` times its best choice.
    """
    try:
        tensors = decode_bundle(inputs, len(inputs))
    except Malformed:
        return inputs
    names = tuple(one.name for one in tensors[3:])
    is_unit = len(tensors) >= 3 and names in _OPTIONAL_INPUTS
    added: list[Tensor] = []
    if is_unit and skippable and tensors[-1].name == "mask":
        added.append(Tensor("skippable", "float64", (), struct.pack("<d", skippable)))
    if is_unit and draft and not len(draft) % TOKEN_BYTES:
        added.append(Tensor("draft", "int32", (len(draft) // TOKEN_BYTES,), draft))
        added.append(Tensor("gap", "float64", (), struct.pack("<d", gap_ppm / 10**6)))
    return encode_bundle((*tensors, *added)) if added else inputs


def draft_of(output: Item) -> bytes:
    """Return the tokens of an output as a draft; empty if it is not an answer."""
    if isinstance(output, str):
        return b""
    try:
        tensors = decode_bundle(output, len(output))
    except Malformed:
        return b""
    found = [one.data for one in tensors if (one.name, one.dtype) == ("tokens", "int32")]
    return found[0] if found else b""


def encode_drafts(drafts: Sequence[bytes]) -> bytes:
    """Return the draft of a batch: a token's width in bytes, and a record for each of ``drafts``.

    Tokens lose the leading bytes that are zero in all of them. Tokens beyond ``BATCH_DRAFT_BYTES``
    are left out, and checkers generate them.
    """
    joined = b"".join(drafts)
    width = max([at + 1 for at in range(TOKEN_BYTES) if any(joined[at::TOKEN_BYTES])], default=1)
    room, records = (BATCH_DRAFT_BYTES - 1 - HEAD_BYTES * len(drafts)) // width, []
    for draft in drafts:
        records.append(_resized(draft[: room * TOKEN_BYTES], TOKEN_BYTES, width))
        room -= len(records[-1]) // width
    return bytes([width]) + encode_batch(records)


def decode_drafts(data: bytes, count: int) -> list[bytes]:
    """Return the draft of each of a batch's ``count`` prompts. Raises :class:`Malformed`."""
    records = decode_inputs(data[1:], count)
    width = data[0]
    if not 1 <= width <= TOKEN_BYTES or any(len(record) % width for record in records):
        raise Malformed("the draft is not a whole number of tokens")
    return [_resized(record, width, TOKEN_BYTES) for record in records]


def _resized(tokens: bytes, width: int, new_width: int) -> bytes:
    resized = bytearray(len(tokens) // width * new_width)
    for at in range(min(width, new_width)):
        resized[at::new_width] = tokens[at::width]
    return bytes(resized)
