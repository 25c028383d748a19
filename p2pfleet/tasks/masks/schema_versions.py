"""Rewrite a JSON Schema of any draft as one of 2020-12 that has only constraints, and validate.

References are written out, so validation has nothing to look up or fetch.
"""

import difflib
import re
from collections.abc import Iterator, Mapping
from fractions import Fraction
from functools import cache
from typing import Any
from urllib.parse import unquote

from p2pfleet.core.errors import P2pfleetError, usage_error
from p2pfleet.extras import require
from p2pfleet.tasks.masks.dialects import compiled
from p2pfleet.tasks.masks.numbers import BOUNDS

Schema = Mapping[str, Any]

DEPTH_MAX, PARTS_MAX = 32, 20_000
BY_TYPE = {
    "object": (
        "properties", "required", "additionalProperties", "patternProperties", "propertyNames",
        "minProperties", "maxProperties", "dependentRequired", "dependentSchemas",
        "unevaluatedProperties",
    ),
    "array": (
        "items", "prefixItems", "minItems", "maxItems", "uniqueItems", "contains", "minContains",
        "maxContains", "unevaluatedItems",
    ),
    "string": ("minLength", "maxLength", "pattern", "format"),
    "number": (*BOUNDS, "multipleOf"),
}  # fmt: skip
_ONE = (
    "additionalProperties", "propertyNames", "unevaluatedProperties", "items", "contains",
    "unevaluatedItems", "not", "if", "then", "else",
)  # fmt: skip
_LISTS = ("allOf", "anyOf", "oneOf", "prefixItems")
_NAMED = ("properties", "patternProperties", "dependentSchemas")
_CONSTRAINTS = {"type", "enum", "const", *_ONE, *_LISTS}.union(*BY_TYPE.values())
_REFERENCES = ("$ref", "$dynamicRef", "$recursiveRef")
_ANNOTATIONS = frozenset((
    "$anchor", "$comment", "$defs", "$id", "$schema", "additionalItems", "contentEncoding",
    "contentMediaType", "contentSchema", "default", "definitions", "deprecated", "description",
    "discriminator", "example", "examples", "id", "propertyOrder", "propertyOrdering", "readOnly",
    "title", "writeOnly",
))  # fmt: skip


def refusal(path: str, problem: str, remedy: str) -> P2pfleetError:
    """Return the error for the part of a schema at ``path``."""
    path = path if len(path) <= 100 else f"...{path[-100:]}"
    return usage_error(f"the schema cannot be enforced at {path}: {problem}.", remedy)


class Normalized:
    """The rewritten form of ``root``.

    Attributes:
        schema: That form. What is not valid JSON Schema stays, for the metaschema to find.
        unknown: The keywords that no draft has, which are left out.
        faults: Why a new job cannot have this schema. A stored job's answers are still read.
    """

    def __init__(self, root: Schema) -> None:
        self.unknown: set[str] = set()
        self.faults: list[P2pfleetError] = []
        self._root, self._parts = root, 0
        self.schema = self._part(root, "$", ())
        if self.unknown and not self.schema:
            problem = f"it has no constraint, and {min(self.unknown)!r:.80} is no keyword"
            self._fault("$", problem, 'Put the fields into "properties".')

    def _fault(self, path: str, problem: str, remedy: str) -> bool:
        self.faults.append(refusal(path, problem, remedy))
        return False

    def _part(self, given: Any, path: str, around: tuple[int, ...]) -> Any:
        if not isinstance(given, dict):
            return given
        self._parts += 1
        if id(given) in around:
            return self._fault(path, "its $ref is recursive", "Write out the levels that you need.")
        if len(around) > DEPTH_MAX:
            return self._fault(path, f"it nests more than {DEPTH_MAX} levels", "Flatten it.")
        if self._parts > PARTS_MAX:
            return self._fault(path, f"it has more than {PARTS_MAX:,} parts", "Use fewer.")
        around += (id(given),)
        found: dict[str, Any] = {}
        targets = []
        for key, value in _upgraded(given).items():
            at = f"{path}.{key}"
            if key in _REFERENCES:
                targets.append(self._part(self._target(value, path), path, around))
            elif key in _ONE:
                found[key] = self._part(value, at, around)
            elif key in _LISTS and isinstance(value, list):
                found[key] = [self._part(one, f"{at}[{n}]", around) for n, one in enumerate(value)]
            elif key in _NAMED and isinstance(value, dict):
                found[key] = {n: self._part(one, f"{at}.{n}", around) for n, one in value.items()}
            elif key in _CONSTRAINTS:
                found[key] = value
            elif key not in _ANNOTATIONS and not key.startswith("x-"):
                self.unknown.add(key)
                self._check_spelling(key, path)
        self._read_patterns(found, path)
        self._check_required(found, path)
        parts = [*_tag(given), *targets, *([found] if found or not targets else [])]
        return parts[0] if len(parts) == 1 else {"allOf": parts}

    def _check_spelling(self, key: str, path: str) -> None:
        meant = [] if key.startswith("_") else [*_CONSTRAINTS, "$ref"]  # "_" disables one
        for near in difflib.get_close_matches(key, meant, 1, 0.8):
            remedy = f"Write {near!r}, or remove it."
            self._fault(path, f"the keyword {key!r} is unknown", remedy)

    def _check_required(self, found: Schema, path: str) -> None:
        match found:
            case {"properties": dict(known), "required": list(required)}:
                optional = [name for name in known if name not in required]
                for name in sorted(set(map(str, required)) - known.keys()):
                    for near in difflib.get_close_matches(name, optional, 1, 0.8):
                        problem = f"required names {name!r}, which is not in properties"
                        self._fault(path, problem, f"Write {near!r}, or add it.")

    def _read_patterns(self, found: dict[str, Any], path: str) -> None:
        try:
            if isinstance(found.get("pattern"), str):
                compiled(found["pattern"])
            if isinstance(named := found.get("patternProperties"), dict):
                found["patternProperties"] = {compiled(key).pattern: named[key] for key in named}
        except (re.error, OverflowError) as error:
            self._fault(path, f"its pattern is not valid ({error!s:.200})", "Fix it.")

    def _target(self, reference: object, path: str) -> Any:
        file, _, pointer = str(reference).partition("#")
        own = str(self._root.get("$id", self._root.get("id", ""))).rstrip("#")
        anchor, *steps = unquote(pointer).split("/")
        found: Any = self._root if file in ("", own) and not anchor else None
        for step in steps:
            if isinstance(found, list):
                found = {str(number): one for number, one in enumerate(found)}
            name = step.replace("~1", "/").replace("~0", "~")
            found = found.get(name) if isinstance(found, dict) else None
        if found is None:
            problem = f"its $ref {reference!r:.200} is no path in this schema"
            return self._fault(path, problem, "Put that schema into $defs, and write #/$defs/NAME.")
        return found


