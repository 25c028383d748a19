"""Every reply of the control socket has a precise type, which its readers share."""

from __future__ import annotations

import importlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, TypedDict, get_type_hints

import msgspec
import pytest
from msgspec import inspect

import p2pfleet
from p2pfleet.core.errors import P2pfleetError
from p2pfleet.core.model.notes import Note
from p2pfleet.ports.control import ControlMethod
from p2pfleet.ports.replies.energy import ENERGY
from p2pfleet.ports.replies.node import STATUS, WORK
from p2pfleet.ports.replies.peers import PEERS
from tests.cli.fake_node import FakeNode
from tests.compat.released import DATA
from tests.compat.releases import PREVIOUS
from tests.support.node.methods import METHODS, SERVICES

PACKAGE = Path(p2pfleet.__file__).parent
REPLIES = {
    name: get_type_hints(getattr(service, name))["return"]
    for service in SERVICES
    for name in METHODS.keys() & vars(service).keys()
}


def sources_with(text: str) -> list[Path]:
    return [file for file in PACKAGE.rglob("*.py") if text in file.read_text("utf-8")]


def parts(kind: inspect.Type, path: str = "", above: tuple[Any, ...] = ()) -> Iterator[Any]:
    """Yield the path and the type of everything in a type, in the notation of ``json_fields``."""
    yield path, kind
    if any(kind is one for one in above):
        return
    inner = [(f".{one.encode_name}", one.type) for one in getattr(kind, "fields", ())]
    inner += [("", one) for one in getattr(kind, "types", ())]
    inner += [("[]", one) for one in getattr(kind, "item_types", ())]
    for step, name in (("[]", "item_type"), (".*", "value_type"), ("", "type")):
        inner += [(step, getattr(kind, name))] if hasattr(kind, name) else []
    for step, one in inner:
        yield from parts(one, path + step, (*above, kind))


def untyped(reply: Any) -> list[str]:
    loose = inspect.AnyType | inspect.CustomType | inspect.RawType
    found, note = parts(inspect.type_info(reply)), inspect.CustomType(Note)  # it has a decoder
    return [path for path, kind in found if isinstance(kind, loose) and kind != note]


class Shell(TypedDict):
    count: int
    views: list[dict[str, Any]] | None
    thing: object


def test_an_untyped_part_is_found_at_any_depth() -> None:
    assert untyped(dict) == untyped(dict[str, Any]) == [".*"]
    assert sorted(untyped(Shell)) == [".thing", ".views[].*"]


def test_no_control_method_returns_anything_untyped() -> None:
    assert len(sources_with("    @rpc\n")) == len(SERVICES), "a service is missing here"
    assert REPLIES.keys() == METHODS.keys()
    assert {name: found for name, reply in REPLIES.items() if (found := untyped(reply))} == {}


def test_clients_decode_the_type_that_the_service_returns() -> None:
    files = (file.relative_to(PACKAGE.parent) for file in sources_with(" = ControlMethod["))
    modules = [importlib.import_module(".".join(file.with_suffix("").parts)) for file in files]
    values = (value for module in modules for value in vars(module).values())
    declared = {(one.name, one.reply_type) for one in values if isinstance(one, ControlMethod)}
    assert {"status", "job", "changes"} <= {name for name, _ in declared}
    assert declared - REPLIES.items() == set()


@pytest.mark.parametrize("method", [STATUS, PEERS, WORK, ENERGY], ids=lambda one: one.name)
def test_a_field_that_the_previous_release_lacks_is_not_required(
    method: ControlMethod[Any],
) -> None:
    printed = json.loads((DATA / PREVIOUS / "fields.json").read_text())
    lines = [
        fields
        for group in printed.values()
        for line, fields in group.items()
        if line.partition(" --data-dir")[0] == method.name
    ]
    paths = {field.rpartition(":")[0] + "." for fields in lines for field in fields}
    assert paths
    lacking = [
        f"{path}.{field.name}"
        for path, kind in parts(inspect.type_info(method.reply_type))
        if any(one.startswith(f"{path}.") and one != f"{path}." for one in paths)
        for field in getattr(kind, "fields", ())
        if field.required and not any(one.startswith(f"{path}.{field.name}") for one in paths)
    ]
    assert lacking == []


def test_a_new_field_is_ignored_and_a_wrong_one_is_named(tmp_path: Path) -> None:
    status = FakeNode(tmp_path).status()
    assert msgspec.to_builtins(STATUS.decode({**status, "new": 1})).keys() == status.keys()
    with pytest.raises(P2pfleetError, match=r"'status' cannot be read.*\$\.slots"):
        STATUS.decode({**status, "slots": "many"})
