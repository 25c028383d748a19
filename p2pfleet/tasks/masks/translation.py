"""Translate a normalized JSON Schema into a regular expression, and list what that leaves out.

outlines-core has a translation too, but it ignores numeric bounds and unknown keywords, and copies
patterns without regard to JSON's escapes.
"""

import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from p2pfleet.core.errors import P2pfleetError
from p2pfleet.tasks.masks.forms import LOST, forms_of, item, listed, with_tags
from p2pfleet.tasks.masks.numbers import multiples_regex, number_regex
from p2pfleet.tasks.masks.schema_versions import BY_TYPE, Schema, fits, refusal
from p2pfleet.tasks.masks.strings import (
    CHARACTER,
    COUNTED_CHARACTER,
    FORMATS,
    estimated_states,
    literal,
    pattern_regex,
)

FREE_LEVELS = 2
"""A value without a type may nest this many arrays and objects."""
COUNT_MAX = 1_000
REGEX_MAX = 1_000_000
VALUE_TOKENS = 16
_SCALARS = ["string", "number", "boolean", "null"]
_NEVER_ENFORCED = (
    "not", "if", "contains", "dependentRequired", "dependentSchemas", "unevaluatedItems",
    "unevaluatedProperties",
)  # fmt: skip


class Effort(NamedTuple):
    """The most that is enforced: characters, items, orders of a set, and states of a pattern."""

    length: int
    items: int
    orders: int
    exact_states: int
    pattern_states: int


EFFORTS = (
    Effort(COUNT_MAX, COUNT_MAX, 120, 4_000, 30_000),
    Effort(100, 20, 24, 0, 1_000),
    Effort(1, 1, 0, 0, 0),
)


def can_cut(form: Schema) -> bool:
    """Whether ``maxLength`` may end a text of this form before the model would."""
    is_free = form.keys().isdisjoint(("enum", "pattern")) and form.get("format") not in FORMATS
    return is_free and bool(0 < form.get("maxLength", 0) <= COUNT_MAX)


