"""Measure statement coverage, also in locked-down and killed processes (Linux only).

    python -m tests.executed mark COPY PATH...    rewrite these packages in a copy of the checkout
    python -m tests.executed report COPY          list the lines that its tests did not execute

A sandbox cannot write coverage.py's data file. Here each statement sets one byte of a shared
mapping, which needs no system call and no open descriptor.
"""

from __future__ import annotations

import ast
import json
import sys
from pathlib import Path

SIZE = 2**18
PROLOGUE = """
import sys as _sys
if not hasattr(_sys, "executed"):
    import ctypes as _c
    _mmap = _c.CDLL(None).mmap
    _mmap.restype = _c.c_void_p
    with open({path!r}, "r+b") as _file:  # PROT_READ | PROT_WRITE, MAP_SHARED
        _at = _mmap(None, _c.c_size_t({size}), 3, 1, _file.fileno(), _c.c_long(0))
    _sys.executed = memoryview((_c.c_ubyte * {size}).from_address(_at)).cast("B")
_executed = _sys.executed
"""


def _counts(statement: ast.stmt) -> bool:
    """Leave out docstrings, ``...`` and the import that must come first."""
    constant = isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)
    return not constant and getattr(statement, "module", None) != "__future__"


def mark(copy: Path, *paths: str) -> None:
    if (copy / ".git").exists() or (copy / "executed.bin").exists():
        sys.exit(f"This rewrites the sources in {copy}. Give it a new copy from `git archive`.")
    (copy / "executed.bin").write_bytes(bytes(SIZE))
    (copy / "executed.bin").chmod(0o666)  # some tests run as another user
    prologue = ast.parse(PROLOGUE.format(path=str(copy / "executed.bin"), size=SIZE)).body
    places: list[tuple[str, int]] = []
    for path in paths:
        for file in sorted((copy / path).rglob("*.py")) or [copy / path]:
            tree = ast.parse(file.read_text())
            first = next((at for at, each in enumerate(tree.body) if _counts(each)), len(tree.body))
            fields = [value for node in ast.walk(tree) for _, value in ast.iter_fields(node)]
            for block in (field for field in fields if isinstance(field, list)):
                for at, each in reversed(list(enumerate(block))):
                    if isinstance(each, ast.stmt) and _counts(each):
                        block[at:at] = ast.parse(f"_executed[{len(places)}] = 1").body
                        places.append((str(file.relative_to(copy)), each.lineno))
            tree.body[first:first] = prologue
            file.write_text(ast.unparse(tree))
    (copy / "executed.json").write_text(json.dumps(places))


def report(copy: Path) -> None:
    places = json.loads((copy / "executed.json").read_text())
    missed: dict[str, list[int]] = {}
    for (file, line), executed in zip(places, (copy / "executed.bin").read_bytes(), strict=False):
        if not executed:
            missed.setdefault(file, []).append(line)
    for file, lines in missed.items():
        print(file, *sorted(lines))
    print(f"{sum(map(len, missed.values()))} of {len(places)} statements were not executed.")


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["mark", copy, *paths] if paths:
            mark(Path(copy).resolve(), *paths)
        case ["report", copy]:
            report(Path(copy))
        case _:
            sys.exit(__doc__)
