"""Read and write ``.safetensors``: an 8-byte length, a JSON header, then raw data.

The safetensors package is not used: it maps files into memory, so truncating one would crash the
node, and it can only write what fits in memory.
"""

import struct
from collections.abc import Callable, Collection, Iterable, Mapping
from math import prod
from typing import IO, BinaryIO

import msgspec
import numpy as np

from p2pfleet.core.wire.tensors import ITEM_BYTES
from p2pfleet.system.files import read_at
from p2pfleet.tables.inputs.reading import (
    Refused,
    StoredArray,
    check_shape,
    explained,
    stored_array,
)

MAX_HEADER_BYTES = 16 * 2**20

_LENGTH = struct.Struct("<Q")
_ALIGN = 8
_METADATA = "__metadata__"
_WRITTEN = {
    name: "BOOL" if name == "bool" else f"{name[0].upper()}{8 * size}"
    for name, size in ITEM_BYTES.items()
}
_READ = {written: name for name, written in _WRITTEN.items()}


class _Entry(msgspec.Struct, frozen=True):
    dtype: str
    shape: tuple[int, ...]
    data_offsets: tuple[int, int]


def looks_like_safetensors(start: bytes) -> bool:
    """Whether the first 9 bytes of a file are a length below 4 GiB and a brace."""
    return start[4:9] == b"\0\0\0\0{"


def open_safetensors(
    stream: BinaryIO, size: int, check: Callable[[Collection[str]], None] = lambda names: None
) -> dict[str, StoredArray]:
    """Open a file's arrays by name, once ``check`` accepts the names. Raises :class:`Refused`."""
    entries, start = _header(stream, size)
    check(entries)
    arrays = {}
    for name, entry in entries.items():
        with explained(f"array {name[:80]!r}"):
            dtype = _READ.get(entry.dtype, entry.dtype)
            check_shape(dtype, entry.shape)
            first, last = entry.data_offsets
            part = _Part(stream.fileno(), start + first, start + last)
            kind = np.dtype(dtype).newbyteorder("<")
            arrays[name] = stored_array(part, kind, entry.shape, last - first)
    return arrays


class _Part:
    """The bytes of a file from ``position`` to ``end``; several are read side by side."""

    def __init__(self, descriptor: int, position: int, end: int) -> None:
        self._descriptor = descriptor
        self._position = position
        self._end = end

    def read(self, count: int, /) -> bytes:
        """Return the next bytes, ``count`` at most."""
        data = read_at(self._descriptor, min(count, self._end - self._position), self._position)
        self._position += len(data)
        return data


def _header(stream: BinaryIO, size: int) -> tuple[dict[str, _Entry], int]:
    """Return the tensors and the offset of their data, which must fill the file without gaps."""
    (length,) = _LENGTH.unpack(stream.read(_LENGTH.size))
    if length > MAX_HEADER_BYTES:
        raise Refused(f"has a header of {length} bytes; at most {MAX_HEADER_BYTES} are read")
    try:
        raw = msgspec.json.decode(stream.read(length), type=dict[str, msgspec.Raw])
        raw.pop(_METADATA, None)
        entries = {name: msgspec.json.decode(text, type=_Entry) for name, text in raw.items()}
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise Refused(f"is damaged: its header cannot be read ({str(error)[:200]})") from error
    start = end = _LENGTH.size + length
    for first, last in sorted(entry.data_offsets for entry in entries.values()):
        if start + first != end or last < first:
            raise Refused("is damaged: its tensors overlap or leave holes")
        end = start + last
    if end != size:
        raise Refused(f"is damaged: it has {size} bytes, but its header declares {end}")
    return entries, start


# ---- writing ---------------------------------------------------------------------------------


def write_safetensors(
    stream: IO[bytes], arrays: Mapping[str, tuple[str, tuple[int, ...], Iterable[bytes]]]
) -> None:
    """Write arrays by name: a dtype, a shape, and little-endian pieces in C order for each."""
    # The widest elements come first, so that every array is aligned.
    order = sorted(arrays, key=lambda name: -ITEM_BYTES[arrays[name][0]])
    entries, end = {}, 0
    for name in order:
        dtype, shape, _ = arrays[name]
        begin, end = end, end + prod(shape) * ITEM_BYTES[dtype]
        entries[name] = _Entry(_WRITTEN[dtype], shape, (begin, end))
    text = msgspec.json.encode(entries)
    text += b" " * (-len(text) % _ALIGN)
    stream.write(_LENGTH.pack(len(text)) + text)
    for name in order:
        stream.writelines(arrays[name][2])
