"""Vectors for ``compression.md``: what blocks unpack to, and which are refused."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from p2pfleet.adapters.network.bulk.compression import decompress
from p2pfleet.core.errors import Malformed
from p2pfleet.core.model.ids import sha256
from p2pfleet.core.wire.blobs import Block
from p2pfleet.core.wire.codec import encode

# Written out, because libraries compress the same bytes differently. 40 times 00 07 fe:
DEFLATED = bytes.fromhex("6360ffc730100800")
UNEVEN = bytes.fromhex("6360ffc7301088910900")  # the same, and 01 02


def compression() -> Iterable[dict[str, Any]]:
    """Each case is a block, and the length that the transfer gives it."""
    for about, lags, data, length, *planes in (
        ("plain bytes", (), b"plain", 5),
        ("plain bytes that would also unpack", (), DEFLATED, len(DEFLATED)),
        ("compressed", (), DEFLATED, 120),
        ("one lag", (1,), DEFLATED, 120),
        ("a lag that does not divide the length", (7,), DEFLATED, 120),
        ("a lag beyond the length", (65_535,), DEFLATED, 120),
        ("the lags of a picture", (1, 3, 24), DEFLATED, 120),
        ("planes", (), DEFLATED, 120, True),
        ("unequal planes, and a lag", (3,), UNEVEN, 122, True),
        ("plain bytes in planes", (), b"plain", 5, True),
        ("plain bytes with a lag", (1,), b"plain", 5),
        ("longer than the length", (), b"plain", 4),
        ("unpacks to a byte more", (), DEFLATED, 119),
        ("unpacks to a byte less", (), DEFLATED, 121),
        ("a byte after the stream", (), DEFLATED + b"\0", 120),
        ("a stream without its end", (), bytes([DEFLATED[0] & 0xFE]) + DEFLATED[1:], 120),
        ("not DEFLATE", (), b"\xff" * 8, 120),
    ):
        block = Block(lags, data, *planes)
        try:
            unpacked = decompress(block, length).hex()
        except Malformed:
            unpacked = None
        case = {"about": about, "block": encode(block).hex(), "sha256": sha256(encode(block)).hex()}
        yield {**case, "length": length, "bytes": unpacked}
