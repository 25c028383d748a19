"""Read JSON Lines, or one JSON array of rows.

A first pass finds every key and its type, because both may change at any line; pyarrow's reader
stops there. A column of objects or mixed types holds JSON text, and has Arrow's JSON type unless
some of its values are strings.
"""

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from itertools import chain, filterfalse, islice
from typing import Any

import msgspec
import pyarrow as pa

from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.core.wire.tensors import MAX_RANK
from p2pfleet.tables.inputs.file_state import InputFile
from p2pfleet.tables.inputs.formats import text
from p2pfleet.tables.inputs.formats.table import (
    Table,
    TableBatch,
    batch_of,
    text_batches,
    unique_names,
)

_CHUNK_CHARS = 2**16
_SCANNED_ROWS, _SCANNED_CHARS = 64, 2**18
_CACHED_BYTES = 2**20
"""A smaller file is scanned again: that is quick, and it can change within a clock tick."""
_BETWEEN_ROWS = re.compile(r"[\s,]*")
_ARRAY_OF_ROWS = re.compile(r'\s*\[\s*[{"]|\s*\[[ \t]*[\r\n]')
_INDENTED_OBJECT = re.compile(r"\s*\{[ \t]*[\r\n]")
_COMMENT = re.compile(r"//|#|```")
_LENIENT = json.JSONDecoder(strict=False)  # also reads NaN, and tabs inside strings

# A column's type: how deep its lists are nested, and the kind of their elements.
_Kind = tuple[int, str]
_MIXED: _Kind = (0, "mixed")
_SCALARS = {type(None): "null", bool: "bool", float: "float", str: "str"}
_TYPES = {"bool": pa.bool_(), "int": pa.int64(), "long": pa.int64(), "float": pa.float64()}

# The line, the number of characters, and the row or what is wrong with it.
_Row = tuple[int, int, dict[str, Any] | str]


def open_json(path: InputFile, *, whole: bool) -> Table:
    """Open a file of JSON rows. With ``whole``, a leading ``[`` always opens the list of rows."""
    notes: list[str] = []
    found = None
    if not whole:
        with suppress(P2pfleetError, OSError, msgspec.MsgspecError, UnicodeError, RecursionError):
            scan = _scan_lines if path.size > _CACHED_BYTES else _scan_lines.__wrapped__
            found = scan(path)
    kinds, with_strings = found or _scan(path, _rows(path, whole, notes), whole)
    names = unique_names(kinds, path.name, notes)
    types = [
        pa.json_() if kind == _MIXED and key not in with_strings else _arrow_type(kind)
        for key, kind in kinds.items()
    ]
    schema = pa.schema(zip(names, types, strict=True))

    def convert(records: list[dict[str, Any]]) -> tuple[pa.RecordBatch, dict[int, list[str]]]:
        return batch_of((_cells(records, key, kind) for key, kind in kinds.items()), schema)

    def batches() -> Iterator[TableBatch]:
        rows = ((line, size + len(kinds), row) for line, size, row in _rows(path, whole, notes))
        return text_batches(rows, {}, convert)

    return Table(path.name, "json", schema, batches, notes)


def _scan(path: InputFile, rows: Iterator[_Row], whole: bool) -> tuple[dict[str, _Kind], set[str]]:
    """Return the type of each column, and the columns that have a string."""
    kinds: dict[str, _Kind] = {}
    with_strings: set[str] = set()
    first: _Row | None = None
    count = 0
    for count, row in enumerate(rows, 1):  # noqa: B007
        first = first or row
        if isinstance(row[2], dict):
            for key, value in row[2].items():
                kind, known = _kind(value), kinds.get(key)
                if kind != known:
                    kinds[key] = kind if known is None else _merged(known, kind)
                    if isinstance(value, str):
                        with_strings.add(key)
            text.check_width(path, len(kinds))
    _check_is_table(path, kinds, first, single=whole and count == 1)
    return kinds, with_strings


@lru_cache(1)
def _scan_lines(path: InputFile) -> tuple[dict[str, _Kind], set[str]]:
    """Scan a file once for each version: a task opens it to check, to read and to count it."""
    return _scan(path, _distinct_cells(path), whole=False)


def _distinct_cells(path: InputFile) -> Iterator[_Row]:
    """Yield enough cells to show every column's type, several times faster than :func:`_rows`.

    It raises at the first line that is not a strictly valid object.
    """
    decode = msgspec.json.Decoder(dict).decode
    with text.open_text_file(path, []) as file:
        lines = filterfalse(str.isspace, file.lines())
        while rows := [*map(decode, _some(lines))]:
            for key in dict.fromkeys(chain.from_iterable(rows)):
                cells = [row[key] for row in rows if key in row]
                by_type = dict(zip(map(type, cells), cells, strict=True))
                if by_type.keys() == {int}:
                    cells = [min(cells), max(cells)]
                elif by_type.keys().isdisjoint((int, list)):
                    cells = [*by_type.values()]
                yield from ((file.line, 0, {key: cell}) for cell in cells)


def _some(lines: Iterator[str]) -> Iterator[str]:
    size = 0
    for line in islice(lines, _SCANNED_ROWS):
        yield line
        if (size := size + len(line)) > _SCANNED_CHARS:
            return


def _check_is_table(
    path: InputFile, kinds: dict[str, _Kind], first: _Row | None, *, single: bool
) -> None:
    advice = "Write one object per line: frame.to_json(path, orient='records', lines=True)."
    if first is None or not kinds:
        fault = f": line {first[0]} {first[2]}" if first and isinstance(first[2], str) else ""
        raise usage_error(f"{path} has no rows{fault}.", advice)
    if single and _MIXED in kinds.values() and not {(0, "str")} & set(kinds.values()):
        raise P2pfleetError(f"{path} is one nested object, not a list of rows.", advice)


