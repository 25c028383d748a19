"""``work``: shows for whom the node works, and asks it to work for others."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from p2pfleet.core.errors import ExitCode
from tests.cli.conftest import Invoke, document
from tests.cli.fake_node import JOB, OTHER, PEER, FakeNode

WORK: dict[str, Any] = {
    "strangers": True, "subjects": [], "not_subjects": ["climate"],
    "publishers": [
        {"peer": PEER, "allowed": None, "share": 1, "jobs": 1, "core_s": 12.5},
        {"peer": OTHER, "allowed": False, "share": 2, "jobs": 1, "core_s": 0.0},
    ],
    "jobs": [
        {"id": JOB, "name": "digits", "purpose": "reads \x1b[2J digits", "subject": "mathematics",
         "licence": "MIT", "publisher": PEER, "works": True, "claimed": 3, "reason": ""},
        {"id": "cd" * 32, "name": "faces", "purpose": "", "subject": "other", "licence": "",
         "publisher": OTHER, "works": False, "claimed": 0,
         "reason": "its publisher is denied here"},
    ],
}  # fmt: skip


@pytest.fixture(autouse=True)
def working(node: FakeNode) -> None:
    node.answers |= {"work": lambda _: WORK, "choose": lambda _: WORK}


def test_publishers_and_jobs_are_shown_with_why_not(invoke: Invoke) -> None:
    shown = invoke("work").stdout
    assert "not on the deny list, on all subjects except climate" in shown
    assert "no: its publisher is denied here" in shown
    assert "\x1b" not in shown
    assert document(invoke("work", "--json")) == WORK


def test_a_projects_volunteer_is_not_said_to_work_for_every_publisher(
    invoke: Invoke, home: Path
) -> None:
    assert "for every publisher" in invoke("work").stdout
    (home / "project.json").touch()
    assert "for the project's and allowed publishers" in invoke("work").stdout


@pytest.mark.parametrize(
    ("arguments", "wish"),
    [
        (("allow", OTHER), {"peer": OTHER, "allowed": True}),
        (("deny", OTHER), {"peer": OTHER, "allowed": False}),
        (("share", OTHER, 2), {"peer": OTHER, "share": 2}),
        (("strangers", "no"), {"strangers": False}),
        (
            ("subjects", "--only", "medicine", "--only", "climate"),
            {"subjects": ["medicine", "climate"], "not_subjects": []},
        ),
        (("subjects", "--not", "other"), {"subjects": [], "not_subjects": ["other"]}),
        (("reset", OTHER), {"peer": OTHER, "reset": True}),
        (("reset",), {"peer": None, "reset": True}),
    ],
)
def test_a_choice_is_told_to_the_node(
    invoke: Invoke, node: FakeNode, arguments: tuple[object, ...], wish: dict[str, Any]
) -> None:
    assert document(invoke("work", *arguments, "--json")) == WORK
    assert node.of("choose") == [wish]


@pytest.mark.parametrize(
    "arguments",
    [
        ("allow", "nobody"),
        ("share", OTHER, 0),
        ("share", OTHER, "much"),
        ("subjects", "--only", "alchemy"),
        ("subjects", "--only", "climate", "--not", "climate"),
        ("--data-dir", "elsewhere", "deny", OTHER),
    ],
)
def test_what_cannot_be_meant_never_reaches_the_node(
    invoke: Invoke, node: FakeNode, arguments: tuple[object, ...]
) -> None:
    assert invoke("work", *arguments).exit_code == ExitCode.USAGE
    assert node.requests == []
