"""People copy the examples, so they may import only the public API."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

from tests.compat import surface

CHECKOUT = Path(__file__).parents[2]
SCRIPTS = sorted([*CHECKOUT.glob("testnet/jobs/**/*.py"), *CHECKOUT.glob("nodes/**/*.py")])


def private_imports(source: str) -> list[str]:
    public = {*surface.PUBLIC, *surface.api()}
    names = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            names += [each.name for each in node.names]
        elif isinstance(node, ast.ImportFrom):
            names += [f"{node.module}.{each.name}" for each in node.names]
    return [name for name in names if name.split(".")[0] == "p2pfleet" and name not in public]


def test_the_examples_import_only_public_names() -> None:
    assert len(SCRIPTS) > 15
    found = {script: private_imports(script.read_text(encoding="utf-8")) for script in SCRIPTS}
    assert not {script: names for script, names in found.items() if names}


@pytest.mark.parametrize(
    "line",
    ["import p2pfleet.cli", "from p2pfleet import core", "from p2pfleet.api.job import TrioJob"],
)
def test_a_private_import_is_found(line: str) -> None:
    assert private_imports(line)
