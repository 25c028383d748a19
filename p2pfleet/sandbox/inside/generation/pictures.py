"""Pictures in a prompt (``protocol/generation.md``, *Pictures*).

A picture is some tiles, and the encoder turns each tile into a row for each of its tokens. Such a
token is a negative number that follows from the tile's pixels. Everything that shares a cache
between texts compares tokens, and so tells pictures apart without knowing of them.

A tile stays compressed until its rows are needed, so waiting prompts take little memory.
"""

from __future__ import annotations

import hashlib
import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from math import prod
from typing import Any

import numpy as np

from ..units import ModelError, Spec

Array = np.ndarray[Any, Any]

PICTURE_INPUTS = (Spec("tiles", "int32", (None, 7)), Spec("pixels", "uint8", (None,)))
"""A tile's row has its first token, tokens, grid width, height, width, channels and bytes."""
TILE_PIXELS_MAX = 2**22
LOOP_TOKENS, PERIOD_MAX = 512, 128
"""An answer has fallen into a loop if so many of its last tokens repeat with at most this period.
The empty cells of a table repeat too, but rarely for so long."""


def pack(pixels: Array) -> bytes:
    """Compress uint8 ``[height, width, channels]`` as each line's difference to the one above."""
    packer = zlib.compressobj(strategy=zlib.Z_RLE)
    differences = np.diff(pixels, axis=0, prepend=np.zeros_like(pixels[:1]))
    return packer.compress(differences.tobytes()) + packer.flush()


@dataclass(eq=False)
class Tile:
    """The input of one call of the encoder. ``rows`` is its output, once it has been needed."""

    count: int
    shape: tuple[int, ...]
    packed: bytes
    rows: Array | None = None

    def pixels(self) -> Array:
        """Undo :func:`pack`, within the size that the shape states. Raises :class:`ModelError`."""
        size, unpacker = prod(self.shape), zlib.decompressobj()
        try:
            data = unpacker.decompress(self.packed, size + 1)
        except zlib.error:
            data = b""
        if len(data) != size or not unpacker.eof or unpacker.unused_data:
            raise ModelError("input", "the pixels of a tile do not fit its shape")
        return np.frombuffer(data, np.uint8).reshape(self.shape).cumsum(0, np.uint8)


class Seen(int):
    """The token for row ``row`` of ``tile``.

    Attributes:
        offsets: Its position in time, height and width, minus its index in the text.
        shift: The same for the text after its tile, where the three are equal.
    """

    tile: Tile
    row: int
    offsets: tuple[int, int, int]
    shift: int


def with_pictures(prompt: list[int], tiles: Array, pixels: Array, has_planes: bool) -> list[int]:
    """Put the tokens of ``tiles`` in place of their placeholders. Raises :class:`ModelError`."""
    _check(tiles, len(prompt), len(pixels), has_planes)
    known, start, shift = dict[bytes, Tile](), 0, 0
    for first, count, grid, *shape, size in tiles.tolist():
        packed, start = pixels[start : start + size].tobytes(), start + size
        digest = hashlib.sha256(repr((count, grid, shape)).encode() + packed).digest()[:16]
        tile = known.setdefault(digest, Tile(count, tuple(shape), packed))
        # The text after a grid continues from the end of its longer side.
        before, shift = shift, shift + (max(grid, count // grid) - count if grid else 0)
        for row in range(count):
            prompt[first + row] = token = Seen(-1 - (int.from_bytes(digest, "big") << 32 | row))
            time, height, width = (0, *divmod(row, grid)) if grid else (row, row, row)
            token.offsets = before + time - row, before + height - row, before + width - row
            token.tile, token.row, token.shift = tile, row, shift
    return prompt


def _check(tiles: Array, tokens: int, size: int, has_planes: bool) -> None:
    end = 0
    for first, count, grid, height, width, channels, length in tiles.tolist():
        if min(height, width) < 2 or height * width > TILE_PIXELS_MAX or channels not in (1, 3):
            raise ModelError(
                "input",
                f"a tile has {width} x {height} pixels in {channels} channels; the limit is "
                f"{TILE_PIXELS_MAX} pixels in 1 or 3",
            )
        if first < end or min(count, length) < 1 or (end := first + count) > tokens:
            raise ModelError("input", "its tiles overlap, are empty, or lie outside its prompt")
        if grid and not (has_planes and grid > 0 and count % grid == 0):
            raise ModelError("input", "the grid of a tile does not fit its tokens or the model")
    if not end or tiles[:, -1].sum(dtype=np.int64) != size:
        raise ModelError("input", "its pixels do not fit its tiles")


def shift_after(text: Sequence[int]) -> int:
    """Return the position of a token after ``text``, minus its index."""
    return next((one.shift for one in reversed(text) if isinstance(one, Seen)), 0)


def position_offsets(tokens: Sequence[int], shift: int) -> list[tuple[int, int, int]]:
    """Return ``Seen.offsets`` for any ``tokens``, given the ``shift`` of the text before them."""
    found = []
    for one in tokens:
        found.append(one.offsets if isinstance(one, Seen) else (shift, shift, shift))
        shift = one.shift if isinstance(one, Seen) else shift
    return found


def loop_period(tokens: list[int]) -> int:
    """Return the shortest period of the loop in which ``tokens`` end; 0 if there is none."""
    if len(last := tokens[-LOOP_TOKENS:]) < LOOP_TOKENS:
        return 0
    possible = (period for period in range(1, PERIOD_MAX + 1) if last[-1 - period] == last[-1])
    return next((period for period in possible if last[period:] == last[:-period]), 0)
