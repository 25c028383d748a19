"""Hash the result columns of a file by value, so that saving it again changes no hash.

``protocol/results.md`` defines the encoding of a cell. The hashes of the columns decide whether a
file is intact; the shorter tags of the rows say where it is not.
"""

import hashlib
import re
import struct
from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from p2pfleet.tables.inputs.reading import explained, naming, open_regular
from p2pfleet.tables.outputs.saved_cells import SavedCells, has_repeated_keys

TEXT, JSON = "text", "json"
TAG_BYTES = 8

Columns = Mapping[str, str]
"""The type of each result column: ``TEXT``, ``JSON`` or a dtype. The last one holds errors."""

_EMPTY = b""
_SCALAR = b"n\0"
_LENGTH, _SINGLE, _DOUBLE = struct.Struct("<Q"), struct.Struct("<f"), struct.Struct("<d")
_NUMBER = re.compile(r"[+-]?(?:(?:\d+\.?\d*|\.\d+)(?:e[+-]?\d+)?|nan|inf|infinity)", re.A | re.I)
_TRUTH = {"true": True, "false": False}


@dataclass(frozen=True, slots=True)
class FileDigests:
    """The hashes of a results file.

    Attributes:
        sha256: That of the whole file, in hexadecimal.
        columns: That of each result column, likewise.
        tags: ``TAG_BYTES`` for each row.
        failed: The number of rows that have an error.
        names: All columns of the file.
    """

    sha256: str
    columns: dict[str, str]
    tags: bytes
    failed: int
    names: tuple[str, ...]


def digest_file(
    path: Path, form: str, columns: Columns, check: Callable[[], None] = lambda: None
) -> FileDigests:
    """Hash a results file. Memory holds one batch of rows, and the tags.

    Args:
        path: The file.
        form: Its format.
        columns: The columns to hash. Without any, only the whole file is hashed.
        check: Called before each batch. It may raise.

    Raises:
        P2pfleetError: The file cannot be read, or is damaged or ambiguous.
    """
    cells = SavedCells(path, form, columns)
    hashes = {name: hashlib.sha256() for name in columns}
    tags, failed = bytearray(), 0
    with open_regular(path) as stream, naming(path), explained():
        whole = hashlib.file_digest(stream, "sha256").hexdigest()  # type: ignore[call-overload]
        with closing(cells.batches()) as batches:
            for batch in batches if columns else ():
                check()
                encoded = []
                for (name, kind), values in zip(columns.items(), batch, strict=True):
                    own = list(map(_encoder(kind, cells.delimiter), values))
                    encoded.append([_LENGTH.pack(len(one)) + one for one in own])
                    hashes[name].update(b"".join(encoded[-1]))
                failed += len(own) - own.count(_EMPTY)
                for row in zip(*encoded, strict=True):
                    tags += hashlib.sha256(b"".join(row)).digest()[:TAG_BYTES]
    digests = {name: one.hexdigest() for name, one in hashes.items()}
    return FileDigests(whole, digests, bytes(tags), failed, tuple(cells.names))


def empty_tag(columns: int) -> bytes:
    """Return the tag of a row whose ``columns`` result cells are all empty."""
    return hashlib.sha256(_LENGTH.pack(0) * columns).digest()[:TAG_BYTES]


def _encoder(kind: str, delimiter: str) -> Callable[[Any], bytes]:
    """Return the function that encodes the cells of a column."""
    encode: Callable[[Any], bytes]
    if kind == TEXT:
        encode = _delimited_text if delimiter else _text
    elif kind == JSON:
        encode = _json
    else:
        # Text formats hold half precision as single precision.
        dtype = np.dtype("float32" if kind == "float16" else kind).newbyteorder("<")
        encode = partial(_floats if dtype.kind == "f" else _integers, dtype, delimiter)

    def encoded(value: Any) -> bytes:
        if value is None:
            return _EMPTY
        try:
            return encode(value)
        except ValueError, TypeError, ArithmeticError, RecursionError, msgspec.MsgspecError:
            return b"?"  # no cell that p2pfleet writes is encoded so

    return encoded


def _text(value: Any) -> bytes:
    if isinstance(value, float) and value != value:  # noqa: PLR0124 - pandas' empty cell
        return _EMPTY
    if type(value) is int:  # a label that pandas took for a number
        value = str(value)
    if not isinstance(value, str):
        raise TypeError
    return b"t" + value.encode(errors="surrogatepass") if value else _EMPTY


def _delimited_text(value: str) -> bytes:
    """Converting a file's line ends also converts those inside its cells."""
    return _text(value.replace("\r\n", "\n").replace("\r", "\n"))


def _parsed(text: str, delimiter: str) -> Any:
    """Return the number or list that a text holds, or ``None`` if it is empty."""
    text = text.strip(" ")
    if text.startswith("["):
        return msgspec.json.decode(text)
    if text.isascii() and text.removeprefix("-").isdecimal():
        return int(text)
    if delimiter not in ("", ","):
        text = text.replace(",", ".")
    if _NUMBER.fullmatch(text):
        return float(text)
    if text and text.lower() not in _TRUTH:
        raise ValueError
    return _TRUTH.get(text.lower())


def _floats(dtype: np.dtype[Any], delimiter: str, value: Any) -> bytes:
    if isinstance(value, str):
        value = _parsed(value, delimiter)
    if isinstance(value, float | int):
        number = _SINGLE if dtype.itemsize == _SINGLE.size else _DOUBLE
        return _SCALAR + number.pack(value + 0.0) if value == value else _EMPTY  # noqa: PLR0124
    if value is None:
        return _EMPTY
    with np.errstate(over="raise", invalid="ignore"):
        array = np.asarray(value, dtype) + dtype.type(0)  # -0.0 becomes 0.0
    array[np.isnan(array)] = np.nan
    return _array(array)


def _integers(dtype: np.dtype[Any], delimiter: str, value: Any) -> bytes:
    if isinstance(value, str):
        value = _parsed(value, delimiter)
    if isinstance(value, np.ndarray):
        value = value.tolist()
    if value is None or value != value:  # noqa: PLR0124
        return _EMPTY
    array = np.array(value, dtype)
    if array.tolist() != value:
        raise ValueError
    return _array(array)


def _array(array: np.ndarray[Any, Any]) -> bytes:
    if not array.ndim:
        return _SCALAR + array.tobytes()
    return b"n" + struct.pack(f"<B{array.ndim}Q", array.ndim, *array.shape) + array.tobytes()


def _json(value: Any) -> bytes:
    if value is None or isinstance(value, bool):
        return {None: b"0", False: b"F", True: b"T"}[value]
    if isinstance(value, int) and float(value) != value:
        return b"i" + _json(str(value))
    if isinstance(value, float | int):
        return b"d" + _DOUBLE.pack(value + 0.0)
    if isinstance(value, str):
        data = value.encode(errors="surrogatepass")
        return b"s" + _LENGTH.pack(len(data)) + data
    if isinstance(value, list):
        return b"[" + b"".join(map(_json, value)) + b"]"
    if not isinstance(value, dict) or has_repeated_keys(value):
        raise TypeError
    return b"{" + b"".join(_json(key) + _json(value[key]) for key in sorted(value)) + b"}"
