"""Store the latest result of each part in one file, the newest first."""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from rows import Row, row_of, table


def read(file: Path) -> list[dict[str, Any]]:
    results: list[dict[str, Any]] = json.loads(file.read_text("utf-8")) if file.exists() else []
    return results


def keep(result: dict[str, Any], file: Path) -> None:
    """Add a result, which replaces the earlier results of its parts."""
    results, seen = [], set()
    for one in (result, *read(file)):
        if parts := [part for part in one["parts"] if part["part"] not in seen]:
            results.append(one | {"parts": parts})
            seen.update(part["part"] for part in parts)
    file.write_text(json.dumps(results, indent=1) + "\n", "utf-8")


def newest(file: Path, parts: Iterable[str]) -> str:
    """The rows of each part from the newest result that has it, and where those were measured."""
    rows, told = newest_rows(file, parts)
    return "\n\n".join([table(rows), *told])


def newest_rows(file: Path, parts: Iterable[str]) -> tuple[list[Row], list[str]]:
    rows: list[Row] = []
    places: dict[str, list[str]] = {}
    results = read(file)
    for name in parts:
        for result in results:
            found = [part for part in result["parts"] if part["part"] == name]
            if found:
                rows += map(row_of, found[0]["rows"])
                places.setdefault(place(result["machine"]), []).append(name)
                break
    told = [f"{', '.join(names)}: {where}" for where, names in places.items()]
    return rows, told


def place(machine: dict[str, Any]) -> str:
    return (
        f"{machine['date']}, {machine['commit']}, {machine['cores']} cores ({machine['processor']})"
    )
