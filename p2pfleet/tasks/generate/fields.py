"""Give each field of a schema a column of its type."""

import json
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from p2pfleet.tables.inputs import Array
from p2pfleet.tables.inputs.row_index import JsonTexts
from p2pfleet.tasks.masks.forms import forms_of

ANSWER = "answer"
_DTYPES = {"integer": np.int64, "number": np.float64, "boolean": np.bool_}
_TYPES = {type(None): "null", bool: "boolean", int: "integer", float: "number", str: "string"}
_ANY = "any"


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

    ``schema`` is normalized. Unless it is an object with properties, its one field is ``ANSWER``.
    """
    forms = forms_of(schema)
    objects = [one.get("properties") for one in forms if one.get("type") != ["null"]]
    mixed = _kind([one for one in forms if "type" in one] or [{"type": ["object"]}]) != "object"
    if mixed or not objects or not all(objects):
        return [Field(ANSWER, None, _kind(forms))] if ANSWER not in taken else []
    properties: dict[str, list[Mapping[str, Any]]] = {}
    for some in objects:
        for key, own in (some or {}).items():
            properties.setdefault(key, []).extend(forms_of(own))
    fields, used = [], {*taken, *properties}
    for key, own in properties.items():
        name = key
        while (name == key and (key in taken or not key.strip())) or (name != key and name in used):
            name = f"{ANSWER}_{name}"
        used.add(name)
        fields.append(Field(name, key, _kind(own)))
    return fields


def _kind(forms: Sequence[Mapping[str, Any]]) -> str:
    """Return the JSON type of all values other than null, or ``_ANY``."""
    kinds: set[str] = set()
    for form in forms:
        if "enum" in form:
            kinds |= {_TYPES.get(type(one), _ANY) for one in form["enum"]}
        else:
            kinds.update(form.get("type", [_ANY]))
    kinds.discard("null")
    if kinds == {"integer", "number"}:
        return "number"
    return kinds.pop() if len(kinds) == 1 else _ANY
