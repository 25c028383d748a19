"""Carry what pandas and Hugging Face record about a table's columns into the results.

Both keep one document in the schema, which refers to columns by name. A task renames, drops and
adds columns, so :func:`distributed` moves each column's entry into the metadata of its own field,
and :func:`collected` makes the documents again from the fields that reach the output.
"""

import ast
import json
import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any

import pyarrow as pa

PANDAS, _HUGGING_FACE = b"pandas", b"huggingface"
_OWN = b"p2pfleet."
LABEL = b"p2pfleet.label"
"""The field's name when it was read, and pandas' name for it, which need not be a string."""
LEVEL = b"p2pfleet.level"
"""The field's position in pandas' index."""
DTYPE, _FEATURE = b"p2pfleet.dtype", b"p2pfleet.feature"

# These list a file's columns, so their readers would not see the results.
_OTHER_SCHEMAS = (
    b"org.apache.spark.sql.parquet.row.metadata", b"parquet.avro.", b"avro.schema",
    b"parquet.proto.", b"iceberg.schema", b"writer.model.name", b"ARROW:schema", b"index_columns",
)  # fmt: skip
_UNPARSABLE_DTYPE = re.compile(r"(fixed_size|.*[<(]).*\[pyarrow\]")
"""pandas writes these names of types, but fails on a file that has one."""
_MALFORMED = (KeyError, TypeError, ValueError, AttributeError, SyntaxError, RecursionError)
_ANY_OBJECT = {"pandas_type": "mixed-integer", "numpy_type": "object", "metadata": None}


def index_columns(schema: pa.Schema) -> list[object]:
    """Return pandas' description of each level of the index: a column's name, or a range."""
    metadata = schema.metadata or {}
    with suppress(*_MALFORMED):
        if b"index_columns" in metadata:  # stored by release 0.5.0 or earlier
            return list(json.loads(metadata[b"index_columns"]))
        return list(json.loads(metadata[PANDAS])["index_columns"])
    return []


def marked(field: pa.Field, marks: Mapping[bytes, object]) -> pa.Field:
    """Add ``marks`` to the metadata of ``field``, as JSON."""
    added = {key: json.dumps(value, default=_plain) for key, value in marks.items()}
    return field.with_metadata((field.metadata or {}) | added) if added else field


def mark(field: pa.Field, key: bytes) -> Any:
    """Return what :func:`marked` has stored under ``key``, or ``None``."""
    return json.loads((field.metadata or {}).get(key, "null"))


def distributed(stored: pa.Schema, names: Sequence[str]) -> pa.Schema:
    """Return ``stored`` with the columns' new ``names``, and each one's entries in its field."""
    metadata = stored.metadata or {}
    rest = {key: one for key, one in metadata.items() if not key.startswith(_OTHER_SCHEMAS)}
    entries, labels, features, index = {}, {}, {}, index_columns(stored)
    with suppress(*_MALFORMED):
        features = dict(json.loads(rest.pop(_HUGGING_FACE))["info"]["features"])
    with suppress(*_MALFORMED):
        document = json.loads(rest.pop(PANDAS))
        axes = [dict(axis) for axis in document.get("column_indexes", [])]
        for entry in document.get("columns", []):
            name = entry.get("field_name", entry["name"])
            entries[name] = {key: entry[key] for key in _ANY_OBJECT}
            labels[name] = entry["name"] if name in index else _label(entry["name"], axes)
        emptied = {"columns": [], "index_columns": [], "column_indexes": axes}
        rest[PANDAS] = json.dumps(document | emptied)
    fields = []
    for field, name in zip(stored, names, strict=True):
        marks: dict[bytes, object] = {}
        if field.name in labels:
            marks = {LABEL: [name, labels[field.name]], DTYPE: entries[field.name]}
        elif label := mark(field, LABEL):
            marks[LABEL] = [name, label[1]]
        if field.name in index:
            marks[LEVEL] = index.index(field.name)
        if field.name in features:
            marks[_FEATURE] = features[field.name]
        fields.append(marked(field.with_name(name).with_nullable(True), marks))
    return pa.schema(fields, rest or None)


