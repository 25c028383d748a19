"""Every ``--json`` field that the last release printed is still printed, with the same type."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.compat.json_fields import TRUSTED
from tests.compat.releases import PREVIOUS
from tests.support.tiers import long_except

HERE = Path(__file__).parent
GONE = ".config.patience: number"
OF_TRUSTED = (".weighted: boolean", ".terms.confidence: number", ".terms.assume_faulty: number")
"""These describe the rule ``trusted``, so a task with today's default rule lacks them."""


def compare(released: list[str], today: list[str]) -> tuple[list[str], list[str]]:
    """Return the released fields that are missing, and those inside something that is empty today.

    Whether a list has elements, or a field is null, depends on the moment and the machine.
    """
    paths = {field[: end.start()] for field in today for end in re.finditer(r"[.\[]|: \w+$", field)}
    empty = tuple(
        field.removesuffix(": empty") + then
        for field in today
        for then in ".[:"
        if field.endswith(": empty")
    )
    absent = [
        field
        for field in released
        if field not in today and not (field.endswith(": empty") and field[:-7] in paths)
    ]
    return [x for x in absent if not x.startswith(empty)], [
        x for x in absent if x.startswith(empty)
    ]


def test_a_renamed_or_retyped_field_is_missing_and_one_in_an_empty_list_is_unseen() -> None:
    released = [".a: text", ".b: number", ".c[].d: text", ".e: empty", ".f: empty", ".cc: text"]
    today = [".A: text", ".b: text", ".c: empty", ".e.g: number"]
    assert compare(released, today) == (
        [".a: text", ".b: number", ".f: empty", ".cc: text"],
        [".c[].d: text"],
    )


@pytest.mark.e2e
@pytest.mark.parametrize(
    "group", long_except(["quick", "project", "host", "tasks", "slow"], "quick")
)
def test_no_released_field_is_missing(group: str, tmp_path: Path) -> None:
    path = os.pathsep.join([str(HERE.parents[1]), os.environ["PYTHONPATH"]])
    program = [sys.executable, "-P", HERE / "exact_replies.py", tmp_path / "fields.json", group]
    variables = {"PYTHONPATH": path, "P2PFLEET_TEST_WIRED": "1"}
    subprocess.run(program, env=os.environ | variables, check=True)
    today = json.loads((tmp_path / "fields.json").read_text())[group]
    released = json.loads((HERE / "data" / PREVIOUS / "fields.json").read_text())[group]
    if group == "quick":
        assert sum(one.endswith(OF_TRUSTED) for one in today[TRUSTED]) == len(OF_TRUSTED)
    found = {
        line: compare([one for one in fields if not one.endswith((*OF_TRUSTED, GONE))], today[line])
        for line, fields in released.items()
    }
    assert {line: missing for line, (missing, _) in found.items() if missing} == {}
    unseen = {line: unseen for line, (_, unseen) in found.items() if unseen}
    assert sum(map(len, unseen.values())) < sum(map(len, released.values())) / 10, unseen
