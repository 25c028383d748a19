"""Convert a TOML section to a typed struct, collecting all errors in it."""

import typing
from collections.abc import Mapping
from typing import Any

import msgspec

from p2pfleet.config.toml_file import Mistakes, checked, plain


def keys_of(struct: type[msgspec.Struct], prefix: str = "") -> dict[str, Any]:
    """Return a key for each field, with its type. TOML has no null, so ``None`` is left out."""
    keys = {}
    for field in msgspec.structs.fields(struct):
        options = typing.get_args(field.type)
        keys[prefix + field.name] = options[0] if type(None) in options else field.type
    return keys


def read_section(table: Mapping[str, Any], kind: Any, key: str, mistakes: Mistakes) -> Any | None:
    """``table`` as the msgspec struct ``kind``; of a union, the one whose tag it names.

    ``None`` if anything in it is wrong: each of that becomes a mistake, under ``key``, the name of
    the section with its number if there are several ("telemetry.2").
    """
    before = len(mistakes.found)
    struct = _meant(table, kind, key, mistakes)
    if struct is None:
        return None
    tag = struct.__struct_config__.tag_field
    fields = {field.encode_name: field for field in msgspec.structs.fields(struct)}
    values = {name: value for name, value in table.items() if name != tag}
    right = checked(values, {n: each.type for n, each in fields.items()}, mistakes, f"{key}.")
    spelled = {name: value for name, value in right.items() if isinstance(value, str)}
    missing = [name for name, each in fields.items() if each.required and name not in table]
    if missing:
        mistakes.add(key, f"{' and '.join(missing)} {'are' if missing[1:] else 'is'} missing")
    if len(mistakes.found) > before:
        return None
    try:
        return msgspec.convert({**table, **spelled}, struct, strict=True)
    except msgspec.ValidationError as error:  # what is wrong only together
        mistakes.add(key, plain(str(error), dict(table)))
        return None


def _meant(table: Mapping[str, Any], kind: Any, key: str, mistakes: Mistakes) -> Any | None:
    kinds = typing.get_args(kind)
    if not kinds:
        return kind
    tags = {each.__struct_config__.tag: each for each in kinds}
    field = kinds[0].__struct_config__.tag_field
    named = table.get(field)
    if isinstance(named, str) and named in tags:
        return tags[named]
    known = ", ".join(f'"{tag}"' for tag in tags)
    if named is None:
        mistakes.add(key, f"{field} is missing; choose from {known}")
    else:
        mistakes.add(f"{key}.{field}", f"must be one of {known}, not {named!r:.60}")
    return None
