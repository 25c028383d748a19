"""Independent implementation of the blocks in ``compression.md``."""

from __future__ import annotations

import zlib

from independent import decode


def unpacked(message: bytes, length: int) -> bytes | None:
    """The ``length`` bytes of a Block; ``None`` if it is malformed."""
    block = decode(message, "blob message")
    data = bytes.fromhex(block["data"])
    if len(data) == length and not block["lags"] and not block["planes"]:
        return data
    if len(data) >= length:
        return None
    inflater = zlib.decompressobj(wbits=-15)
    try:
        values = bytearray(inflater.decompress(data, length + 1))
    except zlib.error:
        return None
    if len(values) != length or not inflater.eof or inflater.unused_data:
        return None
    if block["planes"]:
        places = sorted(range(length), key=lambda at: at % 4)
        values = bytearray(value for _, value in sorted(zip(places, values, strict=True)))
    for lag in block["lags"]:
        for at in range(lag, length):
            values[at] = (values[at] + values[at - lag]) % 256
    return bytes(values)
