"""List the public surface of the p2pfleet that is on the import path, one string per name.

    PYTHONPATH=RELEASE_CHECKOUT python -P tests/compat/surface.py RELEASE_CHECKOUT > names.json

``test_names.py`` runs the same functions on this code and looks for every string of the release.
"""

from __future__ import annotations

import ast
import importlib
import inspect
import json
import re
import sys
import typing
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import msgspec.inspect

PUBLIC = ("p2pfleet", "p2pfleet.api", "p2pfleet.export", "p2pfleet.training", "p2pfleet.resources")
SETTINGS = {
    "node.toml": ["config.node_file:NODE_KEYS"],
    "node.toml energy": ["config.energy:_KEYS"],
    "node.toml meter": ["core.model.metering:MeterConfig"],
    "node.toml work": ["config.work:_KEYS"],
    "node.toml telemetry": ["node.telemetry_setup:Source", "sources:Source"],
    "node.toml home_assistant": ["adapters.telemetry.home_assistant_discovery:Discovery"],
    "network.toml": ["config.network_file:_NETWORK_KEYS"],
    "network.toml parameters": ["config.network_file:_PARAMETER_KEYS"],
    "network.toml requirement": ["config.network_file:_REQUIREMENT_KEYS"],
    "network.toml members": ["config.network_file:_PAGE_KEYS"],
}
"""Where the keys of each file or section are declared: ``module:name``, newest location first."""
INTERNAL = {"TrioClient.know", "TrioClient.known", "TrioClient.folder", "Progress.of"}
"""Methods without an underscore that only the package itself can use."""
RETURNED = {"PublishedJob", "TrioClient", "TrioJob"}
"""Classes that programs receive and never construct."""


def commands(command: click.Command | None = None, path: str = "p2pfleet") -> Iterator[str]:
    """Commands, their flags with each choice, the positions of their arguments, and exit codes."""
    if command is None:
        from p2pfleet.cli.main import cli as command
        from p2pfleet.core.errors import ExitCode

        yield from (f"exit code {code.value} {code.name}" for code in ExitCode)
    yield path
    arguments = [each for each in command.params if isinstance(each, click.Argument)]
    for each in command.params:
        names = [*each.opts, *each.secondary_opts]
        for name in [f"argument {arguments.index(each)}"] if each in arguments else names:
            yield f"{path} {name}"
            yield from (f"{path} {name}={value}" for value in getattr(each.type, "choices", ()))
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from commands(command.get_command(context, name), f"{path} {name}")


def keys() -> Iterator[str]:
    """Configuration keys, with their enumerated values."""
    for file, places in SETTINGS.items():
        declared = _first(places)
        if isinstance(declared, dict):
            for key, kind in declared.items():
                yield f"{file} {key}"
                yield from _keys(msgspec.inspect.type_info(kind), f"{file} {key}")
        else:
            yield from _keys(msgspec.inspect.type_info(declared), file)


def _first(places: list[str]) -> Any:
    for place in places:
        module, name = place.split(":")
        try:
            return getattr(importlib.import_module(f"p2pfleet.{module}"), name)
        except ImportError, AttributeError:
            continue
    raise LookupError(f"none of {places} exists: add the new location to SETTINGS")


def _keys(kind: Any, path: str) -> Iterator[str]:
    if getattr(kind, "tag", None):
        path = f"{path} {kind.tag_field}={kind.tag}"
        yield path
    for field in getattr(kind, "fields", ()):
        yield f"{path} {field.encode_name}"
        yield from _keys(field.type, f"{path} {field.encode_name}")
    yield from (f"{path}={value}" for value in getattr(kind, "values", ()))
    inner = [getattr(kind, name, None) for name in ("type", "item_type", "value_type")]
    for each in filter(None, [*inner, *getattr(kind, "types", ())]):
        yield from _keys(each, path)


def api() -> Iterator[str]:
    """Public names, their methods and fields, and the position or keyword of each argument."""
    seen = set()
    for path in PUBLIC:
        module = importlib.import_module(path)
        own = {"p2pfleet.resources": ["resource_path"], "p2pfleet": getattr(module, "_API", ())}
        for name in own.get(path) or module.__all__:
            value = getattr(module, name)
            yield f"{path}.{name}"
            if id(value) not in seen and getattr(value, "__module__", "").startswith("p2pfleet"):
                seen.add(id(value))
                yield from _members(value, name)


def _members(value: Any, name: str) -> Iterator[str]:
    if inspect.isclass(value):
        fields = (getattr(base, "__annotations__", {}) for base in value.__mro__)
        for member in {*dir(value), *(field for each in fields for field in each)}:
            inherited = hasattr(Exception, member) or (
                typing.is_typeddict(value) and hasattr(dict, member)
            )
            if not (member.startswith("_") or inherited or f"{name}.{member}" in INTERNAL):
                yield f"{name}.{member}"
                yield from _arguments(getattr(value, member, None), f"{name}.{member}")
        if name not in RETURNED:
            yield from _arguments(value.__init__, name)
    else:
        yield from _arguments(value, name)


def _arguments(function: Any, name: str) -> Iterator[str]:
    if not (inspect.isfunction(function) or inspect.ismethod(function)):
        return
    given = [
        each for each in inspect.signature(function).parameters.values() if each.name != "self"
    ]
    for position, each in enumerate(given):
        if each.kind in (each.VAR_POSITIONAL, each.VAR_KEYWORD):
            yield f"{name}({'*' if each.kind is each.VAR_POSITIONAL else '**'})"
            continue
        if each.kind is not each.KEYWORD_ONLY:
            yield f"{name}({position}: {'_' if each.kind is each.POSITIONAL_ONLY else each.name})"
        if each.kind is not each.POSITIONAL_ONLY:
            yield f"{name}({each.name}=)"
        if each.default is not each.empty:
            yield f"{name}({each.name} is optional)"


def imports(checkout: Path) -> Iterator[str]:
    """``module:name`` for all that the docs, examples and protocol scripts import or use."""
    folders = [checkout / name for name in ("docs", "nodes", "protocol", "testnet")]
    pages = [*checkout.glob("*.md"), *(page for each in folders for page in each.rglob("*.md"))]
    for page in pages:
        pattern = r"from (p2pfleet[\w.]*) import (\w+(?:, \w+)*)"
        for module, names in re.findall(pattern, page.read_text()):
            yield from (f"{module}:{name}" for name in names.split(", "))
    for script in (script for each in folders for script in each.rglob("*.py")):
        nodes, imported = list(ast.walk(ast.parse(script.read_text()))), {}
        for node in nodes:
            if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("p2pfleet"):
                for each in node.names:
                    imported[each.asname or each.name] = f"{node.module}:{each.name}"
                    yield f"{node.module}:{each.name}"
        for node in nodes:
            if isinstance(node, ast.Attribute) and getattr(node.value, "id", "") in imported:
                used = f"{imported[node.value.id]}.{node.attr}"
                if exists(used):  # otherwise a local variable shadows the import
                    yield used


def exists(name: str) -> bool:
    """Whether ``from module import name`` works for ``module:name`` or ``module:name.member``."""
    module, _, members = name.partition(":")
    try:
        value = __import__(module, fromlist=[members.split(".")[0]])
        for member in members.split("."):
            value = getattr(value, member)
    except ImportError, AttributeError:
        return False
    return True


if __name__ == "__main__":
    found = {
        "commands": commands(), "keys": keys(), "api": api(), "imports": imports(Path(sys.argv[1])),
    }  # fmt: skip
    print(json.dumps({kind: sorted(set(names)) for kind, names in found.items()}, indent=0))
