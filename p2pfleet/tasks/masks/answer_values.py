"""Turn what a mask let the model write into the value that it stands for."""

from functools import cache, cached_property, lru_cache
from typing import Any

from p2pfleet.tasks.masks.forms import distinct, forms_of, item, member
from p2pfleet.tasks.masks.schema_versions import Schema, fits
from p2pfleet.tasks.masks.translation import can_cut


class Reader:
    """Reads values of a normalized schema. It keeps the readers of their parts for later rows."""

    def __init__(self, schema: Schema | bool) -> None:
        self._schema, forms = schema, forms_of(schema)
        self._forms = [] if forms == [{}] else forms
        self._keys = cache(lambda form: Reader(forms[form].get("propertyNames", True)))
        self._member = lru_cache(1024)(lambda form, name: Reader(member(forms[form], name)))
        self._item = cache(lambda form, index: Reader(item(forms[form], index)))

    @cached_property
    def _takes_null(self) -> bool:
        return fits(None, self._schema)

    def read(self, value: Any, path: str = "") -> tuple[Any, list[str]]:
        """Drop the nulls that stand for absent fields, and the repeats in sets.

        Returns:
            The value, which may be invalid, and the paths of the texts that fill their maxLength.
        """
        found = [self._as_form(number, value, path) for number in range(len(self._forms))]
        if len(found) > 1:  # in a union, prefer a form that takes the value as it is
            fitting = [x for x, form in zip(found, self._forms, strict=True) if fits(x[0], form)]
            fitting.sort(key=lambda x: (not fits(x[0], self._schema), x[0] != value, bool(x[1])))
            found = fitting or found
        return found[0] if found else (value, [])

    def _as_form(self, number: int, value: Any, path: str) -> tuple[Any, list[str]]:
        form, cut = self._forms[number], []
        if isinstance(value, str) and can_cut(form) and len(value) == form["maxLength"]:
            return value, [path]
        if isinstance(value, dict):
            members = {}
            for name, one in value.items():
                reader, at = self._member(number, name), f"{path}.{name}" if path else name
                optional = name in form.get("properties", ()) and name not in form.get(
                    "required", ()
                )
                if one is not None or not optional or reader._takes_null:
                    members[name], own = reader.read(one, at)
                    cut += own or self._keys(number).read(name, at)[1]
            return members, cut
        if isinstance(value, list):
            count, items = len(form.get("prefixItems", ())), []
            unique = form.get("uniqueItems") and not count
            for index, one in enumerate(distinct(value) if unique else value):
                read, own = self._item(number, min(index, count)).read(one, f"{path}[{index}]")
                items.append(read)
                cut += own
            return items, cut
        return value, []
