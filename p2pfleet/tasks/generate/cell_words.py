"""Write a cell for a prompt as its user knows it, whatever table or list it comes from."""

import json
from contextlib import suppress
from datetime import timedelta
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from p2pfleet.tables.outputs.cell_text import plain_text
from p2pfleet.tables.outputs.periods import with_periods

_INTERVAL = "pandas.interval"
_BRACKETS = {"right": "(]", "left": "[)", "both": "[]", "neither": "()"}


def column_texts(array: pa.Array, field: pa.Field) -> list[str]:
    """Return a column as text. Typed values lose the zeros that only their type added."""
    array = with_periods(array, field)
    if pa.types.is_dictionary(array.type):
        array = array.dictionary_decode()
    kind = array.type
    if pa.types.is_duration(kind):
        lengths = array.cast(pa.duration("us"), safe=False).to_pylist()
        return ["" if one is None else _duration(one) for one in lengths]
    if closed := _closed_side(kind, field):
        return _intervals(getattr(array, "storage", array), *_BRACKETS[closed])
    text = plain_text(array)
    if pa.types.is_floating(kind):
        text = pc.replace_substring_regex(text, r"\.0$|^nan$", "")
    elif pa.types.is_timestamp(kind) or pa.types.is_time(kind):
        text = pc.replace_substring_regex(text, r" 00:00:00(\.0+)?$|\.0+$", "")
    cells: list[str] = text.fill_null("").to_pylist()
    return cells


def value_text(value: Any) -> str:
    """Return a Python value as the text that it would have in a table."""
    if isinstance(value, str):
        return value
    value = value.tolist() if isinstance(value, np.ndarray) else value
    if isinstance(value, list | tuple | dict):
        return json.dumps(value, ensure_ascii=False, default=value_text, separators=(",", ":"))
    if str(value) in ("None", "nan", "NaT", "<NA>"):
        return ""
    with suppress(pa.ArrowException, OverflowError, TypeError):
        array = pa.array([value])
        return column_texts(array, pa.field("", array.type))[0]
    return str(value)


def _duration(length: timedelta) -> str:
    """Python would write an hour before as "-1 day, 23:00:00"."""
    sign = "-" if length < timedelta() else ""
    return sign + str(abs(length)).removesuffix(", 0:00:00")


def _closed_side(kind: Any, field: pa.Field) -> str:
    """Return how pandas' intervals are closed; nothing for other types."""
    marks = field.metadata or {}  # without pandas, the type is only named here
    if getattr(kind, "extension_name", "") == _INTERVAL:
        return str(kind.closed)
    if marks.get(b"ARROW:extension:name") == _INTERVAL.encode() and pa.types.is_struct(kind):
        with suppress(KeyError, TypeError, ValueError):
            closed = json.loads(marks[b"ARROW:extension:metadata"])["closed"]
            return closed if closed in _BRACKETS else ""
    return ""


def _intervals(array: pa.StructArray, opening: str, closing: str) -> list[str]:
    ends = zip(*map(column_texts, array.flatten(), array.type, strict=True), strict=True)
    return [f"{opening}{low}, {high}{closing}" if low else "" for low, high in ends]