def _rows(path: InputFile, whole: bool, notes: list[str]) -> Iterator[_Row]:
    with text.open_text_file(path, notes) as file:
        start = file.read(_CHUNK_CHARS)
    is_array = bool(_ARRAY_OF_ROWS.match(start)) or (whole and start.lstrip().startswith("["))
    objects: bool | None = None
    with text.open_text_file(path, notes) as file:
        streamed = is_array or _INDENTED_OBJECT.match(start)
        for line, size, value in _values(path, file, is_array) if streamed else _lines(file):
            if isinstance(value, ValueError):
                yield line, size, str(value)
                continue
            objects = isinstance(value, dict) if objects is None else objects
            if isinstance(value, dict):
                yield line, size, value
            elif objects:
                yield line, size, "is not a JSON object like the other rows"
            else:
                yield line, size, {"text" if isinstance(value, str) else "value": value}


def _lines(file: text.TextFile) -> Iterator[tuple[int, int, object]]:
    for line in file.lines():
        content = line.strip().removesuffix(",")
        if content and not _COMMENT.match(content):
            yield file.line, len(content), _parsed(content)


def _parsed(content: str) -> object:
    """Return the JSON value, or a ``ValueError`` that says why there is none."""
    try:
        try:
            return msgspec.json.decode(content)
        except msgspec.MsgspecError, UnicodeError:
            return _LENIENT.decode(content)
    except json.JSONDecodeError as error:
        return ValueError(f"is not valid JSON: {error.msg} at character {error.pos + 1}")
    except ValueError, RecursionError:
        return ValueError("has a number that is too long, or lists that are nested too deeply")


def _values(
    path: InputFile, file: text.TextFile, is_array: bool
) -> Iterator[tuple[int, int, object]]:
    """Yield the elements of an array, or consecutive values, without regard to line ends."""
    buffer = file.read(_CHUNK_CHARS)
    position = buffer.index("[") + 1 if is_array else 0
    line, ended = 1 + buffer.count("\n", 0, position), False
    while True:
        between = _BETWEEN_ROWS.match(buffer, position)
        assert between is not None
        line, position = line + between[0].count("\n"), between.end()
        if is_array and buffer.startswith("]", position):
            if (buffer[position + 1 :] + file.read(_CHUNK_CHARS)).strip():
                raise _broken(path, line, "more follows the list of rows")
            return
        if ended and position == len(buffer) and not is_array:
            return
        try:
            end, fault = _LENIENT.raw_decode(buffer, position)[1], ""
        except (ValueError, RecursionError) as error:
            end, fault = len(buffer), getattr(error, "msg", "a value is too large")
        # The value may continue in the next chunk, even if it is a number that parses.
        if not ended and len(buffer) - end < len("e+"):
            if len(buffer) - position > text.MAX_ROW_CHARS:
                if fault.startswith("Unterminated") or not fault:
                    raise text.too_long(path, line)
                raise _broken(path, line, f"{fault}, or over {text.MAX_ROW_CHARS:,} characters")
            more = file.read(max(_CHUNK_CHARS, (len(buffer) - position) // 2))
            buffer, position, ended = buffer[position:] + more, 0, not more
            continue
        if fault:
            raise _broken(path, line, fault)
        content = buffer[position:end]
        yield line, len(content), _parsed(content)
        line, position = line + content.count("\n"), end


def _broken(path: InputFile, line: int, fault: str) -> P2pfleetError:
    return usage_error(
        f"{path} is not valid JSON in the row at line {line}: {fault}.",
        "Correct it, or write one object per line, so that a bad row does not affect the others.",
    )


def _kind(value: object, depth: int = 0) -> _Kind:
    if scalar := _SCALARS.get(type(value)):
        return depth, scalar
    if isinstance(value, int):
        # A "long" does not survive conversion to a float.
        size = abs(value)
        return (depth, "int") if size <= 2**53 else (depth, "long") if size < 2**63 else _MIXED
    if not isinstance(value, list) or depth == MAX_RANK:
        return _MIXED
    types = set(map(type, value))
    if types == {int}:
        value = [min(value), max(value)]
    elif types in ({float}, {str}):
        value = value[:1]
    kind = (depth + 1, "null")
    for element in value:
        kind = _merged(kind, _kind(element, depth + 1))
    return kind


def _merged(one: _Kind, other: _Kind) -> _Kind:
    if _MIXED in (one, other):
        return _MIXED
    for empty, full in ((one, other), (other, one)):
        if empty == full or (empty[1] == "null" and empty[0] <= full[0]):
            return full
    kinds = {one[1], other[1]}
    if one[0] == other[0] and kinds in ({"int", "float"}, {"int", "long"}):
        return one[0], (kinds - {"int"}).pop()
    return _MIXED


def _arrow_type(kind: _Kind) -> pa.DataType:
    depth, element = kind
    return (
        pa.list_(_arrow_type((depth - 1, element))) if depth else _TYPES.get(element, pa.string())
    )


def _cells(records: list[dict[str, Any]], key: str, kind: _Kind) -> list[Any]:
    cells = [record.get(key) for record in records]
    if kind != _MIXED:
        return cells
    return [
        cell if cell is None or isinstance(cell, str) else json.dumps(cell, ensure_ascii=False)
        for cell in cells
    ]
