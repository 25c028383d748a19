"""The last bytes of a task's model say where its weights are (``protocol/weights.md``)."""

import re
from typing import Final

from p2pfleet.core.model.job import BlobRef

MIN_WEIGHTS_BYTES: Final = 4 * 2**20
"""Fewer are sent again, since asking for the trailer costs a round trip."""

# An ONNX metadata entry: field 14 of the model, with its key and the head of its value.
_HEAD: Final = b"\x72\x7c\x0a\x16p2pfleet.weights_range\x12\x62"
_TRAILER: Final = re.compile(re.escape(_HEAD) + rb"([0-9a-f]{64}) ([0-9a-f]{16}) ([0-9a-f]{16})")
TRAILER_BYTES: Final = len(_HEAD) + 0x62


def trailer(digest: bytes, offset: int, length: int) -> bytes:
    """Return the bytes to append to a model whose weights have this SHA-256 and position."""
    return _HEAD + f"{digest.hex()} {offset:016x} {length:016x}".encode()


def weights_range(model: BlobRef, last_bytes: bytes) -> BlobRef | None:
    """Return the range of ``model`` that its trailer names, unverified; ``None`` if it has none."""
    found = _TRAILER.fullmatch(last_bytes)
    if found is None:
        return None
    offset, length = int(found[2], 16), int(found[3], 16)
    if not offset or length < MIN_WEIGHTS_BYTES or offset + length > model.length - TRAILER_BYTES:
        return None
    return BlobRef(model.cid, offset, length, bytes.fromhex(found[1].decode()))


def without_trailer(model: bytes) -> bytes:
    """Return the model as it was before its trailer was appended."""
    return model[:-TRAILER_BYTES] if _TRAILER.fullmatch(model[-TRAILER_BYTES:]) else model
