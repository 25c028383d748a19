"""Translate a JSON Schema into a regular expression, or refuse what that could not enforce.

outlines-core has a translation too, but it ignores numeric bounds and unknown keywords, and copies
patterns without regard to JSON's escapes. Every text that matches here is valid under the schema.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any, NoReturn
from urllib.parse import unquote

from p2pfleet.core.errors import usage_error
from p2pfleet.extras import require
from p2pfleet.jobs.tasks.masks.numbers import BOUNDS, number_regex
from p2pfleet.jobs.tasks.masks.strings import (
    CHARACTER,
    COUNTED_CHARACTER,
    FORMATS,
    literal,
    pattern_regex,
)

Schema = Mapping[str, Any]

FREE_LEVELS = 2
"""A value without a type may nest this many arrays and objects."""
DEPTH_MAX = 32
COUNT_MAX = 1_000
REGEX_MAX = 1_000_000
SMALLER = "Lower or remove maxLength and maxItems, simplify patterns, or give every value a type."

_ANNOTATIONS = frozenset((
    "$comment", "$defs", "$schema", "default", "definitions", "deprecated", "description",
    "examples", "readOnly", "title", "writeOnly",
))  # fmt: skip
_KEYWORDS = {
    "object": ("properties", "required", "additionalProperties"),
    "array": ("items", "minItems", "maxItems"),
    "string": ("minLength", "maxLength", "pattern", "format"),
    "number": BOUNDS,
}
_SCALARS = ["string", "number", "boolean", "null"]
_REMEDIES = {
    "oneOf": "Use anyOf.",
    "allOf": "Merge its parts into one schema.",
    "multipleOf": "List the values in enum.",
    "uniqueItems": "Remove it, or use one boolean property for each possible item.",
    "prefixItems": "Use an object with one property for each position.",
}


def schema_regex(schema: object) -> str:
    """Return the expression for the answers to ``schema``. Raises :class:`P2pfleetError`."""
    require("jsonschema", "a schema")
    from jsonschema import Draft202012Validator, SchemaError

    if not isinstance(schema, Mapping):
        raise usage_error("the schema is not a JSON object.", 'Give one like {"type": "object"}.')
    try:
        root = json.loads(json.dumps(schema, allow_nan=False))
        Draft202012Validator.check_schema(root)
    except SchemaError as error:
        _refuse(error.json_path, f"it is not valid JSON Schema ({error.message:.200})", "Fix it.")
    except (TypeError, ValueError, RecursionError, OverflowError) as error:
        _refuse("$", f"it cannot be read as JSON Schema ({error!s:.200})", "Fix it.")
    top = {key: value for key, value in root.items() if key != "$id"}
    return _Translation(root).value(top, "$")


def _refuse(path: str, problem: str, remedy: str) -> NoReturn:
    path = path if len(path) <= 100 else f"...{path[-100:]}"
    raise usage_error(f"the schema cannot be enforced at {path}: {problem}.", remedy)


class _Translation:
    def __init__(self, root: Schema) -> None:
        self._root = root
        self._open: list[object] = []

    def value(self, schema: Schema | bool, path: str, levels: int = FREE_LEVELS) -> str:
        """Return the expression for ``schema``, in which free values may nest ``levels`` deep."""
        if schema is False or not isinstance(schema, Mapping | bool):
            _refuse(path, "no value fits it", 'Give a schema such as {"type": "string"}.')
        schema = {} if isinstance(schema, bool) else schema
        if any(schema is one for one in self._open):
            _refuse(path, "its $ref is recursive", "Write out as many levels as you need.")
        if len(self._open) > DEPTH_MAX:
            _refuse(path, f"it nests more than {DEPTH_MAX} levels", "Flatten it.")
        self._open.append(schema)
        stated = {
            key: value
            for key, value in schema.items()
            if key not in _ANNOTATIONS and not key.startswith("x-")
            if (key, value) != ("uniqueItems", False)
        }
        found = self._translate(stated, path, levels)
        self._open.pop()
        return _bounded(found, path)

    def _translate(self, schema: Schema, path: str, levels: int) -> str:
        if "$ref" in schema:
            _only(schema, path, ["$ref"], " beside $ref")
            return self.value(*self._target(schema["$ref"], path))
        if "anyOf" in schema or len(schema.get("allOf", ())) == 1:
            key = "anyOf" if "anyOf" in schema else "allOf"
            _only(schema, path, [key], f" beside {key}")
            found = ""
            for n, one in enumerate(schema[key]):
                found = _bounded(f"{found}|{self.value(one, f'{path}.{key}[{n}]')}", path)
            return f"(?:{found[1:]})"
        if "enum" in schema or "const" in schema:
            return _listed(schema, path)
        _only(schema, path, ["type", *(key for keys in _KEYWORDS.values() for key in keys)])
        implied = [kind for kind, keys in _KEYWORDS.items() if schema.keys() & keys]
        kinds = schema.get("type") or implied
        if not kinds:
            kinds, levels = _SCALARS + (["object", "array"] if levels else []), levels - 1
        kinds = [kinds] if isinstance(kinds, str) else kinds
        return f"(?:{'|'.join(self._typed(schema, kind, path, levels) for kind in kinds)})"

    def _typed(self, schema: Schema, kind: str, path: str, levels: int) -> str:
        if kind == "object":
            return self._object(schema, path, levels)
        if kind == "array":
            item = self.value(schema.get("items", True), f"{path}.items", levels)
            return _enclosed(r"\[", item, r"\]", *_counts(schema, "Items", path))
        if kind == "string":
            return f'"{_string(schema, path)}"'
        if kind in ("boolean", "null"):
            return "true|false" if kind == "boolean" else "null"
        return number_regex(schema, kind == "integer") or _refuse(
            path, "no number of up to 18 digits is within its bounds", "Widen them."
        )

    def _object(self, schema: Schema, path: str, levels: int) -> str:
        properties, required = schema.get("properties", {}), schema.get("required", ())
        for name in required:
            if name not in properties:
                _refuse(path, f"required names {name!r}, which is not in properties", "Add it.")
        if not properties:
            values = schema.get("additionalProperties", True)
            if values is False:
                return r"\{\}"
            value = self.value(values, f"{path}.additionalProperties", levels)
            return _enclosed(r"\{", f'"{CHARACTER}*": {value}', r"\}", 0, None)
        found, may_be_empty = "", True
        for name, one in properties.items():
            member = f"{literal(name)}: {self.value(one, f'{path}.properties.{name}')}"
            if not found:
                found = member
            elif not may_be_empty:
                found += f"(?:, {member}){'' if name in required else '?'}"
            elif name in required:
                found = f"(?:{found}, )?{member}"
            else:
                found = f"(?:{found}(?:, {member})?|{member})"
            may_be_empty &= name not in required
            _bounded(found, path)
        return rf"\{{(?:{found}){'?' if may_be_empty else ''}\}}"

    def _target(self, reference: str, path: str) -> tuple[Any, str]:
        """Return the schema that a reference names, and its path."""
        start, *steps = unquote(reference).split("/")
        if start == "#" and not steps:
            _refuse(path, "its $ref is recursive", "Write out as many levels as you need.")
        if start == "#" and len(steps) == 2 and steps[0] in ("$defs", "definitions"):
            name = steps[1].replace("~1", "/").replace("~0", "~")
            if name in self._root.get(steps[0], ()):
                return self._root[steps[0]][name], f"$.{steps[0]}.{name}"
        _refuse(path, f"its $ref {reference!r} is not in $defs", "Put that schema into $defs.")


def _only(schema: Schema, path: str, known: Sequence[str], where: str = "") -> None:
    for key in schema:
        if key not in known:
            remedy = _REMEDIES.get(key, "Remove it, and check that rule in the results.")
            remedy = "Move it into the schemas that it applies to." if where else remedy
            _refuse(path, f"the keyword {key!r} is not supported{where}", remedy)


def _bounded(regex: str, path: str) -> str:
    if len(regex) > REGEX_MAX:
        _refuse(path, "it is too large", "Use fewer properties, values or levels.")
    return regex


def _listed(schema: Schema, path: str) -> str:
    from jsonschema import Draft202012Validator

    _only(schema, path, ["enum", "const", "type", "minLength", "maxLength", "pattern", *BOUNDS])
    values = schema["enum"] if "enum" in schema else [schema["const"]]
    valid = list(filter(Draft202012Validator(schema).is_valid, values))
    if not valid:
        _refuse(path, "none of its values fits its other keywords", "Correct its type or values.")
    return f"(?:{'|'.join(map(literal, valid))})"


def _counts(schema: Schema, what: str, path: str) -> tuple[int, int | None]:
    least, most = schema.get(f"min{what}", 0), schema.get(f"max{what}")
    for key in (f"min{what}", f"max{what}"):
        if schema.get(key, 0) > COUNT_MAX:
            _refuse(path, f"{key} is above {COUNT_MAX:,}", "Lower or remove it.")
    if most is not None and most < least:
        _refuse(path, f"min{what} is above max{what}", "Correct them.")
    return int(least), None if most is None else int(most)


def _enclosed(opening: str, item: str, closing: str, least: int, most: int | None) -> str:
    if most == 0:
        return opening + closing
    more = f"(?:, {item}){{{max(0, least - 1)},{'' if most is None else most - 1}}}"
    return f"{opening}(?:{item}{more}){'' if least else '?'}{closing}"


def _string(schema: Schema, path: str) -> str:
    stated = [key for key in _KEYWORDS["string"] if key in schema]
    if len(stated) > 1 and stated[-1] in ("pattern", "format"):
        _refuse(path, f"{stated[-1]} is not supported beside {stated[0]}", "Keep one of them.")
    if "format" in schema:
        return FORMATS.get(schema["format"]) or _refuse(
            path,
            f"the format {schema['format']!r} is not supported",
            f"Use a pattern, or one of {', '.join(FORMATS)}.",
        )
    if "pattern" in schema:
        try:
            return pattern_regex(schema["pattern"])
        except ValueError as error:
            _refuse(
                path,
                f"its pattern is not supported from {str(error)!r} on",
                "Use characters, classes, groups, | and repeats, with ^ and $ only at the ends.",
            )
    least, most = _counts(schema, "Length", path)
    character = CHARACTER if most is None and least <= 1 else COUNTED_CHARACTER
    return f"{character}{{{least},{'' if most is None else most}}}"
