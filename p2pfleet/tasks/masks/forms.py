"""Expand a normalized schema into its alternatives, which have no ``allOf`` or union at the top."""

import json
from collections import defaultdict
from collections.abc import Sequence
from itertools import combinations
from typing import Any

from p2pfleet.tasks.masks.dialects import compiled
from p2pfleet.tasks.masks.schema_versions import Schema, fits, refusal

FORMS_MAX = 4_096
LOST = "lost"
"""In a form: the keywords that it does not fully express, so that it allows too much."""


def forms_of(schema: Schema | bool) -> list[Schema]:
    """Return forms of which each valid value fits one. Their ``type`` is a list.

    ``const`` becomes ``enum``, and keys that are listed or required become ``properties``.
    """
    found = []
    for form in _expanded(schema):
        keys = listed(form.get("propertyNames", True)) or ()
        names = [*form.get("properties", ()), *keys, *form.get("required", ())]
        members = {name: member(form, name) for name in names if isinstance(name, str)}
        found.append({**form, "properties": members} if members else form)
    return found


def with_tags(forms: list[Schema]) -> list[Schema]:
    """Require the constants that tell a union's objects apart, or a reader would take the first."""
    constants = defaultdict[str, list[Any]](list)
    for form in forms if len(forms) > 1 else ():
        for name, schema in form.get("properties", {}).items():
            constants[name] += values if len(values := listed(schema) or []) == 1 else []
    tags = {name for name, values in constants.items() if len(distinct(values)) > 1}
    found = []
    for form in forms:
        own = [n for n, one in form.get("properties", {}).items() if n in tags and listed(one)]
        found.append({**form, "required": [*form.get("required", ()), *own]} if own else form)
    return found


def listed(schema: Schema | bool) -> list[Any] | None:
    """Return the different values of ``schema``, or ``None`` unless it lists them."""
    forms = _expanded(schema)
    if not all("enum" in form for form in forms):
        return None
    return distinct([one for form in forms for one in form["enum"] if fits(one, form)])


def distinct(values: Sequence[Any]) -> list[Any]:
    """Return ``values`` without repeats."""
    return list({json.dumps(one, sort_keys=True): one for one in values}.values())


def member(form: Schema, name: str) -> Schema | bool:
    """Return the schema of an object's value at ``name``."""
    if "propertyNames" in form and not fits(name, form["propertyNames"]):
        return False
    own = [form["properties"][name]] if name in form.get("properties", ()) else []
    patterns = form.get("patternProperties", {})
    own += [one for pattern, one in patterns.items() if compiled(pattern).search(name)]
    return _all(*own or [form.get("additionalProperties", True)])


def item(form: Schema, index: int) -> Schema | bool:
    """Return the schema of an array's value at ``index``."""
    first = form.get("prefixItems", ())
    return _all(first[index] if index < len(first) else form.get("items", True))


def _all(*schemas: Schema | bool) -> Schema | bool:
    return schemas[0] if len(schemas) == 1 else {"allOf": list(schemas)}


def _expanded(schema: Schema | bool) -> list[Schema]:
    if isinstance(schema, bool):
        return [{}] if schema else []
    own = dict(schema)
    if isinstance(own.get("type"), str):
        own["type"] = [own["type"]]
    factors = [_expanded(one) for one in own.pop("allOf", ())]
    if "const" in own:
        factors.append([{"enum": [own.pop("const")]}])
    for word in ("anyOf", "oneOf"):
        if word in own:
            factors.append([form for one in own.pop(word) for form in _expanded(one)])
            if word == "oneOf" and not all(_apart(*two) for two in combinations(factors[-1], 2)):
                own[LOST] = [word]
    found: list[Schema] = [own]
    for factor in factors:
        if len(found) * len(factor) > FORMS_MAX:
            raise refusal("$", f"a value has more than {FORMS_MAX:,} alternatives", "Use fewer.")
        found = list(filter(_possible, (_merged(one, other) for one in found for other in factor)))
    return found


def _possible(form: Schema) -> bool:
    return [] not in (form.get("type"), form.get("enum"))


def _apart(one: Schema, other: Schema) -> bool:
    """Whether the types, the listed values or a required tag tell two forms apart."""
    both = _merged(one, other)
    tags = both.get("required", ())
    return not _possible(both) or not all(_expanded(member(both, name)) for name in tags)


def _merged(one: Schema, other: Schema) -> Schema:
    found, lost = {**one, **other}, [*one.get(LOST, ()), *other.get(LOST, ())]
    for key in sorted(one.keys() & other.keys() - {"properties", "prefixItems", LOST}):
        a, b = one[key], other[key]
        if key == "type":
            wide = [[*kinds, "integer"] if "number" in kinds else kinds for kinds in (a, b)]
            found[key] = [kind for kind in distinct(a + b) if kind in wide[0] and kind in wide[1]]
        elif key == "enum":
            found[key] = [value for value in a if value in b]
        elif key == "required":
            found[key] = distinct(a + b)
        elif key in ("items", "additionalProperties", "propertyNames"):
            found[key] = _all(a, b)
        elif key.startswith(("min", "exclusiveMin", "unique")):
            found[key] = max(a, b)
        elif key.startswith(("max", "exclusiveMax")):
            found[key] = min(a, b)
        elif a != b:
            lost.append(key)
    if names := [*one.get("properties", ()), *other.get("properties", ())]:
        found["properties"] = {name: _all(member(one, name), member(other, name)) for name in names}
    if count := max(len(form.get("prefixItems", ())) for form in (one, other)):
        found["prefixItems"] = [_all(item(one, at), item(other, at)) for at in range(count)]
    return found | {LOST: lost}
