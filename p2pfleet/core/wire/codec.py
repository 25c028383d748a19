"""Canonical, typed MessagePack.

Every value has exactly one encoding: shortest integers, arrays in declared order, no trailing
bytes. Input that would re-encode differently is rejected, so a hash of the bytes is a hash of the
value. Bounds are declared on the types and checked during decoding.
"""

from functools import cache
from typing import Any

import msgspec

from p2pfleet.core.errors import Malformed

_encoder = msgspec.msgpack.Encoder()


@cache
def _decoder(kind: Any) -> msgspec.msgpack.Decoder[Any]:
    return msgspec.msgpack.Decoder(kind)


def encode(value: Any) -> bytes:
    return _encoder.encode(value)


def decode(data: bytes, kind: Any, limit: int) -> Any:
    """Decode a canonical ``kind`` of at most ``limit`` bytes, or raise :class:`Malformed`."""
    if len(data) > limit:
        raise Malformed(f"{len(data)} bytes where at most {limit} are allowed")
    try:
        value = _decoder(kind).decode(data)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise Malformed(str(error)[:200]) from error
    if _encoder.encode(value) != data:
        raise Malformed("not the canonical encoding")
    return value
