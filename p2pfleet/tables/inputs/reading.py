"""Shared code of the input readers: size checks before allocation, and reading by rows."""

import os
import stat
import struct
import tokenize
import zipfile
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from math import prod
from pathlib import Path
from typing import Any, BinaryIO, Protocol

import numpy as np
import numpy.typing as npt

from p2pfleet.core.errors import P2pfleetError, option
from p2pfleet.core.wire.tensors import ITEM_BYTES, MAX_RANK
from p2pfleet.system.files import open_file
from p2pfleet.tables.inputs.bundles import Array

_READ_BYTES = 2**20
_PART = "is rejected:"
# What zipfile and numpy's header parser are known to raise on damaged input.
_DAMAGE = (
    zipfile.BadZipFile,
    zlib.error,
    ValueError,
    EOFError,
    KeyError,
    IndexError,
    NotImplementedError,
    OverflowError,
    RuntimeError,
    RecursionError,
    SyntaxError,
    TypeError,
    struct.error,
    tokenize.TokenError,
)


class Stream(Protocol):
    """A readable file, part of a file, or member of an archive."""

    def read(self, count: int, /) -> bytes:
        """Return the next bytes, ``count`` at most; none at the end."""
        ...


class Refused(Exception):
    """A file is refused. ``clause`` follows the file's name in the message."""

    def __init__(self, clause: str, advice: str = "") -> None:
        super().__init__(clause)
        self.clause = clause
        self.advice = advice


@dataclass(frozen=True, slots=True)
class StoredArray:
    """An array in a file, which is read row by row along its first axis.

    ``read(count)`` returns the next rows; an array without axes is one row. With ``at_once``, the
    first call takes the memory of the whole array.
    """

    dtype: str
    shape: tuple[int, ...]
    read: Callable[[int], Array]
    at_once: bool = False

    @property
    def rows(self) -> int:
        """The number of rows."""
        return self.shape[0] if self.shape else 1

    def held_bytes(self, rows: int) -> int:
        """Return the memory that reading ``rows`` rows takes."""
        held = self.shape if self.at_once else (rows, *self.shape[1:])
        return prod(held) * ITEM_BYTES[self.dtype]


def in_memory(array: Array) -> StoredArray:
    """Wrap an array with at least one axis, so that it is read like one in a file."""
    done = 0

    def read(count: int) -> Array:
        nonlocal done
        done += count
        return array[done - count : done]

    return StoredArray(array.dtype.name, array.shape, read)


def read_rows(
    arrays: Mapping[str, StoredArray], count: int | None, max_bytes: int
) -> dict[str, Array]:
    """Read the next ``count`` rows of each array, or with ``None`` the whole arrays.

    They may take ``max_bytes`` of memory together. Raises :class:`Refused`.
    """
    held = sum(
        array.held_bytes(array.rows if count is None else count) for array in arrays.values()
    )
    if held > max_bytes:
        raise Refused(
            f"takes {held} bytes of memory; at most {max_bytes} are read at a time",
            f"Cut it into smaller units with {option('split', '0:SIZE')}, or write several smaller "
            "files.",
        )
    found = {}
    for name, array in arrays.items():
        with explained(f"array {name[:80]!r}"):
            rows = array.read(array.rows if count is None else count)
            found[name] = rows.reshape(array.shape) if count is None else rows
    return found


@contextmanager
def explained(part: str = "") -> Iterator[None]:
    """Turn the errors of reading a damaged file into :class:`Refused`, naming its ``part``."""
    try:
        yield
    except Refused as refused:
        if not part or refused.clause.startswith(_PART):
            raise
        raise Refused(f"{_PART} {part} {refused.clause}", refused.advice) from refused
    except MemoryError as error:
        raise Refused(
            "needs more memory than is available",
            "Write the inputs into several smaller files.",
        ) from error
    except OSError as error:
        raise Refused(f"cannot be read: {error.strerror or error}", "Check the disk.") from error
    except _DAMAGE as error:
        reason = str(error)[:200] or type(error).__name__
        raise Refused(f"is damaged: {reason}", "Write it again.") from error


@contextmanager
def naming(path: Path) -> Iterator[None]:
    """Raise each refusal in the block as a :class:`P2pfleetError` that names the file."""
    try:
        yield
    except Refused as refused:
        raise P2pfleetError(f"{path} {refused.clause}.", refused.advice) from refused
    except P2pfleetError as error:
        raise P2pfleetError(f"{path}: {error.message}", error.advice, error.code) from error


@contextmanager
def open_regular(path: Path) -> Iterator[BinaryIO]:
    """Open a regular file for reading. Raises :class:`P2pfleetError` for any other kind."""
    try:
        descriptor = open_file(path, os.O_RDONLY)
    except FileNotFoundError as error:
        raise P2pfleetError(f"{path} does not exist.", "Check the name and the folder.") from error
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or error
        raise P2pfleetError(
            f"{path} cannot be opened: {reason}.", "Check its name and its permissions."
        ) from error
    try:
        mode = os.fstat(descriptor).st_mode
        if stat.S_ISDIR(mode):
            raise P2pfleetError(
                f"{path} is a folder.", f"Name the files in it: {path}/*.npz, for example."
            )
        if not stat.S_ISREG(mode):
            raise P2pfleetError(
                f"{path} is not a regular file.", "Save its contents to a regular file first."
            )
    except BaseException:
        os.close(descriptor)
        raise
    with os.fdopen(descriptor, "rb") as stream:
        yield stream


def check_shape(dtype: str, shape: Sequence[int]) -> None:
    """Raise :class:`Refused` unless a unit can carry such an array."""
    if dtype not in ITEM_BYTES:
        raise Refused(
            f"has the type {dtype[:80]}",
            f"Supported types are {', '.join(ITEM_BYTES)}: convert it with array.astype(...).",
        )
    if len(shape) > MAX_RANK or any(axis < 0 for axis in shape):
        raise Refused(f"has an impossible shape (at most {MAX_RANK} axes are allowed)")


def stored_array(
    stream: Stream, dtype: np.dtype[Any], shape: tuple[int, ...], present: int
) -> StoredArray:
    """Wrap the ``present`` remaining bytes of ``stream``, in C order. Raises :class:`Refused`."""
    left = prod(shape) * dtype.itemsize
    if left != present:
        raise Refused(
            f"is damaged: it holds {present} bytes where its shape {list(shape)} of {dtype.name} "
            f"needs {left}"
        )

    def read(count: int) -> Array:
        nonlocal left
        part = (count, *shape[1:])
        data = _read_exactly(stream, prod(part) * dtype.itemsize)
        left -= len(data)
        # One more read makes zipfile reach the end, where it checks the CRC.
        if not left and stream.read(1):
            raise Refused("is damaged: bytes follow the array")
        return data.view(dtype).reshape(part)

    return StoredArray(dtype.name, shape, read)


def _read_exactly(stream: Stream, needed: int) -> npt.NDArray[np.uint8]:
    raw = np.empty(needed, np.uint8)
    view = raw.data
    done = 0
    while done < needed:
        data = stream.read(min(_READ_BYTES, needed - done))
        if not data:
            raise Refused(f"is damaged: it ends {needed - done} bytes early")
        view[done : done + len(data)] = data
        done += len(data)
    return raw