def _upgraded(given: Schema) -> dict[str, Any]:
    """Replace the keywords of drafts 3 to 7 at the top of ``given``."""
    found = dict(given)
    if isinstance(found.get("items"), list):
        if first := found["items"]:
            found["prefixItems"] = first
        found["items"] = found.get("additionalItems", True)
    for bound, exclusive in (BOUNDS[:2], BOUNDS[2:]):
        if isinstance(found.get(exclusive), bool) and found.pop(exclusive) and bound in found:
            found[exclusive] = found.pop(bound)
    if "divisibleBy" in found:
        found["multipleOf"] = found.pop("divisibleBy")
    if isinstance(found.get("dependencies"), dict) and "dependentSchemas" not in found:
        found["dependentSchemas"] = {
            name: {"required": one} if isinstance(one, list) else one
            for name, one in found.pop("dependencies").items()
        }
    if isinstance(found.get("required"), bool):
        del found["required"]
    properties, required = found.get("properties"), found.get("required", [])
    if isinstance(properties, dict) and isinstance(required, list):
        marked = (
            n
            for n, one in properties.items()
            if isinstance(one, dict) and one.get("required") is True
        )
        found["required"] = required + [name for name in marked if name not in required]
    return found


def _tag(given: Schema) -> list[Schema]:
    """Require the tag of a discriminated union, and put it first, since it selects the rest."""
    match given:
        case {"discriminator": {"propertyName": str(name)}, "oneOf": _}:
            return [{"properties": {name: True}, "required": [name]}]
    return []


def fits(value: object, schema: Schema | bool) -> bool:
    """Whether ``value`` is valid under a part of a normalized schema."""
    return bool(validator()(schema).is_valid(value))


@cache
def validator() -> Any:
    """Return jsonschema's class, with ``\\p`` in patterns and with 0.3 as a multiple of 0.1."""
    require("jsonschema", "a schema")
    from jsonschema import Draft202012Validator, ValidationError, validators

    def pattern(_: Any, wanted: str, value: object, schema: Schema) -> Iterator[Any]:
        if isinstance(value, str) and not compiled(wanted).search(value):
            yield ValidationError(f"{value!r:.80} does not match {wanted!r}")

    def multiple(own: Any, step: float, value: object, schema: Schema) -> Iterator[Any]:
        if own.is_type(value, "number") and Fraction(repr(value)) % Fraction(repr(step)):
            yield ValidationError(f"{value!r} is not a multiple of {step}")

    return validators.extend(Draft202012Validator, {"pattern": pattern, "multipleOf": multiple})
