"""Turn Arrow columns into text: JSON, plain text, and cells that are safe in a spreadsheet."""

import re
from base64 import b64encode
from decimal import Decimal

import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from p2pfleet.tables.inputs.apostrophes import guarded
from p2pfleet.tables.outputs.periods import is_period, period_text

_NOT_FINITE = {"nan": '"NaN"', "inf": '"Infinity"', "-inf": '"-Infinity"'}
_STRING_OR_NOT_FINITE = re.compile(r'"(?:[^"\\]|\\.)*+"|(NaN|-?Infinity)')
_ENCODER = msgspec.json.Encoder(enc_hook=str)


def plain_text(array: pa.Array) -> pa.Array:
    """Return each value as text: JSON for nested values, base64 for bytes. Nulls stay null."""
    array = _decoded(array)
    kind = array.type
    if isinstance(kind, pa.JsonType):
        values = map(_unquoted, array.storage.to_pylist())
        return pa.array(values, pa.string())
    if pa.types.is_floating(kind):
        return _float_text(array)
    if pa.types.is_nested(kind):
        return pc.if_else(array.is_valid(), json_text(array), None)
    if _is_bytes(kind):
        encoded = (None if one is None else b64encode(one).decode() for one in array.to_pylist())
        return pa.array(encoded, pa.string())
    if pa.types.is_duration(kind):
        return pc.binary_join_element_wise(array.cast(pa.string()), kind.unit, " ")
    if pa.types.is_interval(kind) or isinstance(kind, pa.UuidType):
        return pa.array(
            (one if one is None else str(one) for one in array.to_pylist()), pa.string()
        )
    return array.cast(pa.string())


def json_text(array: pa.Array) -> pa.Array:
    """Return each value as JSON on one line.

    JSON has no numbers for NaN and the infinities, so they become the strings ``"NaN"``,
    ``"Infinity"`` and ``"-Infinity"``, which Python's ``float`` and JavaScript's ``Number`` read.
    """
    array = _decoded(array)
    kind = array.type
    if isinstance(kind, pa.JsonType):
        text = pa.array(map(_strict, array.storage.to_pylist()), pa.string())
    elif pa.types.is_floating(kind):
        text = _float_text(array)
        if not pc.all(pc.is_finite(array.cast(pa.float64())), min_count=0).as_py():
            for word, quoted in _NOT_FINITE.items():
                text = pc.if_else(pc.equal(text, word), quoted, text)
    elif _is_number(kind) or pa.types.is_boolean(kind):
        text = array.cast(pa.string())
    elif isinstance(kind, pa.ListType | pa.LargeListType | pa.FixedSizeListType) and not (
        pa.types.is_map(kind)
    ):
        ends = pc.cumulative_sum(pc.list_value_length(array).fill_null(0)).cast(pa.int32())
        offsets = pa.concat_arrays([pa.array([0], pa.int32()), ends])
        items = pa.ListArray.from_arrays(offsets, json_text(array.flatten()), mask=array.is_null())
        text = pc.binary_join_element_wise("[", pc.binary_join(items, ","), "]", "")
    elif pa.types.is_struct(kind) and kind.num_fields:
        members = json_objects([one.name for one in kind], array.flatten())
        text = pc.if_else(array.is_valid(), members, None)
    else:
        values = (array if pa.types.is_nested(kind) else plain_text(array)).to_pylist()
        text = pa.array(map(_ENCODER.encode, values), pa.string())
    return text.fill_null("null")


def json_objects(names: list[str], columns: list[pa.Array]) -> pa.Array:
    """Return one JSON object for each row of at least one column."""
    parts: list[str | pa.Array] = []
    for name, column in zip(names, columns, strict=True):
        parts += [f"{',' if parts else '{'}{_ENCODER.encode(name).decode()}:", json_text(column)]
    return pc.binary_join_element_wise(*parts, "}", "")


def spreadsheet_text(array: pa.Array, copied: bool = False) -> pa.Array:
    """Return :func:`plain_text`, with an apostrophe before text that would run as a formula."""
    text = plain_text(array)
    is_safe = _is_number(array.type) or pa.types.is_nested(array.type)
    return text if is_safe else guarded(text, copied)


def _decoded(array: pa.Array) -> pa.Array:
    """Remove dictionary encoding, and extension types that have no text of their own."""
    if pa.types.is_dictionary(array.type):
        array = array.dictionary_decode()
    if is_period(array.type):
        return period_text(array)
    if isinstance(array, pa.ExtensionArray) and not isinstance(
        array.type, pa.JsonType | pa.UuidType
    ):
        return array.storage
    return array


def _float_text(array: pa.Array) -> pa.Array:
    """Return the shortest text that reads back as the same float, and not as an integer."""
    if pa.types.is_float16(array.type):
        array = array.cast(pa.float32())
    text = array.cast(pa.string())
    # Arrow gives an exponent from 1e10 on, although a double holds every digit up to 1e16.
    if pc.any(is_long := pc.ends_with(pc.utf8_slice_codeunits(text, 0, -1), "e+1")).as_py():
        digits = (_with_digits(one) for one in text.filter(is_long).to_pylist())
        text = pc.replace_with_mask(text, is_long.fill_null(False), pa.array(digits, pa.string()))
    integral = pc.ascii_is_decimal(pc.ascii_ltrim(text, "-"))
    if not pc.any(integral).as_py():
        return text
    return pc.if_else(integral, pc.binary_join_element_wise(text, ".0", ""), text)


def _with_digits(number: str) -> str:
    return f"{Decimal(number):f}" if abs(float(number)) < 1e16 else number


def _strict(text: str | None) -> str | None:
    """Put JSON text on one line, and quote the bare NaN and Infinity that Python writes."""
    if text is None:
        return None
    if "NaN" in text or "Infinity" in text:
        text = _STRING_OR_NOT_FINITE.sub(lambda hit: f'"{hit[1]}"' if hit[1] else hit[0], text)
    return text.replace("\r", " ").replace("\n", " ")


def _unquoted(text: str | None) -> str | None:
    if text is None or not text.startswith('"'):
        return None if text == "null" else text
    try:
        return msgspec.json.decode(text, type=str)
    except msgspec.MsgspecError:  # half of a surrogate pair, which UTF-8 cannot hold
        return text


def _is_number(kind: pa.DataType) -> bool:
    tests = (pa.types.is_integer, pa.types.is_floating, pa.types.is_decimal)
    return any(test(kind) for test in tests)


def _is_bytes(kind: pa.DataType) -> bool:
    tests = (
        pa.types.is_binary, pa.types.is_large_binary, pa.types.is_binary_view,
        pa.types.is_fixed_size_binary,
    )  # fmt: skip
    return any(test(kind) for test in tests)