class Translation:
    """Writes expressions within ``effort``. Other attributes are those of a ``Plan``.

    Attributes:
        later: The rules that a match may break.
        sets: Where a match may repeat an item of a set.
        ignored: The formats that nothing checks.
    """

    def __init__(self, effort: Effort) -> None:
        self._effort = effort
        self.later, self.sets, self.ignored = set[str](), set[str](), set[str]()
        self.has_optional = self.can_cut = False
        self.key_tokens = 0

    def value(self, schema: Schema | bool, path: str, levels: int = FREE_LEVELS) -> str:
        """Return the expression for ``schema``, in which free values may nest ``levels`` deep.

        Raises:
            P2pfleetError: No value fits.
            OverflowError: The expression is longer than ``REGEX_MAX``.
        """
        found, fault = [], refusal(path, "no value fits it", "Correct its type or values.")
        before = most = self.key_tokens
        for form in with_tags(forms_of(schema)):
            self.key_tokens = before
            try:
                found.append(self._form(form, path, levels))
            except P2pfleetError as error:
                fault = error
            most = max(most, self.key_tokens)
        self.key_tokens = most
        if found in ([], ["(?:null)"]) and len(found) < max(1, len(forms_of(schema))):
            raise fault
        return _either(found)

    def _leave(self, path: str, keys: Iterable[str]) -> None:
        self.later.update(f"{key} at {path}" for key in keys)

    def _form(self, form: Schema, path: str, levels: int) -> str:
        self._leave(path, form.get(LOST, ()))
        if "enum" in form:
            if values := listed(form):
                return _either(map(literal, values))
            problem = (
                "none of its values fits its other keywords"
                if form["enum"]
                else "its enum is empty"
            )
            raise refusal(path, problem, "Correct its type or values.")
        self._leave(path, form.keys() & _NEVER_ENFORCED)
        kinds = form.get("type") or [kind for kind, keys in BY_TYPE.items() if form.keys() & keys]
        if not kinds:
            kinds, levels = _SCALARS + (["object", "array"] if levels else []), levels - 1
        return _either(self._typed(form, kind, path, levels) for kind in kinds)

    def _typed(self, form: Schema, kind: str, path: str, levels: int) -> str:
        if kind == "object" and form.get("properties"):
            return rf"\{{{self._members(form, path)}\}}"
        if kind == "object":
            return rf"\{{{self._entries(form, path, levels)}\}}"
        if kind == "array":
            return rf"\[{self._items(form, path, levels)}\]"
        if kind == "string":
            return f'"{self._string(form, path)}"'
        if kind in ("boolean", "null"):
            return "true|false" if kind == "boolean" else "null"
        found = multiples_regex(form, kind == "integer") if "multipleOf" in form else None
        if found is None:
            self._leave(path, form.keys() & {"multipleOf"})
            found = number_regex(form, kind == "integer")
        if not found:
            raise refusal(path, "no number of up to 18 digits is within its bounds", "Widen them.")
        return found

    def _members(self, form: Schema, path: str) -> str:
        """Write every key, so that beginning with a later one cannot skip the earlier ones."""
        self._leave(path, form.keys() & {"minProperties", "maxProperties"})
        found = []
        for name, schema in form["properties"].items():
            is_optional = name not in form.get("required", ())
            if is_optional and not forms_of(schema):
                continue
            value = self.value(schema, f"{path}.properties.{name}")
            if is_optional:
                value = f"(?:{value}|null)"
                self.has_optional |= not fits(None, schema)
            found.append(f"{literal(name)}: {value}")
            self.key_tokens += len(name.encode(errors="replace")) + VALUE_TOKENS
        return ", ".join(found)

    def _entries(self, form: Schema, path: str, levels: int) -> str:
        patterns = form.get("patternProperties", {})
        kinds = [({"pattern": pattern}, one) for pattern, one in patterns.items()]
        kinds.append(({}, form.get("additionalProperties", not patterns)))
        found = []
        for key, schema in kinds:
            names = {"type": "string", "allOf": [key, form.get("propertyNames", True)]}
            if forms_of(schema) and forms_of(names):
                value = self.value(schema, f"{path}.additionalProperties", levels)
                found.append(f"{self.value(names, f'{path}.propertyNames')}: {value}")
        least, most = self._counts(form, "Properties", path, self._effort.items)
        self._leave(path, ["patternProperties"] * (len(found) > 1))
        self._leave(path, ["minProperties"] * (least > 1))  # a key may be written twice
        return _repeated(_either(found), least, most) if found else ""

    def _items(self, form: Schema, path: str, levels: int) -> str:
        count, rest = len(form.get("prefixItems", ())), form.get("items", True)
        least, most = self._counts(form, "Items", path, max(count, self._effort.items))
        values = listed(rest)
        if values == [] and not forms_of(rest):
            most = count if most is None else min(most, count)
        is_set = form.get("uniqueItems") and not count
        if is_set and values:
            most = len(values) if most is None else min(most, len(values))
        if most is not None and most < least:
            raise refusal(path, f"minItems is {least}, but only {most} can be given", "Lower it.")
        if is_set and values and math.perm(len(values), most) <= self._effort.orders:
            return _orders(list(map(literal, values)), least, most or 0)
        if is_set:
            self.sets.add(path)
            most = None if (most or 0) > self._effort.items else most
        if form.get("uniqueItems") and (count or least > 1):
            self._leave(path, ["uniqueItems"])
        found, before = "", self.key_tokens
        if most is None or most > count:
            one = self.value(rest, f"{path}.items", levels)
            self.key_tokens += (self.key_tokens - before) * max(0, least - count - 1)
            if not count:
                return _repeated(one, least, most)
            found = f"(?:, {one}){{{max(0, least - count)},{'' if most is None else most - count}}}"
        for at in reversed(range(count if most is None else min(count, most))):
            one = self.value(item(form, at), f"{path}.prefixItems[{at}]", levels)
            found = f"{', ' if at else ''}{one}{found}"
            found = found if at < least else f"(?:{found})?"
        return found

    def _string(self, form: Schema, path: str) -> str:
        name = form.get("format")
        if name and (name not in FORMATS or "pattern" in form):
            self.ignored.add(f"the format {name!r}")
        if "pattern" in form or name in FORMATS:
            self._leave(path, filter(form.get, ("minLength", "maxLength")))
            return (
                self._pattern(form["pattern"], path)
                if "pattern" in form
                else FORMATS[form["format"]]
            )
        least, most = self._counts(form, "Length", path, self._effort.length)
        self.can_cut |= bool(most)
        character = CHARACTER if most is None and least <= 1 else COUNTED_CHARACTER
        return f"{character}{{{least},{'' if most is None else most}}}"

    def _pattern(self, pattern: str, path: str) -> str:
        exact, coarse = pattern_regex(pattern, True), pattern_regex(pattern, False)
        if exact and estimated_states(exact) < self._effort.exact_states:
            return exact
        if not coarse or estimated_states(coarse) >= self._effort.pattern_states:
            coarse = f"{CHARACTER}*"
        self._leave(path, ["pattern"] * (coarse != exact))
        return coarse

    def _counts(self, form: Schema, what: str, path: str, limit: int) -> tuple[int, int | None]:
        least, most = form.get(f"min{what}", 0), form.get(f"max{what}", math.inf)
        if most < least:
            raise refusal(path, f"min{what} is above max{what}", "Correct them.")
        self._leave(path, (key for key in (f"min{what}", f"max{what}") if form.get(key, 0) > limit))
        return int(least) if least <= limit else 1, int(most) if most <= limit else None


def _either(branches: Iterable[str]) -> str:
    different = list(dict.fromkeys(branches))
    if sum(map(len, different)) > REGEX_MAX:
        raise OverflowError
    return f"(?:{'|'.join(different)})"


def _repeated(one: str, least: int, most: int | None) -> str:
    if most == 0:
        return ""
    more = f"(?:, {one}){{{max(0, least - 1)},{'' if most is None else most - 1}}}"
    return f"(?:{one}{more}){'' if least else '?'}"


def _orders(values: Sequence[str], least: int, most: int, comma: str = "") -> str:
    """Allow different values in any order. A fixed one would lose those before the first pick."""
    if not most:
        return ""
    branches = (
        comma + one + _orders([x for x in values if x != one], least - 1, most - 1, ", ")
        for one in values
    )
    return _either(branches) + ("" if least > 0 else "?")
