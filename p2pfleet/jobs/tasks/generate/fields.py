"""Give each field of a schema a column of its type."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from p2pfleet.adapters.inputs import Array
from p2pfleet.adapters.inputs.row_index import JsonTexts

ANSWER = "answer"
_DTYPES = {"integer": np.int64, "number": np.float64, "boolean": np.bool_}
_TYPES = {type(None): "null", bool: "boolean", int: "integer", float: "number", str: "string"}
_ANY, _DEPTH_MAX = "any", 32


class Field(NamedTuple):
    """A ``column`` with the property ``key`` of each answer, or with all of it for ``None``."""

    column: str
    key: str | None
    kind: str

    def cells(self, answers: Sequence[Any]) -> Array | list[str | None]:
        """Return the column for parsed answers. An answer may be ``None``."""
        values = list(answers)
        if self.key is not None:
            values = [one.get(self.key) if isinstance(one, dict) else None for one in answers]
        if self.kind == "string":
            return values
        if self.kind in _DTYPES:
            numbers: Array = np.array([one or 0 for one in values], _DTYPES[self.kind])
            return np.ma.masked_array(numbers, [one is None for one in values])
        return JsonTexts(
            None if one is None else json.dumps(one, ensure_ascii=False) for one in values
        )


def fields_of(schema: Mapping[str, Any], taken: Collection[str]) -> list[Field]:
    """Return a field for each property. One whose name is ``taken`` gets a prefix.

    A schema that is not an object with properties has the one field ``ANSWER``.
    """
    forms = _forms(schema, schema)
    objects = [one.get("properties") for one in forms if one.get("type") != "null"]
    mixed = _kind([one for one in forms if "type" in one] or [{"type": "object"}]) != "object"
    if mixed or not objects or not all(objects):
        return [Field(ANSWER, None, _kind(forms))] if ANSWER not in taken else []
    properties: dict[str, list[Mapping[str, Any]]] = {}
    for some in objects:
        for key, own in (some or {}).items():
            properties.setdefault(key, []).extend(_forms(own, schema))
    fields, used = [], {*taken, *properties}
    for key, own in properties.items():
        name = key
        while (name == key and (key in taken or not key.strip())) or (name != key and name in used):
            name = f"{ANSWER}_{name}"
        used.add(name)
        fields.append(Field(name, key, _kind(own)))
    return fields


def _forms(schema: Any, root: Any, depth: int = 0) -> list[Mapping[str, Any]]:
    """Return the alternatives of ``schema``, with references resolved."""
    if not isinstance(schema, Mapping) or depth > _DEPTH_MAX:
        return [{}]
    if "$ref" in schema:
        target = root
        for step in schema["$ref"].split("/")[1:]:
            name = step.replace("~1", "/").replace("~0", "~")
            target = target.get(name) if isinstance(target, Mapping) else None
        return _forms(target, root, depth + 1)
    for word in ("anyOf", "oneOf", "allOf"):
        if word in schema and "properties" not in schema:
            return [form for one in schema[word] for form in _forms(one, root, depth + 1)]
    return [schema]


def _kind(forms: Sequence[Mapping[str, Any]]) -> str:
    """Return the JSON type of all values other than null, or ``_ANY``."""
    kinds: set[str] = set()
    for form in forms:
        if "enum" in form or "const" in form:
            values = [form["const"]] if "const" in form else form["enum"]
            kinds |= {_TYPES.get(type(one), _ANY) for one in values}
        else:
            stated = form.get("type", _ANY)
            kinds |= {stated} if isinstance(stated, str) else set(stated)
    kinds.discard("null")
    if kinds == {"integer", "number"}:
        return "number"
    return kinds.pop() if len(kinds) == 1 else _ANY