def collected(
    fields: Sequence[pa.Field], metadata: Mapping[bytes, bytes], gaps: Collection[str]
) -> pa.Schema:
    """Return the schema of an output, whose columns ``gaps`` lack a value in some row."""
    whole: dict[bytes, bytes | str] = {**_foreign(metadata)}
    if PANDAS in metadata or any(mark(one, LABEL) for one in fields):
        whole[PANDAS] = json.dumps(_pandas(fields, json.loads(metadata.get(PANDAS, "{}")), gaps))
    # The input's fingerprint is left out: it would give the output the input's cached results.
    if features := {one.name: found for one in fields if (found := mark(one, _FEATURE))}:
        whole[_HUGGING_FACE] = json.dumps({"info": {"features": features}})
    plain = (
        pa.field(one.name, one.type, metadata=_foreign(one.metadata) or None) for one in fields
    )
    return pa.schema(plain, whole or None)


def _foreign(metadata: Mapping[bytes, bytes] | None) -> dict[bytes, bytes]:
    return {key: value for key, value in (metadata or {}).items() if not key.startswith(_OWN)}


def _pandas(
    fields: Sequence[pa.Field], document: dict[str, Any], gaps: Collection[str]
) -> dict[str, Any]:
    axes = document.get("column_indexes", [])
    levels = {one.name: at for one in fields if (at := mark(one, LEVEL)) is not None}

    def label_of(name: str) -> object:
        return [name, *[""] * (len(axes) - 1)] if len(axes) > 1 else name

    added = [label_of(one.name) for one in fields if not mark(one, LABEL)]
    columns = []
    for field in fields:
        name, label = mark(field, LABEL) or (None, field.name)
        if field.name not in levels:
            fits = label is not None and isinstance(label, list) == (len(axes) > 1)
            if name != field.name or label in added or not fits:
                label = label_of(field.name)
        label = repr(tuple(label)) if isinstance(label, list) else label
        columns.append({"name": label, "field_name": field.name, **_dtype(field, gaps)})
    # pandas converts all labels to the type of their axis, and those of the results are strings.
    axes = [one if one.get("pandas_type") == "unicode" else one | _ANY_OBJECT for one in axes]
    index = sorted(levels, key=levels.__getitem__)
    return document | {"index_columns": index, "column_indexes": axes, "columns": columns}


def _dtype(field: pa.Field, gaps: Collection[str]) -> dict[str, Any]:
    entry: dict[str, Any] | None = mark(field, DTYPE)
    if entry is None or _UNPARSABLE_DTYPE.fullmatch(str(entry["numpy_type"])):
        is_number = pa.types.is_integer(field.type) or pa.types.is_floating(field.type)
        kind = field.type.to_pandas_dtype().__name__ if is_number else "object"
        return {"pandas_type": kind, "numpy_type": kind, "metadata": None}
    is_plain = entry["pandas_type"] == entry["numpy_type"] == str(field.type)
    if is_plain and field.name in gaps and pa.types.is_integer(field.type):
        # Another table lacks the column, and floats would round long ids.
        return entry | {"numpy_type": str(field.type).replace("u", "U").replace("i", "I")}
    return entry


def _label(name: Any, axes: Sequence[Mapping[str, Any]]) -> object:
    """Return a column's label, which pandas stores as text: a list if it has several levels."""
    with suppress(*_MALFORMED):
        if len(axes) > 1:
            return [_label(*one) for one in zip(ast.literal_eval(name), zip(axes), strict=True)]
        if axes and re.fullmatch(r"(u?int|float)\d+|bool", axes[0]["numpy_type"]):
            return ast.literal_eval(name)
    return name


def _plain(value: Any) -> object:
    return value.item() if hasattr(value, "item") else str(value)
