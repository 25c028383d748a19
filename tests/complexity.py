"""Hold each function of the package to a ceiling of branches. ``make lint`` runs this.

    python -m tests.complexity

A branch is an ``if``, a loop, an ``except``, a ``case``, a clause of a comprehension, or an ``and``
or ``or``. Ruff's C901 counts none of the last two, and cannot except single functions in one place.

``complexity.txt`` lists the functions above the ceiling. No entry may be added or raised. When a
function has become simpler, lower or remove its entry, and lower ``ALLOWED`` by as much.
"""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterator
from pathlib import Path

CEILING = 20
ALLOWED = 1994
"""The sum of the listed branches."""
PACKAGE = Path(__file__).parents[1] / "p2pfleet"
EXCEPTIONS = Path(__file__).with_suffix(".txt")
_ONE = (ast.If, ast.IfExp, ast.For, ast.AsyncFor, ast.While, ast.ExceptHandler, ast.match_case)


def branches(function: ast.AST) -> int:
    count = 0
    for node in ast.walk(function):
        if isinstance(node, _ONE):
            count += 1
        elif isinstance(node, ast.comprehension):
            count += 1 + len(node.ifs)
        elif isinstance(node, ast.BoolOp):
            count += len(node.values) - 1
    return count


def functions(node: ast.AST, prefix: str = "") -> Iterator[tuple[str, int]]:
    """Yield names and branches. A nested function counts as part of the one around it."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef):
            yield prefix + child.name, branches(child)
        elif isinstance(child, ast.ClassDef):
            yield from functions(child, f"{prefix}{child.name}.")
        elif not isinstance(child, ast.expr):
            yield from functions(child, prefix)


def above_ceiling(package: Path = PACKAGE) -> dict[str, int]:
    return {
        f"{file.relative_to(package).as_posix()}::{name}": count
        for file in sorted(package.rglob("*.py"))
        for name, count in functions(ast.parse(file.read_bytes()))
        if count > CEILING
    }


def faults(found: dict[str, int], listed: dict[str, int], allowed: int) -> list[str]:
    said = [
        f"{name} has {count} branches, and may have {listed.get(name, CEILING)}: name its decisions"
        for name, count in found.items()
        if count > listed.get(name, CEILING)
    ]
    said += [
        f"{name} has become simpler: lower or remove its entry in {EXCEPTIONS.name}"
        for name, count in listed.items()
        if found.get(name, 0) < count
    ]
    if (total := sum(listed.values())) != allowed:
        said.append(f"the entries add up to {total}, and ALLOWED is {allowed}; both may only fall")
    return said


if __name__ == "__main__":
    entries = map(str.split, EXCEPTIONS.read_text().splitlines())
    listed = {name: int(count) for name, count in entries}
    sys.exit("\n".join(faults(above_ceiling(), listed, ALLOWED)) or None)
